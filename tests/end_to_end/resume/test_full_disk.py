"""A disk that fills up: a message that names the file, and nothing lost but time."""

from __future__ import annotations

import json
import mmap
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from llama_c4.checkpoint.format import verify_state
from llama_c4.checkpoint.paths import state_files
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.results.run_summary import LIVE_STATES
from tests.data.small_corpus import write_corpus
from tests.end_to_end.conftest import ROOT, Command, micro_overrides, quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.warm_start import WarmStart

PAGE = 4096
EXPORTING = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "logging.progress=off"]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of two MiB, which is more than the run needs."""
    if mmap.PAGESIZE != PAGE:
        pytest.skip(f"counts pages of {PAGE} bytes, and those of this machine have {mmap.PAGESIZE}")
    place = tmp_path / "small"
    place.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(place)], capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        pytest.skip(f"mounting a small tmpfs is not permitted here: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", "--lazy", str(place)], check=True)


def fill(disk: Path, *, leave: int) -> Path:
    """A file that takes all of a disk but so many pages."""
    ballast = disk / "ballast"
    with ballast.open("wb", buffering=0) as file:
        while True:
            try:
                file.write(b"\0" * PAGE)
            except OSError:
                break
    os.truncate(ballast, ballast.stat().st_size // PAGE * PAGE - leave * PAGE)
    return ballast


@pytest.fixture(scope="module")
def undisturbed(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("undisturbed")
    assert train_main([*micro_overrides(micro_cache, runs), *EXPORTING]) == 0
    return runs / "micro"


@pytest.mark.slow
@pytest.mark.parametrize("pages", [0, 3, 8, 40, 80])
def test_a_full_disk_ends_the_run_with_a_message_and_the_same_command_goes_on_once_there_is_space(
    pages: int, micro: list[str], undisturbed: Path, small_disk: Path, train: Command
) -> None:
    command = [*micro, *EXPORTING, f"run.output_dir={small_disk / 'runs'}"]
    folder = small_disk / "runs" / "micro"
    ballast = fill(small_disk, leave=pages)
    full = train(*command)
    assert full.returncode == 1, full.stderr
    assert f"{folder}/" in full.stderr and "No space left on device" in full.stderr and "are free" in full.stderr
    assert full.stderr.count("\n") == 1 and full.stderr.endswith("free some space and give the same command again\n")
    assert "Traceback" not in full.stderr + full.stdout and not (folder / "result.json").exists()
    assert_told(folder, full.stderr, pages_free=shutil.disk_usage(small_disk).free // PAGE)
    ballast.unlink()
    assert train_main(command) == 0
    ours, theirs = (json.loads((place / "result.json").read_text()) for place in (folder, undisturbed))
    assert ours["loss"] == theirs["loss"]
    assert records(folder) == records(undisturbed)
    assert_same(final_parts(folder), final_parts(undisturbed))


def test_a_disk_that_fills_up_with_measurements_loses_none_of_them(
    micro: list[str], small_disk: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    measured = ["dynamics.norms=1", "dynamics.updates=1", "dynamics.gradients=1", "logging.progress=off"]
    short = ["evaluation.full_at_end=false"]
    assert train_main([*micro, *measured, *short]) == 0
    fill(small_disk, leave=64)
    command = [*micro, *measured, *short, f"run.output_dir={small_disk}"]
    capsys.readouterr()
    assert train_main(command) == 1
    said = capsys.readouterr().err
    assert re.search(r"micro/\S+: cannot be written \(No space", said)
    assert "give the same command again" in said and said.count("\n") == 1
    (small_disk / "ballast").unlink()
    assert train_main(command) == 0
    for folder in ("dynamics", "updates", "gradients"):
        theirs = {p.name: p.read_bytes() for p in (tmp_path / "runs" / "micro" / folder).rglob("*") if p.is_file()}
        assert {p.name: p.read_bytes() for p in (small_disk / "micro" / folder).rglob("*") if p.is_file()} == theirs
        assert theirs


@pytest.fixture(scope="module")
def undisturbed_pack(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory, warm: WarmStart) -> Path:
    runs = tmp_path_factory.mktemp("undisturbed_pack")
    done = warm.start(["train.py", *pack(micro_cache, runs)], cwd=ROOT, environment=quiet_environment()).completed()
    assert done.returncode == 0, done.stderr
    return runs


def pack(cache: Path, runs: Path) -> list[str]:
    """Two runs in one process."""
    words = [o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")]
    return ["-m", "hydra/launcher=packed", *words, *EXPORTING, "optim.lr=1e-3,2e-3", "run.name=r-${optim.lr}"]


@pytest.mark.slow
@pytest.mark.parametrize("pages", [30, 80])
def test_a_full_disk_ends_a_pack_with_one_message_and_the_same_command_goes_on_once_there_is_space(
    pages: int, micro_cache: Path, undisturbed_pack: Path, small_disk: Path, train: Command
) -> None:
    runs = small_disk / "runs"
    sweep = pack(micro_cache, runs)
    ballast = fill(small_disk, leave=pages)
    full = train(*sweep)
    assert full.returncode == 1 and full.stderr.count("No space left on device") == 1
    assert full.stderr.count("with its whole pack, as told above") == 2 and "Traceback" not in full.stderr
    ballast.unlink()
    assert train(*sweep).returncode == 0
    for name in ("r-0.001", "r-0.002"):
        assert records(runs / name) == records(undisturbed_pack / name)
        assert_same(final_parts(runs / name), final_parts(undisturbed_pack / name))


def assert_told(folder: Path, said: str, *, pages_free: int) -> None:
    """The status says why the run ended if there was space to say so; what is there is whole; states are intact."""
    for state in state_files(folder):
        verify_state(state)
    named = re.search(r"newest intact state is (\S+)", said)
    assert bool(named) == bool(state_files(folder)) and (named is None or Path(named[1]) in state_files(folder))
    if (folder / "status.json").exists():
        status = json.loads((folder / "status.json").read_text())
        assert status["state"] == "failed" or (status["state"] in LIVE_STATES and pages_free < 2)
        assert status["message"] == (said.strip() if status["state"] == "failed" else "")
    assert all(json.loads(file.read_text()) for file in folder.glob("*.json"))


@pytest.mark.parametrize("is_there", [False, True])
def test_a_disk_that_cannot_be_written_is_refused_by_name(
    is_there: bool, micro: list[str], small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = small_disk / "runs" / "micro"
    if is_there:
        folder.mkdir(parents=True)
    if subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], capture_output=True, check=False).returncode:
        pytest.skip("a file system cannot be made read-only here")
    assert train_main([*micro, f"run.output_dir={small_disk / 'runs'}"]) == 2
    said = capsys.readouterr().err
    assert str(folder) in said and ("Read-only file system" if is_there else "may not be written") in said


def test_a_run_that_may_only_be_read_is_evaluated_and_its_result_printed(
    micro: list[str], small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train_main([*micro, f"run.output_dir={small_disk}", "logging.progress=off"]) == 0
    if subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], capture_output=True, check=False).returncode:
        pytest.skip("a file system cannot be made read-only here")
    assert main(["evaluate", str(small_disk / "micro"), "--subset"]) == 0
    said = capsys.readouterr()
    assert "subset validation loss" in said.out
    assert (
        said.err
        == f"{small_disk / 'micro' / 'evaluations.jsonl'}: may not be written, so the result is printed alone\n"
    )


# --- preparing --------------------------------------------------------------------------------------------------------

PROMISE = re.compile(
    r"(?P<file>\S+): no space left on the device; free some, or set data.cache_dir to another disk, and run the same "
    r"command again(: (?P<folder>\S+) keeps (?P<shards>\d+) shards?, behind which it goes on; on another disk it "
    r"starts from the beginning, unless that folder is moved along)?\n"
)


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Overrides of a preparation of 30 shards, which takes 60 pages."""
    data = write_corpus(tmp_path_factory.mktemp("corpus"), documents=400, words=200)
    files = ["data=c4_files", f"data.files={data.files}", f"data.tokenizer={data.tokenizer}"]
    model = ["model=tiny", "model.vocab_size=320", "model.context_length=16"]
    small = ["data.tokenizer_revision=null", "data.shard_tokens=4096", "data.shuffle_documents=20"]
    return [*model, *files, *small, "data.prepare_processes=1", "logging.progress=off"]


