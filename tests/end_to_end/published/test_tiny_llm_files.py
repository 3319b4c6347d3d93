"""The run folders, checkpoints and token caches of tiny-llm, as its users bring them."""

import json
import re
import shlex
import shutil
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.stored import to_yaml
from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import train_tokenizer
from llama_c4.run.compose import compose_config
from llama_c4.run.loading import model_tokenizer
from llama_c4.storage.checkpoint.json_records import read_origin
from tests.tiers import release_after_first_case
from tests.tiny_llm_reference import generate_tokens, generate_weights, write_inputs

TINY_LLAMA = "TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T"
SETTINGS = {
    "model": {
        "vocab_size": 96,
        "layers": 2,
        "width": 32,
        "heads": 2,
        "ffn_width": 80,
        "context_length": 32,
        "rope_theta": 10000.0,
        "norm_eps": 1e-5,
        "init_std": 0.02,
    },
    "data": {
        "dataset": "allenai/c4",
        "revision": "1588ec454efa1a09f29cd18ddd04fe05fc8653a2",
        "tokenizer": TINY_LLAMA,
        "tokenizer_revision": "59f6f375b26bde864a6ca194a9a3044570490064",
        "shuffle_buffer": 10000,
        "prepare_validation_tokens": None,
    },
    "training": {"batch_tokens": 512},
    "evaluation": {"subset_blocks": 12, "batch_size": 7, "seed": 12345},
    "runtime": {"seed": 42},
}
THEIR_NAMES = {
    "model.embed_tokens": "embedding",
    "model.layers": "blocks",
    "model.norm": "norm",
    "input_layernorm": "attention_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn": "attention",
    "o_proj": "out_proj",
    "mlp": "ffn",
}
C4_VALIDATION_TOKENS = 197_411_295
SHORT_RUN = ["runtime=cpu", "training.batch_tokens=512", "training.total_tokens=1024", "lr_schedule.warmup_steps=1"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def build_state(*, is_packed: bool = False) -> dict:
    """Build a checkpoint whose weights, or whose workers' mean, are those of `generate_weights`."""
    weights = {}
    for name, values in generate_weights().items():
        for transformers_name, their_name in THEIR_NAMES.items():
            name = name.replace(transformers_name, their_name)
        weights[name] = torch.from_numpy(values)

    model = weights
    if is_packed:
        layout = []
        pieces = []
        for name, tensor in weights.items():
            start = sum(map(len, pieces))
            layout.append({"name": name, "shape": tuple(tensor.shape), "start": start, "numel": tensor.numel()})
            pieces += [tensor.flatten(), torch.zeros(5)]
        mean = torch.cat(pieces)
        model = {"version": 1, "layout": layout, "parameter_storage": torch.stack([2 * mean, 0 * mean])}
    return {
        "version": 3 if is_packed else 2,
        "recipe_identity": "0" * 64,
        "config": SETTINGS,
        "model": model,
        "optimizer": {},
        "rng": {"numpy": np.random.RandomState(0).get_state()},
        "cursor": 64,
        "step": 4,
    }


def write_run(folder: str, *, is_packed: bool = False, num_tokens: int = 1499, **data) -> Path:
    run = Path(folder)
    run.mkdir(parents=True)
    settings = SETTINGS | {"data": SETTINGS["data"] | data}
    if is_packed:
        settings["decentralized"] = {"num_models": 2}
    result = {"status": "complete", "step": 4, "tokens": 2048, "final_validation": {"loss": 4.6, "tokens": num_tokens}}
    (run / ".lock").touch()
    (run / "resolved.yaml").write_text(yaml.safe_dump(settings))
    (run / "result.json").write_text(json.dumps(result))
    (run / "status.json").write_text(json.dumps(result))
    torch.save(build_state(is_packed=is_packed), run / "final.pt")
    return run


SHARD_TOKENS = 5004
"""Gives eight full training shards and a ninth with one token, as tiny-llm stores whole groups plus one token."""


def write_cache(folder: str) -> Path:
    cache = Path(folder)
    cache.mkdir(parents=True)
    splits = {}
    for split, source in (("train", "train"), ("validation", "val")):
        tokens = generate_tokens(source)
        shards = []
        for index, start in enumerate(range(0, len(tokens), SHARD_TOKENS)):
            shard = tokens[start : start + SHARD_TOKENS]
            shard.tofile(cache / f"{split}-{index:05d}.bin")
            shards.append({"file": f"{split}-{index:05d}.bin", "tokens": len(shard)})
        splits[split] = {"tokens": len(tokens), "shards": shards}
    manifest = {"version": 1, "vocab_size": 96, "eos_token_id": 2, "dtype": "<u2", "splits": splits}
    (cache / "manifest.json").write_text(json.dumps(manifest))
    return cache


def import_cache(capsys: pytest.CaptureFixture[str], folder: str = "c4") -> str:
    """Write a cache of tiny-llm, run the command that its error gives, and return the new cache's folder."""
    assert main(["train", f"data.cache_dir='{write_cache(folder)}'"]) != 0
    error = capsys.readouterr().err
    assert error.count("llama-c4 prepare") == 1
    command = shlex.split(error.split("`")[1])
    assert main(command[1:]) == 0
    capsys.readouterr()
    return compose_config(command[2:]).data.cache_dir


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*")}


def evaluate(capsys: pytest.CaptureFixture[str], *arguments: str) -> float:
    assert main(["evaluate", *arguments]) == 0
    return float(re.search(r"validation loss (\S+)", capsys.readouterr().out)[1])


@pytest.mark.parametrize("name", ["sync_published", "awc_complete"])
def test_real_runs_evaluate_to_their_recorded_loss(shared: Path, name: str, capsys) -> None:
    run = shared / "cases" / "source_system" / "runs" / name
    if not run.is_dir():
        pytest.skip(f"needs the folder that tiny-llm wrote for this case, {run}")
    recorded = json.loads((run / "result.json").read_text())["final_validation"]["loss"]
    loss = evaluate(capsys, str(run), f"data.cache_dir={import_cache(capsys)}")
    assert loss == pytest.approx(recorded, abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_weights_load_from_the_folder_the_file_and_a_copy_of_the_file(is_packed: bool) -> None:
    run = write_run("theirs", is_packed=is_packed)
    Path("only_weights").mkdir()
    shutil.copy(run / "final.pt", "only_weights")
    shutil.copy(run / "final.pt", "copy.pth")
    files = read_files(run)
    write_inputs(Path("inputs"))
    expected = llama_c4.load("inputs/initial").model.state_dict()

    for path in (run, run / "final.pt", "only_weights", "copy.pth"):
        torch.testing.assert_close(llama_c4.load(path).model.state_dict(), expected, rtol=0, atol=0)
    assert read_files(run) == files
    with pytest.raises(CheckpointError, match="single model"):
        llama_c4.load(run, worker=0)


@pytest.mark.slow
def test_export_does_not_publish_the_placeholder_settings(capsys) -> None:
    write_run("theirs")
    assert main(["export", "theirs", "--to", "plain", "--as", "safetensors"]) != 0
    assert "needs a run's config" in capsys.readouterr().err and not Path("plain").exists()

    assert main(["export", "theirs", "--to", "model", "--no-tokenizer"]) == 0
    assert Path("model/config.json").exists() and not Path("model/config.yaml").exists()


@pytest.mark.slow
def test_replaced_checkpoint_is_converted_again() -> None:
    run = write_run("theirs")
    first = llama_c4.load(run)
    state = build_state()
    state["model"]["norm.weight"] = torch.full((32,), 3.0)
    torch.save(state, run / "final.pt")
    second = llama_c4.load(run)
    assert second.model.norm.weight.tolist() == [3.0] * 32
    assert second.path.parent != first.path.parent  # which holds the evaluations of the old weights


@pytest.mark.slow
def test_run_starts_from_their_weights_and_compares_with_them_on_their_cache(capsys) -> None:
    run = write_run("theirs", is_packed=True)
    files = read_files(run)
    cache_dir = import_cache(capsys)
    overrides = [*SHORT_RUN, f"data.cache_dir={cache_dir}", "training.init_from=theirs", "optim.lr=0", "run.name=ours"]
    assert main(["train", *overrides]) == 0
    assert read_origin(Path("outputs/ours")).recipe is None

    assert main(["compare", "theirs", "outputs/ours"]) != 0
    assert "--cache" in capsys.readouterr().err
    loss = evaluate(capsys, "theirs", f"data.cache_dir={cache_dir}")
    assert loss == pytest.approx(json.loads(Path("outputs/ours/result.json").read_text())["loss"], abs=1e-6)
    assert main(["compare", "theirs", "outputs/ours", "--cache", cache_dir]) == 0
    assert read_files(run) == files


@pytest.mark.slow
def test_tokenizer_is_the_one_that_the_run_names(monkeypatch: pytest.MonkeyPatch) -> None:
    content = train_tokenizer(["a few words"] * 9, vocab_size=260, eos_token="</s>").data
    requests = []
    monkeypatch.setattr(model_tokenizer, "download_tokenizer", lambda *name: requests.append(name) or (content, ""))
    state = build_state()
    state["config"] = SETTINGS | {"model": SETTINGS["model"] | {"vocab_size": 260}}
    state["model"]["embedding.weight"] = torch.zeros(260, 32)
    torch.save(state, "final.pt")

    assert llama_c4.load("final.pt").loss("words") == pytest.approx(np.log(260))
    assert requests == [(TINY_LLAMA, SETTINGS["data"]["tokenizer_revision"])]
    with pytest.raises(DataError, match="vocabulary of 96"):
        llama_c4.load(write_run("theirs")).generate("words")


@pytest.mark.slow
def test_text_cache_is_checked_against_their_tokenizer_if_that_is_available(monkeypatch, capsys) -> None:
    Path("texts").mkdir()
    for index in range(4):
        Path(f"texts/{index}.txt").write_text(" ".join(map(str, range(100 * index, 100 * index + 100))))
    corpus = ["data=files", "data.files=texts", "data.holdout_every=2", "data.eos_token='</s>'"]
    assert main(["prepare", *corpus, "model.vocab_size=280", "model.context_length=32", "data.cache_dir=cache"]) == 0
    state = build_state()
    state["config"] = SETTINGS | {"model": SETTINGS["model"] | {"vocab_size": 280}}
    state["model"]["embedding.weight"] = torch.zeros(280, 32)
    torch.save(state, "final.pt")
    write_run("theirs")

    def run_with(content: bytes | None, path: str = "final.pt") -> tuple[int, str]:
        def download(*name):
            if content is None:
                raise DataError("offline")
            return content, ""

        monkeypatch.setattr(model_tokenizer, "download_tokenizer", download)
        capsys.readouterr()
        return main(["evaluate", path, "data.cache_dir=cache"]), capsys.readouterr().err

    code, log = run_with(Path("cache/tokenizer.json").read_bytes())
    assert code == 0 and "assuming" not in log
    code, log = run_with(train_tokenizer(["a few words"] * 9, vocab_size=260, eos_token="</s>").data)
    assert code != 0 and "tokenizers" in log
    code, log = run_with(None)
    assert code == 0 and "assuming" in log and "offline" in log
    code, log = run_with(None, "theirs")
    assert code != 0 and "vocabulary of 280" in log


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    ["train --resume theirs", "train --resume theirs/final.pt", "train training.branch_from=theirs", "resume theirs"],
)
def test_their_optimizer_cannot_be_resumed(arguments: str, capsys) -> None:
    write_run("theirs")
    assert main(arguments.split()) != 0
    error = capsys.readouterr().err
    assert "optimizer state" in error and "training.init_from" in error


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("has_weights", [True, False])
def test_train_leaves_their_folder_alone(has_weights: bool, capsys) -> None:
    run = write_run("runs/theirs")
    if not has_weights:
        (run / "final.pt").unlink()
    files = read_files(run)
    overrides = [*write_inputs(Path("inputs")), "training.total_tokens=30000"]
    assert main(["prepare", *overrides]) == 0
    assert main(["train", *overrides, "lr_schedule.warmup_steps=1", "run.output_dir=runs", "run.name=theirs"]) != 0
    assert "not a run folder" in capsys.readouterr().err
    assert read_files(run) == files


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"version": 4}, "format version 4"),
        ({"best_loss": Fraction(1, 2)}, "pickles fractions.Fraction"),
        ({"rng": np.zeros(3, dtype=object)}, "pickles an object"),
        ({"config": SETTINGS | {"model": SETTINGS["model"] | {"qk_norm": True}}}, "unknown setting model.qk_norm"),
        ({"config": SETTINGS | {"model": SETTINGS["model"] | {"layers": 3}}}, "layers.2.attention.wk.weight"),
        ({"config": {}}, "'model' is missing"),
    ],
)
@pytest.mark.slow
def test_unsupported_checkpoint_is_rejected(changes: dict, message: str) -> None:
    run = write_run("theirs")
    torch.save(build_state() | changes, run / "final.pt")
    with pytest.raises(CheckpointError, match=f"theirs/final.pt .*{message}"):
        llama_c4.load(run)


