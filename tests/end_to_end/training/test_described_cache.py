"""After `prepare`, `data.cache_dir` is the only data setting that later commands need."""

import dataclasses
import random
import re
import shlex
import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from llama_c4.commands.main import main
from llama_c4.config.errors import DataError
from llama_c4.config.identity import recipe_identity
from llama_c4.data.cache import TokenCache
from llama_c4.run.checks.data import check_sources, open_run_inputs
from llama_c4.run.compose import compose_config

SIZE = ["model=tiny", "model.context_length=32", "training.batch_tokens=1024", "training.total_tokens=4096"]
TEXTS = ["data=files", "data.files=texts", "model.vocab_size=280", "data.shard_tokens=4000"]
CACHE_DIR = "data.cache_dir=outputs/mine"


@pytest.fixture
def texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Forty text files in the test's working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    rng, folder = random.Random(1), tmp_path / "texts"
    folder.mkdir()
    for number in range(40):
        text = " ".join(rng.choice(["the", "people", "of", "this", "country", "spoke"]) for _ in range(500))
        (folder / f"{number:02}.txt").write_text(text)
    return folder


def read_suggested_overrides(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Return the overrides of the `train` command that `prepare` prints last."""
    line = capsys.readouterr().out.splitlines()[-1]
    command = shlex.split(line[line.index("llama-c4") :])
    assert command[:2] == ["llama-c4", "train"]
    return command[2:]


@pytest.mark.slow
def test_cache_dir_is_enough_to_train_and_to_extend_the_cache(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", *SIZE, *TEXTS, "data.train_tokens=9000", CACHE_DIR]) == 0
    overrides = read_suggested_overrides(capsys)
    assert overrides == [*SIZE, CACHE_DIR]
    config = compose_config(overrides)
    assert recipe_identity(config) == recipe_identity(compose_config([*SIZE, *TEXTS, CACHE_DIR]))
    short = open_run_inputs(config, overrides).cache
    assert main(["prepare", *SIZE, CACHE_DIR, "data.train_tokens=15000"]) == 0
    longer = TokenCache.open(Path("outputs/mine"))
    assert longer.train.num_tokens >= 15000 and short.identity in longer.ancestors
    assert main(["prepare", *SIZE, CACHE_DIR, "data.shard_tokens=5000"]) == 2
    assert re.search(r"data\.shard_tokens=5000.*\b4000\b", capsys.readouterr().err)


@pytest.mark.release
def test_suggested_command_keeps_a_full_batch_recipe(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    length = ["trainer=full_batch", "training.total_updates=30", "data.fixed_tokens=1024"]
    overrides = ["model=tiny", "model.context_length=32", *length, *TEXTS, "data.train_tokens=2000", CACHE_DIR]
    assert main(["prepare", *overrides]) == 0
    suggested = compose_config(read_suggested_overrides(capsys))
    assert recipe_identity(suggested) == recipe_identity(compose_config(overrides))
    assert suggested.training.total_updates == 30


@pytest.mark.slow
def test_prepare_detects_changed_files(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["prepare", *SIZE, *TEXTS, CACHE_DIR]
    assert main(command) == 0
    original = (texts / "05.txt").read_text()
    (texts / "05.txt").write_text(original.replace("people", "purple", 1))  # of the same size
    assert main(command) == 2
    stderr = capsys.readouterr().err
    assert "train files: 05.txt" in stderr and "changed after" in stderr and "06.txt" not in stderr
    (texts / "05.txt").write_text(original)
    assert main(command) == 0
    with (texts / "07.txt").open("a") as file:
        file.write(" more")
    (texts / "08.txt").rename(texts / "08b.txt")
    assert main(command) == 2
    stderr = capsys.readouterr().err
    assert "train files: 07.txt" in stderr and "08b.txt" in stderr and "09.txt" not in stderr


@pytest.mark.slow
def test_moved_or_edited_sources_are_checked_against_the_default_cache(
    texts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [*SIZE, *TEXTS]
    assert main(["prepare", *overrides]) == 0
    shutil.copytree(texts, "copy")
    elsewhere = [override.replace("=texts", "=copy") for override in overrides]
    missing = [*overrides, "data.tokenizer=gone.json"]
    check_sources((compose_config(command), command) for command in (overrides, elsewhere))
    gone = [override.replace("=texts", "=gone") for override in overrides]
    for command, setting in ((gone, "data.files=gone"), (missing, "data.tokenizer=gone.json")):
        with pytest.raises(DataError, match=setting):
            check_sources([(compose_config(command), command)])
    assert main(["prepare", *missing]) == 2
    assert re.search(r"data\.tokenizer=gone\.json.*No such file", capsys.readouterr().err)
    Path("copy/01.txt").write_text("other texts")
    with pytest.raises(DataError, match=r"01\.txt \(\d{4} bytes\).*01\.txt \(11 bytes\)"):
        open_run_inputs(compose_config(elsewhere), elsewhere)
    original = (texts / "01.txt").read_text()
    (texts / "01.txt").write_text(original.swapcase())  # keeps the size
    with pytest.raises(DataError, match=r"01\.txt .* changed"):
        check_sources([(compose_config(overrides), overrides)])
    (texts / "more.txt").write_text("more texts")  # the corpus grows, but runs on this cache must still resume
    assert open_run_inputs(compose_config(overrides), overrides).cache.train.num_tokens
    with pytest.raises(DataError, match=r"more\.txt \(10 bytes\)"):
        check_sources([(compose_config(overrides), overrides)])
    shutil.rmtree(texts)
    for usual in (overrides, ["data.cache_dir=outputs/caches/files-280", *SIZE]):  # as on a machine without the texts
        assert open_run_inputs(compose_config(usual), usual).cache.train.num_tokens
        check_sources([(compose_config(usual), usual)])
    assert not capsys.readouterr().err


@pytest.mark.release
def test_cache_mismatch_suggests_a_new_cache_dir_per_corpus(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS]) == 0
    for number in (2, 3):
        shutil.copytree(texts, f"speech{number}")
        Path(f"speech{number}/01.txt").write_text("other words " * number)
        overrides = [*SIZE, *TEXTS, f"data.files=speech{number}"]
        for _ in range(2):  # the second time, the existing folder is suggested again
            with pytest.raises(DataError, match=r"01\.txt") as caught:
                open_run_inputs(compose_config(overrides), overrides)
            suggested = shlex.split(str(caught.value).rpartition("llama-c4 prepare ")[2])
            assert f"data.cache_dir=outputs/caches/files-280-{number}" in suggested
            assert main(["prepare", *suggested]) == 0


@pytest.mark.slow
def test_conflicting_settings_are_rejected_with_both_values(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS, CACHE_DIR]) == 0
    overrides = [*SIZE, CACHE_DIR, "model.vocab_size=400", "data.shuffle_seed=9", "optim.lr=1", "runtime.seed=4"]
    with pytest.raises(DataError) as caught:
        open_run_inputs(compose_config(overrides), overrides)
    message = str(caught.value)
    assert re.search(r"vocab_size: 280\b.*\b400\b", message) and re.search(r"shuffle\.seed: 42\b.*\b9\b", message)
    assert "optim.lr" not in message and "runtime.seed" not in message


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["outputs/caches/markov-4096", "a b"])
def test_suggested_commands_can_be_pasted_into_a_shell(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    chain = ["data=markov", "data.train_tokens=5000", "data.validation_tokens=300", "data.shard_tokens=4096"]
    cache_dir = [] if folder.startswith("outputs") else [f"data.cache_dir={folder}"]
    assert main(["prepare", *SIZE, *chain, *cache_dir]) == 0
    overrides = read_suggested_overrides(capsys)
    assert overrides == [*SIZE, f"data.cache_dir={folder}"]
    assert open_run_inputs(compose_config(overrides), overrides).plan.total_targets == 4096
    extra = ["training.total_tokens=8192", "data.shuffle_group_size=1", "optim.lr=0.1"]
    with pytest.raises(DataError) as caught:
        open_run_inputs(compose_config([*overrides, *extra]), [*overrides, *extra])
    larger = shlex.split(str(caught.value).split("`")[1])[2:]  # a new folder, so all settings are explicit
    assert len({override.partition("=")[0] for override in larger}) == len(larger) and "optim.lr=0.1" not in larger
    small, large = compose_config(overrides).data, compose_config(larger).data
    same = dict.fromkeys(("cache_dir", "train_tokens", "shuffle_group_size"))
    assert dataclasses.asdict(small) | same == dataclasses.asdict(large) | same
    assert main(["prepare", *larger]) == 0


@pytest.mark.slow
def test_suggested_budget_fits_a_small_corpus(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", "model=tiny", "training.tokens_per_parameter=20", *TEXTS, CACHE_DIR]) == 0
    overrides = read_suggested_overrides(capsys)
    work = open_run_inputs(compose_config(overrides), overrides)
    blocks = work.cache.train.num_sequences(256)
    recipe = ["training.batch_tokens=256", "lr_schedule.warmup_fraction=0.05"]
    assert overrides == ["model=tiny", CACHE_DIR, f"training.total_tokens={blocks * 256}", *recipe]
    assert work.plan.total_sequences == blocks


@pytest.mark.release
def test_hydra_flags_show_settings_read_from_the_cache(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", *SIZE, *TEXTS, CACHE_DIR]) == 0
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/mine.yaml").write_text("data: {cache_dir: outputs/mine}")
    config = compose_config([*SIZE, CACHE_DIR])
    for overrides in ([CACHE_DIR], ["--config-dir=conf", "experiment=mine"]):
        capsys.readouterr()
        assert main(["train", *SIZE, *overrides, "--cfg", "job"]) == 0
        shown = OmegaConf.create(capsys.readouterr().out)
        assert shown.data == dataclasses.asdict(config.data) and shown.data.name == "files"
        assert shown.model.vocab_size == 280
    assert main(["train", *SIZE, CACHE_DIR, "--info", "config"]) == 0
    assert "vocab_size: 280" in capsys.readouterr().out


@pytest.mark.slow
def test_loader_v1_is_suggested_for_less_than_one_shard_group(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prepare", *SIZE, *TEXTS, "data.train_tokens=3000", CACHE_DIR]) == 0
    overrides = read_suggested_overrides(capsys)
    assert "loader=v1" in overrides and open_run_inputs(compose_config(overrides), overrides).plan.total_sequences
    with pytest.raises(DataError, match="loader=v1"):
        open_run_inputs(compose_config(usual := [*SIZE, CACHE_DIR, "training.total_tokens=1024"]), usual)


@pytest.mark.release
def test_command_suggested_for_another_vocabulary_keeps_the_source(texts: Path) -> None:
    assert main(["prepare", *SIZE, *TEXTS, CACHE_DIR]) == 0
    overrides = [*SIZE, CACHE_DIR, "model.vocab_size=290"]
    with pytest.raises(DataError, match=r"vocab_size: 280\b.*\b290\b") as caught:
        open_run_inputs(compose_config(overrides), overrides)
    suggested = shlex.split(str(caught.value).rpartition("llama-c4 prepare ")[2])
    assert main(["prepare", *suggested]) == 0
    assert {"data.files=texts", "data.cache_dir=outputs/mine-2", "model.vocab_size=290"} <= set(suggested)
