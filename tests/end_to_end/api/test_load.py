"""A trained model in one's own code and at `llama-c4 generate`, wherever its run and its token cache lie."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pandas as pd
import pytest
import torch
from safetensors.torch import save_file

from llama_c4.checkpoint.weights import load_weights
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.run.inference import LoadedRun, load
from tests.end_to_end.conftest import micro_overrides, text_overrides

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
    """A working folder with `outputs/micro`, a run on text, `outputs/packed`, its packed sister, and their cache."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        words = text_overrides(home / "corpus", Path("cache"), Path("outputs"))
        assert main(["prepare", *words]) == 0
        assert train_main(words) == 0
        assert train_main([*words, *PACKED, "run.name=packed"]) == 0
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


def test_the_loss_of_a_text_is_that_of_its_tokens_in_the_cache(run: LoadedRun) -> None:
    validation = TokenCache.open("cache").validation
    tokens = validation.read(0, validation.num_tokens).tolist()
    end = run.tokenizer.eos_id
    first = tokens.index(end) + 1  # the second document
    document = [end, *tokens[first : tokens.index(end, first)]]
    text = run.tokenizer.decode(document)
    assert run.tokenizer.encode(text) == document[1:]
    losses = []
    for at in range(0, len(document) - 1, 16):  # the context length
        block = torch.tensor([document[at : at + 17]])
        losses.append(run.model.token_losses(block[:, :-1], block[:, 1:]).flatten())
    assert len(losses) > 1
    assert run.loss(text) == pytest.approx(float(torch.cat(losses).mean()), rel=1e-6)
    with pytest.raises(DataError, match="empty text"):
        run.loss("")


def test_a_command_writes_what_the_interface_returns(run: LoadedRun, capfd: pytest.CaptureFixture[str]) -> None:
    written = run.generate("The cat", tokens=30, temperature=2.0, seed=3)
    assert written.startswith("The cat") and len(written) > 7
    assert written == run.generate("The cat", tokens=30, temperature=2.0, seed=3)
    assert written != run.generate("The cat", tokens=30, temperature=2.0, seed=4)
    words = ["generate", "outputs/micro", "The cat", "--tokens", "30", "--temperature", "2", "--seed", "3"]
    capfd.readouterr()
    assert main(words) == 0
    assert capfd.readouterr().out == f"{written}\n"
    assert main(["generate", "outputs/micro", "data.cache_dir=cache", "--tokens", "0"]) == 0
    assert capfd.readouterr().out == "\n"


def test_the_report_shows_what_the_model_wrote_at_its_end(run: LoadedRun, tmp_path: Path) -> None:
    found = json.loads(Path("outputs/micro/samples.json").read_text())
    validation = TokenCache.open("cache").validation
    text = run.tokenizer.decode(validation.read(0, validation.num_tokens))
    assert len(found["samples"]) == 3 and found["update"] == 5
    for one in found["samples"]:
        assert one["text"] in text and run.generate(one["text"], tokens=48) == one["text"] + one["written"]
    assert len(json.loads(Path("outputs/packed/samples.json").read_text())["samples"]) == 1
    shutil.copytree("outputs/micro", tmp_path / "run")
    found["samples"][0] = {"text": "<b>He", "written": " said\x1b\n<script>"}
    (tmp_path / "run" / "samples.json").write_text(json.dumps(found))
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "report.html")]) == 0
    assert "<strong>&lt;b&gt;He</strong> said\\x1b &lt;script&gt;</p>" in (tmp_path / "report.html").read_text()


def test_records_are_rows_of_a_table(run: LoadedRun) -> None:
    rows = [json.loads(line) for line in Path("outputs/micro/metrics.jsonl").read_text().splitlines()]
    table = pd.DataFrame(run.records("train"))
    assert table["loss"].tolist() == [row["loss"] for row in rows if row["kind"] == "train"]
    assert len(run.records("final_validation")) == 1 and run.records("training_sample") == []
    with pytest.raises(ConfigError, match="'loss' is no kind of record; there are final_validation, train"):
        run.records("loss")


