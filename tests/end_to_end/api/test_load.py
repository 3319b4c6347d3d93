"""`llama_c4.load` and `llama-c4 generate`, including runs and token caches that were moved."""

import json
import os
import shutil
from pathlib import Path

import pandas as pd
import pytest
import torch
from safetensors.torch import save_file

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.run.loading.inference import LoadedRun, load
from llama_c4.storage.checkpoint.weights import load_weights
from tests.micro_run import micro_overrides, remove_tokenizer, text_overrides

pytestmark = pytest.mark.slow

EPOCHS = ["training.total_tokens=512", "training.epoch_tokens=512"]
PACKED = [
    "topology=packed4_awc",
    "topology.num_workers=2",
    "training.micro_batch_size=4",
    *EPOCHS,
    "evaluation.samples=1",
]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A working directory with a token cache and two runs on text: `outputs/micro` and `outputs/packed`."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        args = text_overrides(home / "corpus", Path("cache"), Path("outputs"))
        assert main(["prepare", *args]) == 0
        assert train_main(args) == 0
        assert train_main([*args, *PACKED, "run.name=packed"]) == 0
    return home


@pytest.fixture(autouse=True)
def _at_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)


@pytest.fixture(scope="module")
def run(home: Path) -> LoadedRun:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        run = load("outputs/micro")
        assert run.tokenizer.eos_token
    return run


def test_text_loss_matches_the_loss_of_its_cached_tokens(run: LoadedRun) -> None:
    validation = TokenCache.open("cache").validation
    tokens = validation.read(0, validation.num_tokens).tolist()
    end = run.tokenizer.eos_id
    first = tokens.index(end) + 1  # the second document
    document = [end, *tokens[first : tokens.index(end, first)]]
    text = run.tokenizer.decode(document)
    assert run.tokenizer.encode(text) == document[1:]
    losses = []
    for start in range(0, len(document) - 1, 16):  # the context length
        block = torch.tensor([document[start : start + 17]])
        losses.append(run.model.token_losses(block[:, :-1], block[:, 1:]).flatten())
    assert len(losses) > 1
    assert run.loss(text) == pytest.approx(float(torch.cat(losses).mean()), rel=1e-6)
    with pytest.raises(DataError, match="empty text"):
        run.loss("")


def test_generate_command_matches_the_python_api(run: LoadedRun, capfd: pytest.CaptureFixture[str]) -> None:
    written = run.generate("The cat", tokens=30, temperature=2.0, seed=3)
    assert written.startswith("The cat") and len(written) > 7
    assert written == run.generate("The cat", tokens=30, temperature=2.0, seed=3)
    assert written != run.generate("The cat", tokens=30, temperature=2.0, seed=4)
    args = ["generate", "outputs/micro", "The cat", "--tokens", "30", "--temperature", "2", "--seed", "3"]
    capfd.readouterr()
    assert main(args) == 0
    assert capfd.readouterr().out == f"{written}\n"
    assert main(["generate", "outputs/micro", "data.cache_dir=cache", "--tokens", "0"]) == 0
    assert capfd.readouterr().out == "\n"


@pytest.mark.usefixtures("blank_figures")
def test_report_shows_the_final_text_samples(run: LoadedRun, tmp_path: Path) -> None:
    stored = json.loads(Path("outputs/micro/samples.json").read_text())
    validation = TokenCache.open("cache").validation
    text = run.tokenizer.decode(validation.read(0, validation.num_tokens))
    assert len(stored["samples"]) == 3 and stored["update"] == 5
    for sample in stored["samples"]:
        assert sample["text"] in text and run.generate(sample["text"], tokens=48) == sample["text"] + sample["written"]
    assert len(json.loads(Path("outputs/packed/samples.json").read_text())["samples"]) == 1
    shutil.copytree("outputs/micro", tmp_path / "run")
    stored["samples"][0] = {"text": "<b>He", "written": " said\x1b\n<script>"}
    (tmp_path / "run" / "samples.json").write_text(json.dumps(stored))
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "report.html")]) == 0
    assert "<strong>&lt;b&gt;He</strong> said\\x1b &lt;script&gt;</p>" in (tmp_path / "report.html").read_text()


def test_records_load_into_a_dataframe(run: LoadedRun) -> None:
    rows = [json.loads(line) for line in Path("outputs/micro/metrics.jsonl").read_text().splitlines()]
    table = pd.DataFrame(run.records("train"))
    assert table["loss"].tolist() == [row["loss"] for row in rows if row["kind"] == "train"]
    assert len(run.records("final_validation")) == 1 and run.records("training_sample") == []
    with pytest.raises(ConfigError, match=r"'loss'.* final_validation, train"):
        run.records("loss")


