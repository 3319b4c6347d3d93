"""Texts are prepared once, and the folder of their cache is all that later commands need."""

from __future__ import annotations

import dataclasses
import random
import shlex
import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from llama_c4.commands.main import main
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import DataError
from llama_c4.config.identity import recipe_identity
from llama_c4.data.cache import TokenCache
from llama_c4.run.data_checks import _tell, prepared

SIZE = ["model=tiny", "model.context_length=32", "training.batch_tokens=1024", "training.total_tokens=4096"]
TEXTS = ["data=files", "data.files=texts", "model.vocab_size=280", "data.shard_tokens=4000"]
PLACE = "data.cache_dir=outputs/mine"


@pytest.fixture
def texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Forty files, in the working folder of the test."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    draw, folder = random.Random(1), tmp_path / "texts"
    folder.mkdir()
    for number in range(40):
        text = " ".join(draw.choice(["the", "people", "of", "this", "country", "spoke"]) for _ in range(500))
        (folder / f"{number:02}.txt").write_text(text)
    return folder


def suggested(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """The words of the training that `prepare` names at its end."""
    line = capsys.readouterr().out.splitlines()[-1]
    command = shlex.split(line.removeprefix("train on it: "))
    assert command[:2] == ["llama-c4", "train"]
    return command[2:]


def test_prepare_names_the_shortest_training_and_the_folder_is_enough_to_extend(
    texts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["prepare", *SIZE, *TEXTS, "data.train_tokens=9000", PLACE]) == 0
    words = suggested(capsys)
    assert words == [*SIZE, PLACE]
    config = compose_config(words)
    assert recipe_identity(config) == recipe_identity(compose_config([*SIZE, *TEXTS, PLACE]))
    short = prepared(config, words).cache
    assert main(["prepare", *SIZE, PLACE, "data.train_tokens=15000"]) == 0
    longer = TokenCache.open(Path("outputs/mine"))
    assert longer.train.num_tokens >= 15000 and short.identity in longer.ancestors
    assert main(["prepare", *SIZE, PLACE, "data.shard_tokens=5000"]) == 2
    assert "has shards of 4000 tokens; leave it out" in capsys.readouterr().err


def test_prepare_names_a_training_over_the_whole_fixed_set_in_every_update(
    texts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    length = ["trainer=full_batch", "training.total_updates=30", "data.fixed_tokens=1024"]
    words = ["model=tiny", "model.context_length=32", *length, *TEXTS, "data.train_tokens=2000", PLACE]
    assert main(["prepare", *words]) == 0
    found = compose_config(suggested(capsys))
    assert recipe_identity(found) == recipe_identity(compose_config(words))
    assert found.training.total_updates == 30


def test_changed_texts_are_noticed_by_the_same_command(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["prepare", *SIZE, *TEXTS, PLACE]
    assert main(command) == 0
    former = (texts / "05.txt").read_text()
    (texts / "05.txt").write_text(former.replace("people", "purple", 1))  # of the same size
    assert main(command) == 2
    told = capsys.readouterr().err
    assert "train files: 05.txt" in told and "another text than in the cache" in told and "06.txt" not in told
    (texts / "05.txt").write_text(former)
    assert main(command) == 0
    with (texts / "07.txt").open("a") as file:
        file.write(" more")
    (texts / "08.txt").rename(texts / "08b.txt")
    assert main(command) == 2
    told = capsys.readouterr().err
    assert "train files: 07.txt" in told and "08b.txt" in told and "09.txt" not in told


def test_other_texts_are_not_taken_for_those_of_the_usual_folder(
    texts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _tell.cache_clear()
    words = [*SIZE, *TEXTS]
    assert main(["prepare", *words]) == 0
    shutil.copytree(texts, "copy")
    elsewhere = [word.replace("=texts", "=copy") for word in words]
    as_it_is = "; trains on outputs/caches/files-280 as it is, made of texts\n"
    missing = [*words, "data.tokenizer=gone.json"]
    for moved, told in (
        (words, ""),
        (elsewhere, ""),
        ([word.replace("=texts", "=gone") for word in words], f"data.files=gone: no files there{as_it_is}"),
        (missing, f"data.tokenizer=gone.json: cannot be read (No such file or directory){as_it_is}"),
    ):
        capsys.readouterr()
        assert prepared(compose_config(moved), moved).cache.train.num_tokens
        assert capsys.readouterr().err == told
    assert main(["prepare", *missing]) == 2
    assert "data.tokenizer=gone.json: cannot be read (No such file" in capsys.readouterr().err
    Path("copy/01.txt").write_text("other texts")
    with pytest.raises(DataError, match=r"train files: 01\.txt \(.* in the cache, 01\.txt \(11 bytes\) found now"):
        prepared(compose_config(elsewhere), elsewhere)
    (texts / "more.txt").write_text("more texts")  # for another cache; the runs of this one go on
    assert prepared(compose_config(words), words).cache.train.num_tokens
    edited = f"data.files=texts: train files: none in the cache, more.txt (10 bytes) found now{as_it_is}"
    assert capsys.readouterr().err == edited
    shutil.rmtree(texts)
    for usual in (words, ["data.cache_dir=outputs/caches/files-280", *SIZE]):  # as on a machine without the texts
        assert prepared(compose_config(usual), usual).cache.train.num_tokens
    assert not capsys.readouterr().err


def test_each_corpus_of_ones_own_is_prepared_by_the_command_that_the_refusal_names(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS]) == 0
    for number in (2, 3):
        shutil.copytree(texts, f"speech{number}")
        Path(f"speech{number}/01.txt").write_text("other words " * number)
        words = [*SIZE, *TEXTS, f"data.files=speech{number}"]
        for _ in range(2):  # the same folder again, once it is there
            with pytest.raises(DataError, match="was prepared with other settings") as caught:
                prepared(compose_config(words), words)
            advised = shlex.split(str(caught.value).rpartition("llama-c4 prepare ")[2])
            assert f"data.cache_dir=outputs/caches/files-280-{number}" in advised
            assert main(["prepare", *advised]) == 0


def test_contradictions_are_refused_with_both_values(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS, PLACE]) == 0
    words = [*SIZE, PLACE, "model.vocab_size=400", "data.shuffle_seed=9", "optim.lr=1", "runtime.seed=4"]
    with pytest.raises(DataError) as caught:
        prepared(compose_config(words), words)
    told = str(caught.value)
    assert "vocab_size: 280 in the cache, 400 asked for" in told and "shuffle.seed: 42 in the cache, 9 asked" in told
    assert "optim.lr" not in told and "runtime.seed" not in told


@pytest.mark.parametrize("folder", ["outputs/caches/markov-4096", "a b"])
def test_the_named_training_can_be_copied(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    chain = ["data=markov", "data.train_tokens=5000", "data.validation_tokens=300", "data.shard_tokens=4096"]
    place = [] if folder.startswith("outputs") else [f"data.cache_dir={folder}"]
    assert main(["prepare", *SIZE, *chain, *place]) == 0
    words = suggested(capsys)
    assert words == [*SIZE, f"data.cache_dir={folder}"]
    assert prepared(compose_config(words), words).plan.total_targets == 4096
    more = ["training.total_tokens=8192", "data.shuffle_group_size=1", "optim.lr=0.1"]
    with pytest.raises(DataError) as caught:
        prepared(compose_config([*words, *more]), [*words, *more])
    larger = shlex.split(str(caught.value).split("`")[1])[2:]  # in another folder, which describes nothing yet
    assert len({word.partition("=")[0] for word in larger}) == len(larger) and "optim.lr=0.1" not in larger
    small, large = compose_config(words).data, compose_config(larger).data
    same = dict.fromkeys(("cache_dir", "train_tokens", "shuffle_group_size"))
    assert dataclasses.asdict(small) | same == dataclasses.asdict(large) | same
    assert main(["prepare", *larger]) == 0


def test_the_command_that_prepare_prints_fits_a_little_text(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", "model=tiny", "training.tokens_per_parameter=20", *TEXTS, PLACE]) == 0
    words = suggested(capsys)
    work = prepared(compose_config(words), words)
    blocks = work.cache.train.num_blocks(256)
    recipe = ["training.batch_tokens=256", "lr_schedule.warmup_fraction=0.05"]
    assert words == ["model=tiny", PLACE, f"training.total_tokens={blocks * 256}", *recipe]
    assert work.plan.total_blocks == blocks


def test_hydras_flags_show_what_the_cache_says(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", *SIZE, *TEXTS, PLACE]) == 0
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/mine.yaml").write_text("data: {cache_dir: outputs/mine}")
    config = compose_config([*SIZE, PLACE])
    for words in ([PLACE], ["--config-dir=conf", "experiment=mine"]):
        capsys.readouterr()
        assert main(["train", *SIZE, *words, "--cfg", "job"]) == 0
        shown = OmegaConf.create(capsys.readouterr().out)
        assert shown.data == dataclasses.asdict(config.data) and shown.data.name == "files"
        assert shown.model.vocab_size == 280
    assert main(["train", *SIZE, PLACE, "--info", "config"]) == 0
    assert "vocab_size: 280" in capsys.readouterr().out


def test_less_than_a_group_of_the_usual_loader_is_trained_on_by_the_other(
    texts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["prepare", *SIZE, *TEXTS, "data.train_tokens=3000", PLACE]) == 0
    words = suggested(capsys)
    assert "loader=v1" in words and prepared(compose_config(words), words).plan.total_blocks
    with pytest.raises(DataError, match="choose loader=v1"):
        prepared(compose_config(usual := [*SIZE, PLACE, "training.total_tokens=1024"]), usual)


def test_the_preparation_that_is_advised_for_another_vocabulary_knows_the_texts(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS, PLACE]) == 0
    words = [*SIZE, PLACE, "model.vocab_size=290"]
    with pytest.raises(DataError, match="vocab_size: 280 in the cache") as caught:
        prepared(compose_config(words), words)
    advised = shlex.split(str(caught.value).rpartition("llama-c4 prepare ")[2])
    assert main(["prepare", *advised]) == 0
    assert {"data.files=texts", "data.cache_dir=outputs/mine-2", "model.vocab_size=290"} <= set(advised)