def test_of_packed_workers_one_or_the_mean_is_loaded(capsys: pytest.CaptureFixture[str]) -> None:
    stored = load_weights(Path("outputs/packed"))
    mean, second = load("outputs/packed"), load("outputs/packed", 1)
    assert torch.equal(mean.model.norm.weight, stored.weights["norm.weight"])
    assert torch.equal(second.model.norm.weight, stored.workers[1]["norm.weight"])
    assert not torch.equal(mean.model.norm.weight, second.model.norm.weight)
    assert main(["generate", "outputs/packed", "--worker", "1", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == second.generate(temperature=0) + "\n"
    assert main(["generate", "outputs/packed", "--worker", "7"]) == 2
    assert "choose one from 0 to 1" in capsys.readouterr().err


def test_a_run_is_loaded_from_another_folder_and_with_its_cache_elsewhere(
    run: LoadedRun, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    written = run.generate(tokens=5)
    assert load(home / "outputs" / "micro").generate(tokens=5) == written  # by the folder in which the run was started
    shutil.copytree(home / "outputs" / "micro", "copied")
    with pytest.raises(DataError, match=r"data\.cache_dir=cache: no token cache there"):
        load("copied").generate()
    assert load("copied", cache_dir=home / "cache").generate(tokens=5) == written


@pytest.mark.parametrize("names", ["ours", "theirs"])
def test_weights_alone_are_loaded_by_the_configuration_beside_them(
    names: str, run: LoadedRun, home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A file with our names, copied with its config.yaml; and the folder that transformers reads, tokenizer and all."""
    place = tmp_path / "weights"
    if names == "ours":
        place.mkdir()
        save_file(run.model.state_dict(), place / "model.safetensors")
        shutil.copy2("outputs/micro/config.yaml", place)
    else:
        assert main(["export", "outputs/micro", "--to", str(place), "--tokenizer"]) == 0
    for path in (place, place / "model.safetensors"):
        assert load(path).generate("The cat", tokens=9) == run.generate("The cat", tokens=9)
    capsys.readouterr()
    assert main(["evaluate", "outputs/micro"]) == main(["evaluate", str(place / "model.safetensors")]) == 0
    whole, alone = capsys.readouterr().out.splitlines()
    assert whole.split("): ")[1] == alone.split("): ")[1] and "(weights alone)" in alone
    (place / "config.yaml").unlink()
    for command in ("evaluate", "generate"):
        assert main([command, str(place / "model.safetensors")]) == 2
        said = capsys.readouterr().err
        assert "put the config.yaml of the run" in said and said.count("\n") == 1


def test_a_damaged_state_is_told(home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    copy = shutil.copytree(home / "outputs" / "micro", tmp_path / "run")
    shutil.copy2(copy / "final.pt", copy / "final-update-1.pt")
    (copy / "final.pt").chmod(0o644)
    os.truncate(copy / "final.pt", 1000)
    assert load(copy).path == copy / "final-update-1.pt"
    assert str(copy / "final.pt") in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["The", "cat"], "The cat: is more than one text; put it in quotes"),
        (["The cat", "optim.lr=1"], "optim.lr=1: generate takes runtime.*, data.cache_dir"),
        (["--tokens", "-1"], "tokens=-1: "),
        (["--worker", "0"], "leave --worker out"),
    ],
)
def test_a_mistake_is_one_line(words: list[str], told: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["generate", "outputs/micro", *words]) == 2
    said = capsys.readouterr()
    assert told in said.err and said.err.count("\n") == 1 and not said.out


def test_a_model_without_text_writes_none(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train_main([*micro_overrides(micro_cache, tmp_path), "logging.progress=off"]) == 0
    capsys.readouterr()
    assert not (tmp_path / "micro" / "samples.json").exists()
    assert main(["generate", str(tmp_path / "micro"), "The cat"]) == 2
    said = capsys.readouterr()
    assert "was trained on data=markov, which has no text" in said.err and said.err.count("\n") == 1 and not said.out
    with pytest.raises(CheckpointError, match="no such run"):
        load(tmp_path / "nothing")