def test_truncated_or_corrupt_checkpoint_is_rejected() -> None:
    file = write_run("theirs") / "final.pt"
    content = file.read_bytes()
    middle = len(content) // 2
    truncated = [content[:size] for size in (0, 3, 100, 5000, middle, len(content) - 1)]
    with_hole = content[:middle] + bytes(512) + content[middle + 512 :]
    for corrupt in (*truncated, with_hole):
        file.write_bytes(corrupt)
        with pytest.raises(CheckpointError, match=r"theirs/final\.pt is truncated"):
            llama_c4.load("theirs")


def test_empty_file_is_not_taken_for_a_disk_failure() -> None:
    Path("empty.pt").touch()
    with pytest.raises(CheckpointError, match="is empty"):
        llama_c4.load("empty.pt")


def test_unfinished_run_names_another_checkpoint_if_it_has_one() -> None:
    run = write_run("theirs")
    (run / "final.pt").rename(run / "epoch-001.pt")
    with pytest.raises(CheckpointError, match=r"no final\.pt.*theirs/epoch-001\.pt"):
        llama_c4.load(run)
    (run / "epoch-001.pt").unlink()
    with pytest.raises(CheckpointError, match="no weights"):
        llama_c4.load(run)


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["data/c4", "my data/c4 [v1]"])
def test_their_cache_is_imported_by_the_command_in_the_error(folder: str, capsys) -> None:
    cache = TokenCache.open(import_cache(capsys, folder))
    assert cache.shard_tokens == SHARD_TOKENS
    assert Path(folder, "train-00008.bin").stat().st_size == 2
    for split, source in ((cache.train, "train"), (cache.validation, "val")):
        assert np.array_equal(split.read(0, split.num_tokens), generate_tokens(source))


