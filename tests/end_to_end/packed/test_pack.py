"""Packs: runs (lanes) that train together in one process must match the same runs trained separately."""

import json
import math
import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from llama_c4.config.pack import build_pack_config, compute_pack_key
from llama_c4.run.train import run_training
from llama_c4.runtime.compilation import CompilationError
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer.decentralized.packed import PackedEngine
from tests.end_to_end.packed.packs import LANES, job, jobs, train_solo
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records, train_pack


@pytest.fixture(scope="module")
def solo(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Reference runs: the four lanes, trained separately."""
    runs = tmp_path_factory.mktemp("solo")
    train_solo(micro_cache, runs)
    return runs


def assert_same_run(packed: Path, solo: Path) -> None:
    """Assert equal file names and recipe identity, and equal records up to rounding."""
    # A WSD run keeps no trunk if only some of its attempts were in a pack.
    files = [{p.relative_to(run) for p in run.rglob("*") if p.name != "trunk.pt"} for run in (packed, solo)]
    assert files[0] == files[1]
    for actual, expected in zip(records(packed), records(solo), strict=True):
        assert actual == {k: pytest.approx(v, rel=1e-9) if isinstance(v, float) else v for k, v in expected.items()}
    actual, expected = (json.loads((folder / "result.json").read_text()) for folder in (packed, solo))
    assert actual.keys() == expected.keys() and actual["recipe_identity"] == expected["recipe_identity"]
    assert actual["loss"] == pytest.approx(expected["loss"], rel=1e-9)
    assert read_status(packed)["state"] == read_status(solo)["state"] == "finished"


@pytest.mark.slow
def test_each_lane_matches_its_solo_run(micro_cache: Path, solo: Path, tmp_path: Path) -> None:
    codes = train_pack(jobs(micro_cache, tmp_path / "packed"))
    assert codes == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_same_run(tmp_path / "packed" / label, solo / label)


@pytest.mark.slow
def test_diverging_lane_does_not_affect_other_lanes(micro_cache: Path, solo: Path, tmp_path: Path) -> None:
    lanes = {"a": LANES["a"], "bad": ["optim.lr=1e300", "optim.grad_clip=null"], "b": LANES["b"]}
    together = jobs(micro_cache, tmp_path / "packed", lanes=lanes)
    assert train_pack(together) == {"a": 0, "bad": 1, "b": 0}
    status = read_status(tmp_path / "packed" / "bad")
    assert status["state"] == "diverged" and "finite" in status["message"]
    assert not (tmp_path / "packed" / "bad" / "result.json").exists()
    assert all(math.isfinite(row["loss"]) for row in records(tmp_path / "packed" / "bad"))
    for label in ("a", "b"):
        assert_same_run(tmp_path / "packed" / label, solo / label)
    assert train_pack(together) == {"a": 0, "bad": 1, "b": 0}, "finished and diverged runs are not retrained"


@pytest.mark.slow
def test_lanes_wait_long_for_wandb_only_after_all_have_their_results(micro_cache, tmp_path, monkeypatch):
    closes = []

    def open_sink(folder, *_, can_wait, **__):
        def close(exit_code):
            closes.append((folder.name, can_wait(), len(list(tmp_path.glob("*/result.json")))))

        return Mock(close=close)

    monkeypatch.setattr("llama_c4.run.loggers.WandbSink", open_sink)
    lanes = {"a": LANES["a"], "bad": ["optim.lr=1e300", "optim.grad_clip=null"], "b": LANES["b"]}
    train_pack(jobs(micro_cache, tmp_path, "logger=wandb", lanes=lanes))
    assert closes == [("bad", False, 0), ("a", True, 2), ("b", True, 2)]


@pytest.mark.slow
def test_all_lanes_may_diverge(micro_cache: Path, tmp_path: Path) -> None:
    lanes = {name: [f"optim.lr={lr}", "optim.grad_clip=null"] for name, lr in (("x", "1e300"), ("y", "1e299"))}
    assert train_pack(jobs(micro_cache, tmp_path, lanes=lanes)) == {"x": 1, "y": 1}
    for worker, name in enumerate(lanes):
        status = read_status(tmp_path / name)
        assert status["state"] == "diverged" and f"worker {worker}" in status["message"]


@pytest.mark.slow
def test_repeatedly_stopped_pack_resumes_bitwise(micro_cache: Path, tmp_path: Path) -> None:
    """Stops fall inside updates, between updates, and in the epoch and final evaluations."""
    two = {"a": LANES["a"], "b": LANES["b"]}
    train_pack(jobs(micro_cache, tmp_path / "whole", lanes=two))
    attempts = 1
    while 75 in train_pack(jobs(micro_cache, tmp_path / "stopped", lanes=two), stop=StopAt(3 + attempts)).values():
        attempts += 1  # each attempt runs one poll longer, so that every evaluation eventually completes
    assert attempts > 8
    for label in two:
        assert records(tmp_path / "stopped" / label) == records(tmp_path / "whole" / label)
        assert_same(final_parts(tmp_path / "stopped" / label), final_parts(tmp_path / "whole" / label))


@pytest.mark.slow
def test_stop_that_kills_the_compiler_interrupts_every_lane(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C also reaches the compiler's subprocess."""
    together, stop = jobs(micro_cache, tmp_path), StopAt(None)

    def accumulate(*_: object) -> None:
        stop.k = 0
        raise CompilationError("the compiler was killed")

    with monkeypatch.context() as patched:
        patched.setattr(PackedEngine, "accumulate", accumulate)
        assert train_pack(together, stop=stop) == dict.fromkeys(LANES, 75)
    assert {read_status(tmp_path / label)["state"] for label in LANES} == {"interrupted"}
    assert train_pack(together) == dict.fromkeys(LANES, 0)


@pytest.mark.slow
def test_out_of_memory_error_names_the_micro_batch_size(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def accumulate(*_: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has …")

    monkeypatch.setattr(PackedEngine, "accumulate", accumulate)
    pattern = r"CUDA out of memory.*training\.micro_batch_size"
    assert train_pack(jobs(micro_cache, tmp_path)) == dict.fromkeys(LANES, 1)
    for label in LANES:
        status = read_status(tmp_path / label)
        assert status["state"] == "failed" and re.search(pattern, status["message"])


@pytest.mark.release
def test_lanes_can_resume_outside_the_pack(micro_cache: Path, solo: Path, tmp_path: Path) -> None:
    together = jobs(micro_cache, tmp_path / "packed")
    assert set(train_pack(together, stop=StopAt(20)).values()) == {75}
    assert run_training(together[1].config) == 0
    assert run_training(together[2].config, stop=StopAt(10)) == 75
    assert train_pack(together) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_same_run(tmp_path / "packed" / label, solo / label)


@pytest.mark.release
def test_lane_can_be_extended_outside_the_pack(micro_cache: Path, tmp_path: Path) -> None:
    constant = {name: [*LANES[name], "lr_schedule=constant"] for name in ("a", "b")}
    longer = ["training.total_tokens=1680", "training.extend=true"]
    train_pack(jobs(micro_cache, tmp_path / "packed", lanes=constant))
    train_solo(micro_cache, tmp_path / "solo", lanes={"b": constant["b"]})
    for folder in ("packed", "solo"):
        assert run_training(job("b", micro_cache, tmp_path / folder, constant["b"], *longer).config) == 0
    assert_same_run(tmp_path / "packed" / "b", tmp_path / "solo" / "b")


@pytest.mark.release
def test_runs_started_separately_resume_as_a_pack(micro_cache: Path, solo: Path, tmp_path: Path) -> None:
    for lane_run in jobs(micro_cache, tmp_path / "packed"):
        assert run_training(lane_run.config, stop=StopAt(11)) == 75
    assert train_pack(jobs(micro_cache, tmp_path / "packed")) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_same_run(tmp_path / "packed" / label, solo / label)


@pytest.mark.slow
@pytest.mark.parametrize("lanes", [LANES, {"a": LANES["a"]}])
def test_rejected_pack_leaves_no_folder(lanes: dict[str, list[str]], micro_cache: Path, tmp_path: Path, capsys) -> None:
    together = jobs(micro_cache, tmp_path / "packed", "training.total_tokens=22400", lanes=lanes)
    assert train_pack(together) == dict.fromkeys(lanes, 2) and "1400 sequences" in capsys.readouterr().err
    assert not (tmp_path / "packed").exists()


def test_settings_tuned_for_another_machine_are_rejected(micro_cache: Path, tmp_path: Path, capsys) -> None:
    exit_codes = train_pack(jobs(micro_cache, tmp_path / "packed", "runtime.tuned_for=another machine"))
    assert exit_codes == dict.fromkeys(LANES, 2) and re.search("tuned.*another machine", capsys.readouterr().err)
    assert not (tmp_path / "packed").exists()


@pytest.mark.release
def test_lane_killed_before_its_first_status_is_restarted(micro_cache: Path, solo: Path, tmp_path: Path) -> None:
    (tmp_path / "packed" / "b").mkdir(parents=True)
    (tmp_path / "packed" / "b" / ".lock").touch()
    assert train_pack(jobs(micro_cache, tmp_path / "packed")) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_same_run(tmp_path / "packed" / label, solo / label)


@pytest.mark.slow
def test_lanes_with_unusable_folders_are_reported_and_the_rest_finish(
    micro_cache: Path, solo: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    runs = tmp_path / "packed"
    together = jobs(micro_cache, runs)
    assert set(train_pack(together, stop=StopAt(20)).values()) == {75}
    (runs / "a" / "status.json").write_text("{")
    for state in (runs / "b").rglob("*.pt"):
        state.chmod(0o644)
        state.write_bytes(b"")
    lock = FolderLock(runs / "d")
    codes = train_pack(together)
    lock.release()
    assert codes == {"a": 2, "b": 2, "c": 0, "d": 2}
    stderr = capsys.readouterr().err
    assert f"[a] {runs / 'a' / 'status.json'}" in stderr
    assert re.search(r"\[b\] .*corrupt", stderr)
    assert re.search(rf"\[d\] {re.escape(str(runs / 'd'))}.*in use", stderr)
    assert_same_run(runs / "c", solo / "c")


@pytest.mark.release
def test_pack_skips_a_corrupt_checkpoint_of_one_lane(micro_cache: Path, tmp_path: Path) -> None:
    """The corruption is in the tensor data, so it is only detected when the checkpoint is loaded."""
    settings = [
        "training.total_tokens=1680",
        "training.checkpoint_every_epochs=1",
        "training.rescue.every_minutes=null",
    ]
    lanes = {label: LANES[label] for label in ("a", "b")}
    train_solo(micro_cache, tmp_path / "solo", *settings, lanes=lanes)
    runs = tmp_path / "packed"
    together = jobs(micro_cache, runs, *settings, lanes=lanes)
    assert set(train_pack(together, stop=StopAt(50)).values()) == {75}
    assert len(list((runs / "b" / "checkpoints").iterdir())) == 2
    for label in lanes:  # as after a kill
        shutil.rmtree(runs / label / "rescue")
    newest = max((runs / "b" / "checkpoints").iterdir()) / "state.pt"
    content = bytearray(newest.read_bytes())
    content[len(content) // 3] ^= 255
    newest.chmod(0o644)
    newest.write_bytes(content)
    assert train_pack(together) == dict.fromkeys(lanes, 0)
    log = (runs / "b" / "run.log").read_text()
    assert re.search(rf"{newest.parent.name}.*corrupt", log), log
    assert_same_run(runs / "a", tmp_path / "solo" / "a")
    assert records(runs / "b")[-1]["loss"] == pytest.approx(records(tmp_path / "solo" / "b")[-1]["loss"], rel=1e-9)


@pytest.mark.slow
def test_incompatible_runs_cannot_be_packed(micro_cache: Path, tmp_path: Path) -> None:
    base = job("a", micro_cache, tmp_path, LANES["a"]).config
    for overrides in (
        ["training.micro_batch_size=2"],
        ["model.num_layers=2"],
        ["optim=accum_adamw"],
        ["training.total_tokens=2240"],
    ):
        other = job("b", micro_cache, tmp_path, LANES["b"], *overrides).config
        assert compute_pack_key(base) != compute_pack_key(other), overrides
        with pytest.raises(ValueError, match="cannot be packed"):
            build_pack_config([base, other])
    packed = job("c", micro_cache, tmp_path, ["topology=identity", "training.checkpoint_every_epochs=2"]).config
    assert compute_pack_key(packed) is None
