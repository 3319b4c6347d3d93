"""Speedrun model weights published by another program, without optimizer state."""

import os
import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.tokenization.tokenizer import train_tokenizer
from llama_c4.run.build import build_run_model
from llama_c4.run.compose import compose_config
from llama_c4.run.loading import model_tokenizer
from llama_c4.run.loading.inference import load
from llama_c4.run.published import import_weights
from llama_c4.run.published.import_run import resolve_published_run
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.rebuild_weights import read_next_update
from llama_c4.storage.checkpoint.weights import Weights

SMALL = ["model=speedrun_tiny", "data=sample_rows", "runtime=cpu"]


def to_published_format(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Convert to the published format: other names, padded banks and a copy of the tied embedding."""
    padded = {"qk_bank": 44, "vo_bank": 16}
    banks = {name: torch.zeros(rows, *weights[name].shape[1:]) for name, rows in padded.items()}
    for name, bank in banks.items():
        bank[: len(weights[name])] = weights[name]
    banks["mlp_bank"] = weights["mlp_bank"]
    rest = {name: tensor for name, tensor in weights.items() if name not in (*banks, "lm_head", "smear_gate")}
    head = {"lm_head.weight": weights["lm_head"], "embed.weight": weights["lm_head"].T.contiguous()}
    return rest | head | {"smear_gate.weight": weights["smear_gate"]} | {n: b.bfloat16() for n, b in banks.items()}


@pytest.fixture
def weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Tensor]:
    """The weights of a small model, published after steps 5 and 10."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(import_weights, "FOREIGN_OVERRIDES", SMALL)
    config = compose_config(SMALL)
    state_dict = {
        name: tensor.detach()
        for name, tensor in build_run_model(config, build_runtime(config.runtime)).state_dict().items()
    }
    for step, factor in ((5, 1.0), (10, 2.0)):
        folder = tmp_path / "theirs" / "full_batch" / "checkpoints" / f"step_{step:06d}"
        folder.mkdir(parents=True)
        save_file(
            to_published_format(state_dict | {"scalars": state_dict["scalars"] * factor}), folder / "model.safetensors"
        )
    return state_dict


@pytest.mark.slow
def test_every_published_checkpoint_loads(weights: dict[str, Tensor]) -> None:
    for path, factor in (("theirs", 2.0), ("theirs/full_batch/checkpoints/step_000005", 1.0)):
        model = load(path, device="cpu").model
        for name, tensor in model.state_dict().items():
            expected = (
                weights[name].bfloat16().float() if name.endswith("_bank") and "ve_" not in name else weights[name]
            )
            assert torch.equal(tensor, expected * factor if name == "scalars" else expected), name


@pytest.mark.slow
def test_republished_weights_replace_the_converted_checkpoint(weights: dict[str, Tensor]) -> None:
    file = Path("theirs/full_batch/checkpoints/step_000005/model.safetensors")
    load(file.parent, device="cpu")
    old_mtime = file.stat().st_mtime_ns
    save_file(to_published_format(weights | {"scalars": weights["scalars"] * 3}), file)
    os.utime(file, ns=(0, old_mtime - 10**9))  # a download may preserve an older mtime
    assert torch.equal(load(file.parent, device="cpu").model.state_dict()["scalars"], weights["scalars"] * 3)


def converted_steps() -> list[int]:
    return sorted(int(path.stem[-8:]) for path in Path("outputs").rglob("*.pt"))


@pytest.mark.slow
def test_only_requested_checkpoints_are_converted(weights: dict[str, Tensor]) -> None:
    with pytest.raises(CheckpointError, match=r"update 7.*5, 10"):
        resolve_published_run(Path("theirs"), at=[7])
    resolve_published_run(Path("theirs/full_batch/checkpoints/step_000005/model.safetensors"))
    assert converted_steps() == [5]
    resolve_published_run(Path("theirs"))
    assert converted_steps() == [5, 10]
    Path("theirs/full_batch/checkpoints/step_000010/model.safetensors").unlink()
    resolve_published_run(Path("theirs"), at="all")
    assert converted_steps() == [5, 10]  # without its source, the conversion is the only copy


@pytest.mark.slow
def test_analyse_converts_the_requested_checkpoint(weights: dict[str, Tensor]) -> None:
    assert main(["analyse", "theirs", "--at", "5"]) == 2  # stops at the missing token cache
    assert converted_steps() == [5]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "subject"),
    [(["generate", "--worker", "1"], "worker"), (["evaluate"], "token cache"), (["analyse"], "token cache")],
)
def test_foreign_settings_are_not_parsed_as_our_configuration(
    weights: dict[str, Tensor], arguments: list[str], subject: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("theirs/full_batch/config.json").write_text('{"seed": 0, "lr": 0.1, "out_dir": "x"}')
    assert main([*arguments, "theirs"]) == 2
    assert subject in capsys.readouterr().err


@pytest.mark.slow
def test_a_path_outside_the_checkpoints_is_not_the_published_run(weights: dict[str, Tensor]) -> None:
    nested_run = Path("theirs/full_batch/outputs/demo")
    nested_run.mkdir(parents=True)
    assert resolve_published_run(nested_run) == nested_run


@pytest.mark.slow
def test_weights_with_another_forward_pass_are_rejected(weights: dict[str, Tensor]) -> None:
    Path("theirs/full_batch/config.json").write_text('{"tied_embed": false}')
    with pytest.raises(CheckpointError, match="tied_embed=False"):
        load("theirs")


@pytest.mark.slow
def test_published_update_is_read_with_native_names_and_shapes(weights: dict[str, Tensor]) -> None:
    change = {name: torch.randn_like(tensor) for name, tensor in weights.items() if name != "value_embeds"}
    stored = {name.removesuffix(".weight"): tensor for name, tensor in to_published_format(change).items()}
    (folder := Path("theirs", "full_batch", "updates")).mkdir()
    save_file({name: t.bfloat16() for name, t in stored.items() if name != "embed"}, folder / "step_000005.safetensors")
    update = read_next_update(resolve_published_run(Path("theirs")), 5, weights)
    assert update.keys() == change.keys()
    assert all(torch.equal(update[name], tensor.bfloat16()) for name, tensor in change.items())


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["value_embeds", "scalars", None])
def test_error_bound_names_the_parameters_that_it_excludes(
    weights: dict[str, Tensor], caplog: pytest.LogCaptureFixture, missing: str | None
) -> None:
    (updates := Path("theirs/full_batch/updates")).mkdir()
    change = to_published_format({name: torch.ones_like(tensor) for name, tensor in weights.items()})
    stored = {name.removesuffix(".weight"): t for name, t in change.items() if name not in ("embed.weight", missing)}
    save_file(stored, updates / "step_000005.safetensors")
    assert main(["export", "theirs", "--update", "6", "--to", "out"]) == 0
    (line,) = (line for line in caplog.messages if "relative error" in line)
    assert re.findall(r"excluding (.*) \(", line) == ([missing] if missing else [])


