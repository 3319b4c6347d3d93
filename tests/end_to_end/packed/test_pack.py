"""Runs that are trained together in one process: each is the run that it would be alone, whatever happens."""

from __future__ import annotations

import json
import math
import re
import shutil
from pathlib import Path

import pytest
import torch

from llama_c4.checkpoint.run_folder import read_status
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, DataError, TrainingError
from llama_c4.config.packed_runs import pack_config, pack_key
from llama_c4.run.packed_runs import PackedRun, run_pack
from llama_c4.run.train import run_training
from llama_c4.runtime.compilation import CompilationError
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.trainer.packed import PackedEngine
from tests.end_to_end.conftest import micro_overrides
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

LANES = {
    "a": ["optim.lr=1e-3"],
    "b": ["optim.lr=4e-3", "optim.weight_decay=0", "runtime.seed=7"],
    "c": ["optim.lr=4e-3", "optim.beta2=0.9", "optim.grad_clip=0.2", "optim.eps=1e-6", "runtime.seed=7"],
    "d": ["optim.lr=2e-3", "lr_schedule=wsd", "lr_schedule.warmup_steps=3", "runtime.data_seed=7"],
}
PLAIN = [
    "runtime.precision=float64",
    "run.on_finished=skip",
    "logging.progress=off",
    "training.checkpoint_policy=interval",
]
EVERY_STATE = ["training.checkpoint_every_epochs=2", "training.rescue.every_minutes=0"]


def job(label: str, cache: Path, runs: Path, lane: list[str], *more: str) -> PackedRun:
    words = [*micro_overrides(cache, runs), *PLAIN, *EVERY_STATE, *lane, *more, f"run.name={label}"]
    return PackedRun(label, compose_config(words))


def jobs(cache: Path, runs: Path, *more: str, lanes: dict[str, list[str]] = LANES) -> list[PackedRun]:
    return [job(label, cache, runs, lane, *more) for label, lane in lanes.items()]


def train_alone(cache: Path, runs: Path, *more: str, lanes: dict[str, list[str]] = LANES) -> None:
    for one in jobs(cache, runs, *more, lanes=lanes):
        run_training(one.config)


