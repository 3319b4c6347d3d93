"""A full disk causes an error that names the file, and no data is lost."""

import json
import mmap
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.results.report.plotting import render
from llama_c4.results.runs.run_summary import LIVE_STATES
from llama_c4.runtime.machine_names import remove_machine
from llama_c4.storage.checkpoint.format import verify_checkpoint
from llama_c4.storage.checkpoint.paths import list_checkpoints
from tests.checkout import ROOT
from tests.command_line import Command, quiet_environment
from tests.data.small_corpus import write_corpus
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.micro_run import micro_overrides
from tests.tiers import mark_release, release_after_first_case
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

PAGE = 4096
NO_SPACE = "No space left on device"
UNKNOWN_FREE_SPACE = (
    "llama_c4.run.checks.disk_space.read_free_bytes",
    lambda path: None,
)  # as if the disk filled up later
EPOCH_CHECKPOINTS = [
    "training.checkpoint_policy=interval",
    "training.checkpoint_every_epochs=1",
    "logging.progress=off",
]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A 2 MiB file system, which is more than the run needs."""
    if mmap.PAGESIZE != PAGE:
        pytest.skip(f"needs a page size of {PAGE} bytes, not {mmap.PAGESIZE}")
    disk = tmp_path / "small"
    disk.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(disk)], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        pytest.skip(f"mounting a small tmpfs is not permitted here: {result.stderr.strip()}")
    yield disk
    subprocess.run(["umount", "--lazy", str(disk)], check=True)


def fill(disk: Path, *, free_pages: int) -> Path:
    """Write a file that fills the disk except for `free_pages`, and return its path."""
    ballast = disk / "ballast"
    with ballast.open("wb", buffering=0) as file:
        while True:
            try:
                file.write(b"\0" * PAGE)
            except OSError:
                break
    os.truncate(ballast, ballast.stat().st_size // PAGE * PAGE - free_pages * PAGE)
    return ballast


def remount_read_only(disk: Path) -> None:
    if subprocess.run(["mount", "-o", "remount,ro", str(disk)], capture_output=True, check=False).returncode:
        pytest.skip("a file system cannot be made read-only here")


@pytest.fixture(scope="module")
def reference_run(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("reference")
    assert train_main([*micro_overrides(micro_cache, runs), *EPOCH_CHECKPOINTS]) == 0
    return runs / "micro"


@pytest.mark.parametrize("pages", [0, 3, 8, 40, 80])
def test_run_fails_cleanly_on_a_full_disk_and_resumes(
    pages: int, micro: list[str], reference_run: Path, small_disk: Path, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    command = [*micro, *EPOCH_CHECKPOINTS, f"run.output_dir={small_disk / 'runs'}"]
    folder = small_disk / "runs" / "micro"
    ballast = fill(small_disk, free_pages=pages)
    if pages <= 8:  # less than one checkpoint
        assert train_main(command) == 2 and "one checkpoint needs" in capsys.readouterr().err and not folder.exists()
    monkeypatch.setattr(*UNKNOWN_FREE_SPACE)
    capsys.readouterr()
    failed = subprocess.CompletedProcess(command, train_main(command), *capsys.readouterr())
    assert failed.returncode == 1, failed.stderr
    assert f"{folder}/" in failed.stderr and NO_SPACE in failed.stderr
    assert re.search(r"\d (bytes|KiB) free", failed.stderr)
    assert failed.stderr.count("\n") == 1 and "same command" in failed.stderr
    assert "Traceback" not in failed.stderr + failed.stdout and not (folder / "result.json").exists()
    assert_consistent_after_failure(folder, failed.stderr, free_pages=shutil.disk_usage(small_disk).free // PAGE)
    ballast.unlink()
    assert train_main(command) == 0
    actual, expected = (json.loads((run / "result.json").read_text()) for run in (folder, reference_run))
    assert actual["loss"] == expected["loss"]
    assert records(folder) == records(reference_run)
    assert_same(final_parts(folder), final_parts(reference_run))


@pytest.mark.release
def test_no_measurement_is_lost_on_a_full_disk(
    micro: list[str], small_disk: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    monkeypatch.setattr(*UNKNOWN_FREE_SPACE)
    measurements = ["dynamics.norms=1", "dynamics.updates=1", "dynamics.gradients=1"]
    overrides = [*micro, *measurements, "logging.progress=off", "evaluation.full_at_end=false"]
    assert train_main(overrides) == 0
    ballast = fill(small_disk, free_pages=64)
    command = [*overrides, f"run.output_dir={small_disk}"]
    capsys.readouterr()
    assert train_main(command) == 1
    stderr = capsys.readouterr().err
    assert re.search(rf"micro/\S+ .*{NO_SPACE}", stderr)
    assert "same command" in stderr and stderr.count("\n") == 1
    ballast.unlink()
    assert train_main(command) == 0
    for folder in ("dynamics", "updates", "gradients"):
        expected = {p.name: p.read_bytes() for p in (tmp_path / "runs" / "micro" / folder).rglob("*") if p.is_file()}
        assert {p.name: p.read_bytes() for p in (small_disk / "micro" / folder).rglob("*") if p.is_file()} == expected
        assert expected


@pytest.fixture(scope="module")
def reference_pack(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory, warm: WarmStart) -> Path:
    runs = tmp_path_factory.mktemp("reference_pack")
    command = ["train.py", *build_pack_args(micro_cache, runs)]
    result = warm.start(command, cwd=ROOT, environment=quiet_environment()).completed()
    assert result.returncode == 0, result.stderr
    return runs


def build_pack_args(cache: Path, runs: Path) -> list[str]:
    """Return the arguments of a sweep that trains two runs in one process."""
    overrides = [o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")]
    return [
        "-m",
        "hydra/launcher=packed",
        *overrides,
        *EPOCH_CHECKPOINTS,
        "optim.lr=1e-3,2e-3",
        "run.name=r-${optim.lr}",
    ]


@pytest.mark.release
@pytest.mark.parametrize("pages", [30, 80])
def test_pack_reports_a_full_disk_once_and_resumes(
    pages: int, micro_cache: Path, reference_pack: Path, small_disk: Path, train: Command
) -> None:
    runs = small_disk / "runs"
    sweep = build_pack_args(micro_cache, runs)
    ballast = fill(small_disk, free_pages=pages)
    failed = train(*sweep)
    assert failed.returncode == 1 and failed.stderr.count(NO_SPACE) == 1 and "Traceback" not in failed.stderr
    assert re.findall(r"job (\d) .*\bpack\b", failed.stderr) == ["0", "1"]
    ballast.unlink()
    assert train(*sweep).returncode == 0
    for name in ("r-0.001", "r-0.002"):
        assert records(runs / name) == records(reference_pack / name)
        assert_same(final_parts(runs / name), final_parts(reference_pack / name))


def assert_consistent_after_failure(folder: Path, stderr: str, *, free_pages: int) -> None:
    """Check that all files are intact, the error names a checkpoint, and status.json has the error if it fits."""
    for checkpoint in list_checkpoints(folder):
        verify_checkpoint(checkpoint)
    match = re.search(r"intact.* (\S+\.pt)\b", stderr)
    assert bool(match) == bool(list_checkpoints(folder)) and (
        match is None or Path(match[1]) in list_checkpoints(folder)
    )
    if (folder / "status.json").exists():
        status = json.loads((folder / "status.json").read_text())
        assert status["state"] == "failed" or (status["state"] in LIVE_STATES and free_pages < 2)
        assert status["message"] == (remove_machine(stderr.strip()) if status["state"] == "failed" else "")
    assert all(json.loads(file.read_text()) for file in folder.glob("*.json"))


@pytest.mark.parametrize("folder_exists", [False, True])
def test_read_only_run_folder_is_rejected(
    folder_exists: bool, micro: list[str], small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = small_disk / "runs" / "micro"
    if folder_exists:
        folder.mkdir(parents=True)
    remount_read_only(small_disk)
    assert train_main([*micro, f"run.output_dir={small_disk / 'runs'}"]) == 2
    stderr = capsys.readouterr().err
    assert str(folder) in stderr and ("Read-only file system" if folder_exists else "run.output_dir") in stderr


def test_evaluating_a_read_only_run_prints_the_result(
    reference_run: Path, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(reference_run, small_disk / "micro")
    remount_read_only(small_disk)
    assert main(["evaluate", str(small_disk / "micro"), "--subset"]) == 0
    stdout, stderr = capsys.readouterr()
    assert re.search(r"subset.* loss \d", stdout)
    assert str(small_disk / "micro" / "evaluations.jsonl") in stderr and stderr.count("\n") == 1


# --- data preparation -------------------------------------------------------------------------------------------------


def parse_disk_full_error(stderr: str) -> tuple[Path, int, Path | None]:
    """Return the file that failed, the number of shards that are kept, and their folder if there are any."""
    assert stderr.count("\n") == 1 and "no space" in stderr.lower() and "data.cache_dir" in stderr, stderr
    file = Path(stderr.partition(": ")[0])
    match = re.search(r"(\d+) shards?\b.* (/\S+\.partial)\b", stderr)
    return (file, int(match[1]), Path(match[2])) if match else (file, 0, None)


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Overrides that prepare 30 shards, which take 60 pages."""
    data = write_corpus(tmp_path_factory.mktemp("corpus"), documents=400, words=200)
    files = ["data=c4_files", f"data.files={data.files}", f"data.tokenizer={data.tokenizer}"]
    model = ["model=tiny", "model.vocab_size=320", "model.context_length=16"]
    small = ["data.tokenizer_revision=null", "data.shard_tokens=4096", "data.shuffle_documents=20"]
    return [*model, *files, *small, "data.prepare_processes=1", "logging.progress=off"]