def shards(folder: Path) -> dict[str, tuple[int, int]]:
    """Finished shards of a folder: which file each is, and when it was written."""
    return {path.name: (path.stat().st_ino, path.stat().st_mtime_ns) for path in folder.glob("*.bin")}


@pytest.fixture(scope="module")
def prepared(corpus: list[str], tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """Name → bytes of the shards of an undisturbed preparation."""
    cache = tmp_path_factory.mktemp("prepared") / "cache"
    assert main(["prepare", *corpus, f"data.cache_dir={cache}"]) == 0
    return {path.name: path.read_bytes() for path in cache.glob("*.bin")}


@pytest.mark.parametrize("pages", [0, 1, 2, 4, 8, 19, 20, 40])
def test_a_preparation_keeps_on_a_full_disk_what_it_says_and_goes_on_behind_it(
    pages: int,
    corpus: list[str],
    prepared: dict[str, bytes],
    small_disk: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    cache = small_disk / "cache"
    command = ["prepare", *corpus, f"data.cache_dir={cache}"]
    ballast = fill(small_disk, leave=pages)
    assert main(command) == 2
    promise = PROMISE.fullmatch(capsys.readouterr().err)
    assert promise and Path(promise["file"]).is_relative_to(small_disk / "cache.partial")
    kept = shards(small_disk / "cache.partial")
    assert len(kept) >= int(promise["shards"] or 0) and not cache.exists()
    assert not list(small_disk.rglob("*.writing")) + list(small_disk.rglob(".*.partial"))
    ballast.unlink()
    assert main(command) == 0
    assert {path.name: path.read_bytes() for path in cache.glob("*.bin")} == prepared
    untouched = [name for name, place in shards(cache).items() if kept.get(name) == place]
    assert len(untouched) == int(promise["shards"] or 0) and (bool(untouched) or pages < 8)


def test_a_preparation_goes_on_on_another_disk_if_its_folder_is_moved_along(
    corpus: list[str], prepared: dict[str, bytes], small_disk: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fill(small_disk, leave=20)
    assert main(["prepare", *corpus, f"data.cache_dir={small_disk / 'cache'}"]) == 2
    promise = PROMISE.fullmatch(capsys.readouterr().err)
    assert promise
    shutil.move(promise["folder"], tmp_path / "moved.partial")
    kept = shards(tmp_path / "moved.partial")
    assert main(["prepare", *corpus, f"data.cache_dir={tmp_path / 'moved'}"]) == 0
    assert {path.name: path.read_bytes() for path in (tmp_path / "moved").glob("*.bin")} == prepared
    assert kept.items() <= shards(tmp_path / "moved").items() and len(kept) == int(promise["shards"])


@pytest.mark.parametrize("pages", [0, 1, 3, 30])
@pytest.mark.parametrize("source", ["sample", "markov"])
def test_a_preparation_that_starts_anew_promises_nothing_and_leaves_nothing(
    source: str, pages: int, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fill(small_disk, leave=pages)
    place = f"data.cache_dir={small_disk / 'cache'}"
    assert main(["prepare", "model=tiny", f"data={source}", place, "logging.progress=off"]) == 2
    promise = PROMISE.fullmatch(capsys.readouterr().err)
    assert promise and promise["shards"] is None
    assert [path.name for path in small_disk.iterdir()] == ["ballast"]


# --- reports ----------------------------------------------------------------------------------------------------------


def test_a_report_on_a_full_disk_leaves_the_earlier_one_as_it_was(
    undisturbed: Path, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out, ballast = small_disk / "report.html", small_disk / "ballast"
    assert main(["report", str(undisturbed), "--out", str(out)]) == 0
    earlier = {path: path.read_bytes() for path in small_disk.rglob("*") if path.is_file()}
    for pages, place in ((0, out), (1, small_disk / "another.html"), (10, out), (60, small_disk / "another.html")):
        fill(small_disk, leave=pages)
        capsys.readouterr()
        assert main(["report", str(undisturbed), "--out", str(place)]) == 1
        said = capsys.readouterr().err
        assert f"{place}: cannot be written (No space left on device)" in said and "nothing of it was written" in said
        assert {p: p.read_bytes() for p in small_disk.rglob("*") if p.is_file() and p != ballast} == earlier
        assert sorted(path.name for path in small_disk.iterdir()) == ["ballast", "report.html", "report_figures"]
        ballast.unlink()
    assert main(["report", str(undisturbed), "--out", str(small_disk / "another.html")]) == 0


@pytest.mark.slow
def test_a_fixed_set_and_a_published_run_that_do_not_fit_leave_nothing(
    micro: list[str], tmp_path: Path, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = [*micro, "data.fixed_tokens=560", "training.batch_tokens=560", "logging.progress=off"]
    assert main(["train", *whole]) == 0
    fill(small_disk, leave=2)
    for command in (
        ["prepare", *whole, "data.fixed_tokens=7840", "--fixed-set", str(small_disk / "set")],
        ["export", str(tmp_path / "runs" / "micro"), "--as", "dataset", "--to", str(small_disk / "published")],
    ):
        capsys.readouterr()
        assert main(command) == 1
        assert "No space left on device" in capsys.readouterr().err
    assert [path.name for path in small_disk.iterdir()] == ["ballast"]