@pytest.fixture(scope="module")
def alone(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The four runs, each trained alone, to compare with."""
    runs = tmp_path_factory.mktemp("alone")
    train_alone(micro_cache, runs)
    return runs


def assert_the_same_run(packed: Path, lone: Path) -> None:
    """Same files, same records to rounding, same identity."""
    assert {p.relative_to(packed) for p in packed.rglob("*")} == {p.relative_to(lone) for p in lone.rglob("*")}
    for found, expected in zip(records(packed), records(lone), strict=True):
        assert found == {k: pytest.approx(v, rel=1e-9) if isinstance(v, float) else v for k, v in expected.items()}
    found, expected = (json.loads((folder / "result.json").read_text()) for folder in (packed, lone))
    assert found.keys() == expected.keys() and found["recipe_identity"] == expected["recipe_identity"]
    assert found["loss"] == pytest.approx(expected["loss"], rel=1e-9)
    assert read_status(packed)["state"] == read_status(lone)["state"] == "finished"


def test_every_lane_is_its_lone_run(micro_cache: Path, alone: Path, tmp_path: Path) -> None:
    codes = run_pack(jobs(micro_cache, tmp_path / "packed"))
    assert codes == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_the_same_run(tmp_path / "packed" / label, alone / label)


def test_a_diverging_lane_ends_as_diverged_and_touches_no_other(micro_cache: Path, alone: Path, tmp_path: Path) -> None:
    lanes = {"a": LANES["a"], "bad": ["optim.lr=1e300", "optim.grad_clip=null"], "b": LANES["b"]}
    together = jobs(micro_cache, tmp_path / "packed", lanes=lanes)
    assert run_pack(together) == {"a": 0, "bad": 1, "b": 0}
    status = read_status(tmp_path / "packed" / "bad")
    assert status["state"] == "diverged" and "is not finite" in status["message"]
    assert not (tmp_path / "packed" / "bad" / "result.json").exists()
    assert all(math.isfinite(row["loss"]) for row in records(tmp_path / "packed" / "bad"))
    for label in ("a", "b"):
        assert_the_same_run(tmp_path / "packed" / label, alone / label)
    assert run_pack(together) == {"a": 0, "bad": 1, "b": 0}, "what has ended is left alone"


def test_all_lanes_may_diverge(micro_cache: Path, tmp_path: Path) -> None:
    lanes = {name: [f"optim.lr={lr}", "optim.grad_clip=null"] for name, lr in (("x", "1e300"), ("y", "1e299"))}
    assert run_pack(jobs(micro_cache, tmp_path, lanes=lanes)) == {"x": 1, "y": 1}
    for worker, name in enumerate(lanes):
        status = read_status(tmp_path / name)
        assert status["state"] == "diverged" and f"(worker {worker}, " in status["message"]


def test_a_pack_that_is_stopped_anywhere_goes_on_bitwise(micro_cache: Path, tmp_path: Path) -> None:
    """At moments of every kind: inside updates, between them, in an epoch's evaluation, in the last one."""
    two = {"a": LANES["a"], "b": LANES["b"]}
    run_pack(jobs(micro_cache, tmp_path / "whole", lanes=two))
    starts = 1
    while 75 in run_pack(jobs(micro_cache, tmp_path / "stopped", lanes=two), stop=StopAt(3 + starts)).values():
        starts += 1  # each start gets a moment further than the one before, so that every evaluation gets done
    assert starts > 8
    for label in two:
        assert records(tmp_path / "stopped" / label) == records(tmp_path / "whole" / label)
        assert_same(final_parts(tmp_path / "stopped" / label), final_parts(tmp_path / "whole" / label))


def test_a_stop_that_ends_the_compiler_too_interrupts_every_lane(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Ctrl-C does."""
    together, stop = jobs(micro_cache, tmp_path), StopAt(None)

    def accumulate(*_: object) -> None:
        stop.k = 0
        raise CompilationError("the compiler was killed")

    with monkeypatch.context() as patched:
        patched.setattr(PackedEngine, "accumulate", accumulate)
        assert run_pack(together, stop=stop) == dict.fromkeys(LANES, 75)
    assert {read_status(tmp_path / label)["state"] for label in LANES} == {"interrupted"}
    assert run_pack(together) == dict.fromkeys(LANES, 0)


def test_a_device_without_memory_is_told_with_the_setting_that_needs_less(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def accumulate(*_: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has …")

    monkeypatch.setattr(PackedEngine, "accumulate", accumulate)
    told = r"no memory left \(CUDA out of memory\); a smaller training\.micro_batch_size"
    with pytest.raises(TrainingError, match=told):
        run_pack(jobs(micro_cache, tmp_path))
    for label in LANES:
        status = read_status(tmp_path / label)
        assert status["state"] == "failed" and re.search(told, status["message"])


def test_a_lane_goes_on_alone_and_the_rest_together(micro_cache: Path, alone: Path, tmp_path: Path) -> None:
    together = jobs(micro_cache, tmp_path / "packed")
    assert set(run_pack(together, stop=StopAt(20)).values()) == {75}
    assert run_training(together[1].config) == 0
    assert run_training(together[2].config, stop=StopAt(10)) == 75
    assert run_pack(together) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_the_same_run(tmp_path / "packed" / label, alone / label)


def test_a_lane_is_extended_alone(micro_cache: Path, tmp_path: Path) -> None:
    constant = {name: [*lane, "lr_schedule=constant"] for name, lane in LANES.items() if name != "d"}
    longer = ["training.total_tokens=2800", "training.extend=true"]
    run_pack(jobs(micro_cache, tmp_path / "packed", lanes=constant))
    train_alone(micro_cache, tmp_path / "alone", lanes=constant)
    for place in ("packed", "alone"):
        run_training(job("b", micro_cache, tmp_path / place, constant["b"], *longer).config)
    assert_the_same_run(tmp_path / "packed" / "b", tmp_path / "alone" / "b")


def test_a_run_that_was_begun_alone_joins_those_at_its_position(micro_cache: Path, alone: Path, tmp_path: Path) -> None:
    for one in jobs(micro_cache, tmp_path / "packed"):
        assert run_training(one.config, stop=StopAt(11)) == 75
    assert run_pack(jobs(micro_cache, tmp_path / "packed")) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_the_same_run(tmp_path / "packed" / label, alone / label)


@pytest.mark.parametrize("lanes", [LANES, {"a": LANES["a"]}])
def test_what_is_refused_before_any_work_leaves_no_folder(
    lanes: dict[str, list[str]], micro_cache: Path, tmp_path: Path
) -> None:
    together = jobs(micro_cache, tmp_path / "packed", "training.total_tokens=22400", lanes=lanes)
    if len(lanes) > 1:
        with pytest.raises(DataError, match="the run takes 1400 blocks"):
            run_pack(together)
    else:
        assert run_pack(together) == {"a": 2}
    assert not (tmp_path / "packed").exists()


def test_settings_that_were_tuned_elsewhere_are_refused(micro_cache: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="found for another machine"):
        run_pack(jobs(micro_cache, tmp_path / "packed", "runtime.tuned_for=another machine"))
    assert not (tmp_path / "packed").exists()


def test_a_kill_before_a_lane_had_a_status_is_made_good(micro_cache: Path, alone: Path, tmp_path: Path) -> None:
    (tmp_path / "packed" / "b").mkdir(parents=True)
    (tmp_path / "packed" / "b" / ".lock").touch()
    assert run_pack(jobs(micro_cache, tmp_path / "packed")) == dict.fromkeys(LANES, 0)
    for label in LANES:
        assert_the_same_run(tmp_path / "packed" / label, alone / label)


def test_a_lane_whose_folder_cannot_be_had_is_named_and_the_others_go_on(
    micro_cache: Path, alone: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    runs = tmp_path / "packed"
    together = jobs(micro_cache, runs)
    assert set(run_pack(together, stop=StopAt(20)).values()) == {75}
    (runs / "a" / "status.json").write_text("{")
    for state in (runs / "b").rglob("*.pt"):
        state.chmod(0o644)
        state.write_bytes(b"")
    lock = FolderLock(runs / "d")
    codes = run_pack(together)
    lock.release()
    assert codes == {"a": 2, "b": 2, "c": 0, "d": 2}
    told = capsys.readouterr().err
    assert f"[a] {runs / 'a' / 'status.json'}" in told and "[b] " in told and "none of its states is intact" in told
    assert f"[d] {runs / 'd'}" in told and "in use" in told
    assert_the_same_run(runs / "c", alone / "c")


def test_a_state_of_a_lane_that_shows_its_damage_late_is_passed_over_by_all(micro_cache: Path, tmp_path: Path) -> None:
    slow = ["training.checkpoint_every_epochs=1", "training.rescue.every_minutes=null"]
    train_alone(micro_cache, tmp_path / "alone", *slow)
    runs = tmp_path / "packed"
    together = jobs(micro_cache, runs, *slow)
    assert set(run_pack(together, stop=StopAt(80)).values()) == {75}
    for label in LANES:  # as a kill would leave it
        shutil.rmtree(runs / label / "rescue")
    newest = max((runs / "b" / "checkpoints").iterdir()) / "state.pt"
    content = bytearray(newest.read_bytes())
    content[len(content) // 3] ^= 255
    newest.chmod(0o644)
    newest.write_bytes(content)
    assert run_pack(together) == dict.fromkeys(LANES, 0)
    assert "looking for an older one" in (runs / "b" / "run.log").read_text()
    for label in LANES.keys() - {"b"}:
        assert_the_same_run(runs / label, tmp_path / "alone" / label)
    assert records(runs / "b")[-1]["loss"] == pytest.approx(records(tmp_path / "alone" / "b")[-1]["loss"], rel=1e-9)


def test_what_cannot_share_a_process(micro_cache: Path, tmp_path: Path) -> None:
    base = job("a", micro_cache, tmp_path, LANES["a"]).config
    for words in (
        ["training.micro_batch_size=2"],
        ["model.num_layers=2"],
        ["optim=accum_adamw"],
        ["training.total_tokens=1120"],
    ):
        other = job("b", micro_cache, tmp_path, LANES["b"], *words).config
        assert pack_key(base) != pack_key(other), words
        with pytest.raises(ValueError, match="more than the workers"):
            pack_config([base, other])
    packed = job("c", micro_cache, tmp_path, ["topology=identity", "training.checkpoint_every_epochs=2"]).config
    assert pack_key(packed) is None