def stat_shards(folder: Path) -> dict[str, tuple[int, int]]:
    """Return the inode and modification time of each finished shard."""
    return {path.name: (path.stat().st_ino, path.stat().st_mtime_ns) for path in folder.glob("*.bin")}


@pytest.fixture(scope="module")
def reference_shards(corpus: list[str], tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """Name → content of the shards of an uninterrupted preparation."""
    cache = tmp_path_factory.mktemp("prepared") / "cache"
    assert main(["prepare", *corpus, f"data.cache_dir={cache}"]) == 0
    return {path.name: path.read_bytes() for path in cache.glob("*.bin")}


@release_after_first_case
@pytest.mark.parametrize("pages", [0, 1, 2, 4, 8, 19, 20, 40])
def test_preparation_resumes_after_the_reported_shards(
    pages: int,
    corpus: list[str],
    reference_shards: dict[str, bytes],
    small_disk: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    cache = small_disk / "cache"
    command = ["prepare", *corpus, f"data.cache_dir={cache}"]
    ballast = fill(small_disk, free_pages=pages)
    assert main(command) == 2
    file, num_shards, _ = parse_disk_full_error(capsys.readouterr().err)
    assert file.is_relative_to(small_disk / "cache.partial")
    kept = stat_shards(small_disk / "cache.partial")
    assert len(kept) >= num_shards and not cache.exists()
    assert not list(small_disk.rglob("*.writing")) + list(small_disk.rglob(".*.partial"))
    ballast.unlink()
    assert main(command) == 0
    assert {path.name: path.read_bytes() for path in cache.glob("*.bin")} == reference_shards
    untouched = [name for name, stat in stat_shards(cache).items() if kept.get(name) == stat]
    assert len(untouched) == num_shards and (bool(untouched) or pages < 8)


def test_preparation_resumes_after_moving_to_another_disk(
    corpus: list[str],
    reference_shards: dict[str, bytes],
    small_disk: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    fill(small_disk, free_pages=20)
    assert main(["prepare", *corpus, f"data.cache_dir={small_disk / 'cache'}"]) == 2
    _, num_shards, folder = parse_disk_full_error(capsys.readouterr().err)
    assert folder is not None
    shutil.move(folder, tmp_path / "moved.partial")
    kept = stat_shards(tmp_path / "moved.partial")
    assert main(["prepare", *corpus, f"data.cache_dir={tmp_path / 'moved'}"]) == 0
    assert {path.name: path.read_bytes() for path in (tmp_path / "moved").glob("*.bin")} == reference_shards
    assert kept.items() <= stat_shards(tmp_path / "moved").items() and len(kept) == num_shards


@pytest.mark.parametrize("pages", [0, 1, 3, 30])
@pytest.mark.parametrize("source", mark_release(["sample", "markov"], "sample"))
def test_preparation_that_cannot_resume_leaves_no_files(
    source: str, pages: int, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fill(small_disk, free_pages=pages)
    cache_dir = f"data.cache_dir={small_disk / 'cache'}"
    assert main(["prepare", "model=tiny", f"data={source}", cache_dir, "logging.progress=off"]) == 2
    assert parse_disk_full_error(capsys.readouterr().err)[1:] == (0, None)
    assert [path.name for path in small_disk.iterdir()] == ["ballast"]


# --- reports ----------------------------------------------------------------------------------------------------------


def memoize(renderer: Callable[..., object]) -> Callable[..., object]:
    """Wrap a figure renderer so that it draws each figure only once. All calls must plot the same runs."""
    figures: dict[object, object] = {}

    def render_once(chart: Any, variant: object) -> object:
        if (chart.plot.name, variant) not in figures:
            figures[chart.plot.name, variant] = renderer(chart, variant)
        return figures[chart.plot.name, variant]

    return render_once


def test_failed_report_leaves_the_previous_report_intact(
    reference_run: Path, small_disk: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for renderer in (render.render_figure_file, render.render_svg):
        monkeypatch.setattr(render, renderer.__name__, memoize(renderer))
    monkeypatch.setattr("llama_c4.results.report.html.read_scripts", dict)  # plotly.js is larger than the disk
    out, other, ballast = small_disk / "report.html", small_disk / "another.html", small_disk / "ballast"
    assert main(["report", str(reference_run), "--out", str(out)]) == 0
    before = {path: path.read_bytes() for path in small_disk.rglob("*") if path.is_file()}
    for pages, target in ((0, out), (1, other), (10, out), (60, other)):
        fill(small_disk, free_pages=pages)
        capsys.readouterr()
        assert main(["report", str(reference_run), "--out", str(target)]) == 1
        stderr = capsys.readouterr().err
        assert f"{target} cannot be written" in stderr and NO_SPACE in stderr and "--out" in stderr
        assert {p: p.read_bytes() for p in small_disk.rglob("*") if p.is_file() and p != ballast} == before
        assert sorted(path.name for path in small_disk.iterdir()) == ["ballast", "report.html", "report_figures"]
        ballast.unlink()
    assert main(["report", str(reference_run), "--out", str(other)]) == 0


def test_fixed_set_and_dataset_export_leave_no_files_on_a_full_disk(
    micro: list[str], tmp_path: Path, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [*micro, "data.fixed_tokens=560", "training.batch_tokens=560", "logging.progress=off"]
    assert main(["train", *overrides]) == 0
    fill(small_disk, free_pages=2)
    for command in (
        ["prepare", *overrides, "data.fixed_tokens=7840", "--fixed-set", str(small_disk / "set")],
        ["export", str(tmp_path / "runs" / "micro"), "--as", "dataset", "--to", str(small_disk / "published")],
    ):
        capsys.readouterr()
        assert main(command) == 1
        assert NO_SPACE in capsys.readouterr().err
    assert [path.name for path in small_disk.iterdir()] == ["ballast"]