def write_our_c4_run(num_tokens: int = C4_VALIDATION_TOKENS, name: str = "ours") -> str:
    run = Path(name)
    run.mkdir()
    result = {"status": "finished", "loss": 4.5, "num_targets": num_tokens, "update": 4, "targets": 2048}
    (run / "config.yaml").write_text(to_yaml(compose_config(["model=20m", "model.vocab_size=96"])))
    (run / "status.json").write_text(json.dumps({"state": "finished", "run_id": name}))
    (run / "result.json").write_text(json.dumps(result))
    return name


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{}, {"num_tokens": C4_VALIDATION_TOKENS - 12}, {"revision": "main", "tokenizer_revision": "main"}]
)
def test_compare_recognizes_their_c4_with_a_caveat(changes: dict, capsys) -> None:
    write_run("theirs", **{"num_tokens": C4_VALIDATION_TOKENS} | changes)
    assert main(["compare", "theirs", write_our_c4_run()]) == 0
    assert "cannot be verified" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.slow
def test_runs_of_one_program_get_no_caveat_and_no_tolerance(capsys) -> None:
    assert main(["compare", str(write_run("a")), str(write_run("b"))]) == 0
    assert "cannot be verified" not in " ".join("".join(capsys.readouterr()).split())
    assert main(["compare", write_our_c4_run(), write_our_c4_run(C4_VALIDATION_TOKENS - 12, "other")]) != 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"tokenizer": "mistralai/Mistral-7B-v0.1"},
        {"tokenizer_revision": "a" * 40},
        {"revision": "a" * 40},
        {"prepare_validation_tokens": 1000},
        {"num_tokens": C4_VALIDATION_TOKENS - 10_000},
    ],
)
def test_compare_refuses_another_tokenizer_or_validation_split(changes: dict, capsys) -> None:
    write_run("theirs", **{"num_tokens": C4_VALIDATION_TOKENS} | changes)
    assert main(["compare", "theirs", write_our_c4_run()]) != 0
    assert "different validation splits" in capsys.readouterr().err