@pytest.mark.slow
def test_speedrun_weights_between_checkpoints_are_exported_as_safetensors(weights: dict[str, Tensor]) -> None:
    (updates := Path("theirs/full_batch/updates")).mkdir()
    for step in (5, 6, 7):  # checkpoint 10 is nearer to update 8, but no stored updates lead there
        save_file({"scalars": torch.ones_like(weights["scalars"])}, updates / f"step_{step:06d}.safetensors")
    assert main(["export", "theirs", "--update", "8", "--to", "out"]) == 0
    exported = load_file("out/model.safetensors")
    assert exported.keys() == weights.keys() and converted_steps() == [5]
    assert torch.equal(exported["scalars"], weights["scalars"] + 3)
    assert torch.equal(load("out", device="cpu").model.state_dict()["scalars"], exported["scalars"])
    assert main(["export", "theirs", "--as", "transformers", "--to", "other"]) == 2


@pytest.mark.slow
def test_token_file_models_generate_with_a_tokenizer_in_the_run_folder(
    weights: dict[str, Tensor], monkeypatch: pytest.MonkeyPatch
) -> None:
    overrides = ["model=speedrun_tiny", "data=fineweb10b", "data.document_begin=0", "runtime=cpu"]
    monkeypatch.setattr(import_weights, "FOREIGN_OVERRIDES", overrides)
    with pytest.raises(DataError, match=r"data\.document_begin=0"):
        load("theirs", device="cpu").generate("A")
    # The model's vocabulary is padded beyond the tokenizer's, as it is for GPT-2.
    tokenizer = train_tokenizer(["A boat"], vocab_size=300, eos_token="<end>")
    Path("theirs/full_batch/tokenizer.json").write_bytes(tokenizer.data)
    assert main(["export", "theirs", "--tokenizer", "--to", "out"]) == 0
    texts = {load(path, device="cpu").generate("A boat", tokens=3) for path in ("theirs", "out")}
    assert len(texts) == 1


def test_gpt2_tokens_use_the_tokenizer_from_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreachable(repository: str, revision: str) -> None:
        raise DataError(repository)

    monkeypatch.setattr(model_tokenizer, "download_tokenizer", unreachable)
    weights = Weights(path=tmp_path / "model.safetensors", weights={}, workers={})
    with pytest.raises(DataError, match=rf"openai-community/gpt2.*{tmp_path.name}/tokenizer\.json"):
        model_tokenizer.find_tokenizer(compose_config(["experiment=speedrun"]), weights)


@pytest.mark.slow
def test_another_model_is_rejected_with_its_first_difference(
    weights: dict[str, Tensor], capsys: pytest.CaptureFixture[str]
) -> None:
    file = Path("theirs/full_batch/checkpoints/step_000010/model.safetensors")
    for change, reason in (
        ({"mudd_b2": torch.zeros(3)}, r"mudd_b2 .*\[3\].*\[2, 14\]"),
        ({"ngrams": torch.zeros(3)}, "ngrams"),
        ({"qk_bank": torch.ones(44, 32, 96)}, r"qk_bank .*\[44, 32, 96\].*\[42, 32, 96\]"),
    ):
        save_file(to_published_format(weights) | change, file)
        assert main(["evaluate", "theirs"]) == 2
        assert re.search(reason, capsys.readouterr().err)


@pytest.mark.slow
def test_published_run_without_weights_is_rejected_with_its_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("theirs/full_batch").mkdir(parents=True)
    Path("theirs/full_batch/metrics.jsonl").write_text('{"step": 0, "train_loss": 4.0}\n')
    for command in (["evaluate", "theirs"], ["analyse", "theirs", "--at", "50"]):
        assert main(command) == 2
        assert re.match("theirs(/full_batch)? .*no weights", capsys.readouterr().err)
    with pytest.raises(CheckpointError, match=r"theirs .*no weights"):
        load("theirs")


def test_token_files_without_a_separator_use_the_tokenizers_special_token(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_bytes(train_tokenizer(["A boat"], vocab_size=300, eos_token="<end>").data)
    weights = Weights(path=tmp_path / "model.safetensors", weights={}, workers={})
    config = compose_config(["data=tokens", f"data.files={tmp_path}"])
    assert model_tokenizer.find_tokenizer(config, weights).eos_token == "<end>"