def test_packed_run_loads_one_worker_or_the_mean(capsys: pytest.CaptureFixture[str]) -> None:
    stored = load_weights(Path("outputs/packed"))
    mean, second = load("outputs/packed"), load("outputs/packed", 1)
    assert torch.equal(mean.model.norm.weight, stored.weights["norm.weight"])
    assert torch.equal(second.model.norm.weight, stored.workers[1]["norm.weight"])
    assert not torch.equal(mean.model.norm.weight, second.model.norm.weight)
    assert main(["generate", "outputs/packed", "--worker", "1", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == second.generate(temperature=0) + "\n"
    assert main(["generate", "outputs/packed", "--worker", "7"]) == 2
    assert "0 to 1" in capsys.readouterr().err


def test_run_loads_from_another_directory_and_with_a_moved_cache(
    run: LoadedRun, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    written = run.generate(tokens=5)
    assert load(home / "outputs" / "micro").generate(tokens=5) == written  # uses the run's original directory
    shutil.copytree(home / "outputs" / "micro", "copied")
    remove_tokenizer("copied")
    assert load("copied").generate(tokens=5) == written  # uses the file in data.tokenizer
    Path("copied/environment.json").unlink()  # it holds the fingerprint that verifies that file
    with pytest.raises(DataError, match=r"data\.cache_dir=cache: no token cache"):
        load("copied").generate()
    assert load("copied", cache_dir=home / "cache").generate(tokens=5) == written


@pytest.mark.parametrize("names", ["native", "transformers"])
def test_weights_file_loads_with_the_config_next_to_it(
    names: str, run: LoadedRun, home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Covers a native safetensors file with its config.yaml, and a transformers export with its tokenizer."""
    folder = tmp_path / "weights"
    if names == "native":
        folder.mkdir()
        save_file(run.model.state_dict(), folder / "model.safetensors")
        shutil.copy2("outputs/micro/config.yaml", folder)
    else:
        assert main(["export", "outputs/micro", "--to", str(folder), "--tokenizer"]) == 0
    for path in (folder, folder / "model.safetensors"):
        assert load(path).generate("The cat", tokens=9) == run.generate("The cat", tokens=9)
    capsys.readouterr()
    assert main(["evaluate", "outputs/micro"]) == main(["evaluate", str(folder / "model.safetensors")]) == 0
    from_run, from_weights = capsys.readouterr().out.splitlines()
    assert from_run.split("): ")[1] == from_weights.split("): ")[1] and "(weights only)" in from_weights
    (folder / "config.yaml").unlink()
    (folder / "config.json").unlink(missing_ok=True)
    for command in ("evaluate", "generate"):
        assert main([command, str(folder / "model.safetensors")]) == 2
        output = capsys.readouterr().err
        assert "config.yaml" in output and output.count("\n") == 1


def test_corrupt_checkpoint_is_reported_and_skipped(
    home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    copy = shutil.copytree(home / "outputs" / "micro", tmp_path / "run")
    shutil.copy2(copy / "final.pt", copy / "final-update-1.pt")
    (copy / "final.pt").chmod(0o644)
    os.truncate(copy / "final.pt", 1000)
    assert load(copy).path == copy / "final-update-1.pt"
    assert str(copy / "final.pt") in capsys.readouterr().err


@pytest.mark.parametrize(
    ("args", "fragment"),
    [
        (["The", "cat"], "quotes"),
        (["The cat", "optim.lr=1"], "runtime.*, data.cache_dir"),
        (["--tokens", "-1"], "tokens=-1: "),
        (["--worker", "0"], "single model"),
    ],
)
def test_invalid_arguments_give_a_one_line_error(
    args: list[str], fragment: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["generate", "outputs/micro", *args]) == 2
    output = capsys.readouterr()
    assert fragment in output.err and output.err.count("\n") == 1 and not output.out


def test_model_trained_on_synthetic_data_cannot_generate(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train_main([*micro_overrides(micro_cache, tmp_path), "logging.progress=off"]) == 0
    capsys.readouterr()
    assert not (tmp_path / "micro" / "samples.json").exists()
    assert main(["generate", str(tmp_path / "micro"), "The cat"]) == 2
    output = capsys.readouterr()
    assert "data=markov" in output.err and output.err.count("\n") == 1 and not output.out
    with pytest.raises(CheckpointError, match=r"nothing .*not exist"):
        load(tmp_path / "nothing")
