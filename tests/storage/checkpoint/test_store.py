"""Checkpoint policies, recovery checkpoints, and the choice of the checkpoint to resume from."""

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from llama_c4.config.errors import CheckpointError, ConfigError, DivergedError
from llama_c4.config.schema import RescueConfig
from llama_c4.runtime.seeding import get_rng_state
from llama_c4.storage.checkpoint import weights as weights_module
from llama_c4.storage.checkpoint.epoch_checkpoint import verify_epoch_checkpoint
from llama_c4.storage.checkpoint.format import CorruptCheckpointError, read_checkpoint, write_checkpoint
from llama_c4.storage.checkpoint.header import Position
from llama_c4.storage.checkpoint.weights import load_weights
from llama_c4.training_plan import select_checkpoint_epochs

from .parts import HEADER, MiniRun, Weights, header, list_files, training


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-40])


# --- policies ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "num_epochs", "epochs"),
    [
        ({"checkpoint_policy": "final"}, 40, ()),
        ({"checkpoint_policy": "none"}, 40, ()),
        ({"checkpoint_policy": "interval"}, 4, (1, 2, 3, 4)),
        ({"checkpoint_policy": "interval", "checkpoint_every_epochs": 1}, 4, (1, 2, 3, 4)),
        ({"checkpoint_policy": "interval", "checkpoint_every_epochs": 7}, 40, (7, 14, 21, 28, 35, 40)),
        ({"checkpoint_policy": "interval", "checkpoint_every_epochs": 50}, 40, (40,)),
        ({"checkpoint_policy": "explicit", "checkpoint_epochs": (10, 2, 10, 1)}, 40, (1, 2, 10)),
    ],
)
def test_policy_selects_checkpoint_epochs(settings: dict[str, Any], num_epochs: int, epochs: tuple[int, ...]) -> None:
    assert select_checkpoint_epochs(training(**settings), num_epochs=num_epochs) == epochs


def test_epoch_beyond_the_run_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"training\.checkpoint_epochs=\[2, 41\].*\(40\)"):
        select_checkpoint_epochs(training(checkpoint_policy="explicit", checkpoint_epochs=(41, 2)), num_epochs=40)


def epoch_files(*epochs: int) -> set[str]:
    names = ("config.yaml", "model.safetensors", "state.pt")
    return {f"checkpoints/epoch-{epoch:04d}/{name}" for epoch in epochs for name in names}


@pytest.mark.parametrize(
    ("settings", "files"),
    [
        ({"checkpoint_policy": "none"}, set()),
        ({"checkpoint_policy": "final"}, {"final.pt"}),
        ({"checkpoint_policy": "interval", "checkpoint_every_epochs": 3}, {"final.pt", *epoch_files(3, 4)}),
        ({"checkpoint_policy": "explicit", "checkpoint_epochs": (1, 2)}, {"final.pt", *epoch_files(1, 2)}),
    ],
)
def test_a_policy_leaves_exactly_its_files(tmp_path: Path, settings: dict[str, Any], files: set[str]) -> None:
    run = MiniRun(tmp_path / "run", training=training(**settings))
    run.train_to(7)
    run.store.save_recovery(run.progress)
    run.train_to(20)
    run.store.save_final(run.progress)
    run.store.finish()
    assert list_files(run.dir) == files
    assert not (run.dir / "rescue").exists()


def test_epoch_checkpoint_has_weights_config_and_state(tmp_path: Path) -> None:
    policy = training(checkpoint_policy="explicit", checkpoint_epochs=(2,))
    run = MiniRun(tmp_path / "run", training=policy)
    run.train_to(20)
    folder = run.dir / "checkpoints/epoch-0002"
    assert load_file(folder / "model.safetensors")["embedding.weight"].tolist() == [10.0] * 8
    assert (folder / "config.yaml").read_text() == HEADER.config
    assert read_checkpoint(folder / "state.pt").progress == {"update": 10, "micro_step": 0, "sequences": 10}
    assert (
        run.store.get_weights_path(2) == "checkpoints/epoch-0002/model.safetensors"
        and run.store.get_weights_path(3) is None
    )


# --- immutability -----------------------------------------------------------------------------------------------------


def test_committed_files_are_not_written_again(tmp_path: Path) -> None:
    stamps = []
    for _ in range(2):
        run = MiniRun(tmp_path / "run", training=training(checkpoint_policy="interval", checkpoint_every_epochs=2))
        run.train_to(20)
        run.store.save_final(run.progress)
        stamps.append({name: (run.dir / name).stat().st_mtime_ns for name in list_files(run.dir)})
    assert stamps[0] == stamps[1] and set(stamps[0]) == {"final.pt", *epoch_files(2, 4)}


def test_interrupted_epoch_checkpoint_is_rewritten(tmp_path: Path) -> None:
    policy = training(checkpoint_policy="interval", checkpoint_every_epochs=2)
    run = MiniRun(tmp_path / "run", training=policy)
    temp_folder = run.dir / "checkpoints/.epoch-0002.partial"
    temp_folder.mkdir(parents=True)
    (temp_folder / "state.pt").write_bytes(b"half of it")
    run.train_to(20)
    assert list_files(run.dir) == epoch_files(2, 4)


def test_corrupt_checkpoint_is_moved_aside_not_overwritten(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(20)
    (run.dir / "final.pt").write_bytes(b"PK\x03\x04 damaged")
    run.store.save_final(run.progress)
    assert (run.dir / "final.pt.damaged-1").read_bytes() == b"PK\x03\x04 damaged"
    assert read_checkpoint(run.dir / "final.pt").progress["update"] == 20
    assert any("final.pt.damaged-1" in message for message in run.messages)


@pytest.mark.parametrize("name", ["model.safetensors", "config.yaml", "state.pt"])
@pytest.mark.parametrize("how", ["altered", "missing"])
def test_epoch_checkpoint_with_altered_or_missing_file_is_rejected(tmp_path: Path, name: str, how: str) -> None:
    run = MiniRun(tmp_path / "run", training=training(checkpoint_policy="interval", checkpoint_every_epochs=1))
    run.train_to(5)
    path = run.dir / "checkpoints/epoch-0001" / name
    data = path.read_bytes()
    path.unlink() if how == "missing" else path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    with pytest.raises(CorruptCheckpointError, match=name):
        verify_epoch_checkpoint(path.parent)


# --- restoring --------------------------------------------------------------------------------------------------------


def test_a_fresh_folder_has_nothing_to_load(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    assert run.loader.load_latest() is False and run.loader.loaded is None


def test_components_and_counters_are_restored(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(7)
    run.progress.advance(1)
    run.store.save_recovery(run.progress)
    resumed = MiniRun(tmp_path / "run", header=header(machine={"runtime.threads": 8}))
    assert resumed.loader.load_latest()
    assert (resumed.value, resumed.progress) == (7.0, run.progress)
    assert (resumed.progress.update, resumed.progress.micro_step, resumed.progress.sequences) == (7, 1, 8)
    assert resumed.loader.loaded is not None
    assert resumed.loader.loaded.machine_changes == ("runtime.threads: 2 → 8",)
    assert "resuming from" in resumed.messages[-1] and "(update 7 and 1 micro-step)" in resumed.messages[-1]


def draws() -> list[float]:
    return [random.random(), float(np.random.rand()), torch.rand(1).item()]  # noqa: NPY002 (global on purpose)


class DrawsWhenLoaded:
    """A component that consumes random numbers when it is loaded."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        draws()


def test_rng_state_is_restored_even_if_loading_consumes_random_numbers(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run", parts={"noisy": DrawsWhenLoaded()})
    draws()
    run.store.save_recovery(run.progress)
    expected = draws()
    draws()
    assert MiniRun(tmp_path / "run", parts={"noisy": DrawsWhenLoaded()}).loader.load_latest()
    assert draws() == expected


@pytest.mark.cuda
def test_gpu_rng_state_is_restored(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    torch.rand(3, device="cuda")
    run.store.save_recovery(run.progress)
    expected = torch.rand(3, device="cuda")
    assert MiniRun(tmp_path / "run").loader.load_latest()
    assert torch.equal(torch.rand(3, device="cuda"), expected)


def test_observers_may_change_between_attempts(tmp_path: Path) -> None:
    plain = MiniRun(tmp_path)
    plain.train_to(1)
    plain.store.save_recovery(plain.progress)
    observing = MiniRun(tmp_path, observers={"eye": (observer := Weights(7.0))})
    assert observing.loader.load_latest() and observer.tensors["w"][0] == 7
    observing.store.save_recovery(observing.progress)
    resumed_again = MiniRun(tmp_path, observers={"eye": (other := Weights(0.0))})
    assert resumed_again.loader.load_latest() and other.tensors["w"][0] == 7
    assert MiniRun(tmp_path).loader.load_latest()
    assert MiniRun(tmp_path, observers={"ear": Weights()}).loader.load_latest()


def test_checkpoint_with_different_components_is_rejected(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run", parts={"extra": DrawsWhenLoaded()})
    run.store.save_recovery(run.progress)
    with pytest.raises(
        CheckpointError, match=r"\['engine', 'extra', 'progress', 'rng'\].*\['engine', 'progress', 'rng'\]"
    ):
        MiniRun(tmp_path / "run").loader.load_latest()


class Diverged(Weights):
    """A component that detects divergence only when its state is collected."""

    def state_dict(self) -> dict[str, Any]:
        raise DivergedError("the loss of update 7 is not finite")


def test_divergence_during_a_save_is_raised_unchanged_and_saves_nothing(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run", parts={"late": Diverged()})
    with pytest.raises(DivergedError, match=r"^the loss of update 7 is not finite$"):
        run.store.save_recovery(run.progress)
    assert not [file for file in list_files(tmp_path / "run") if file.endswith(".pt")]


# --- recovery checkpoints ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("minutes", "saved_at"), [(10.0, [600, 1200]), (0.0, [0, 300, 599, 600, 1200]), (None, [])])
def test_recovery_checkpoint_is_saved_at_its_interval(
    tmp_path: Path, minutes: float | None, saved_at: list[int]
) -> None:
    now = [0.0]
    rescue = RescueConfig(every_minutes=minutes)
    run = MiniRun(tmp_path / "run", training=training(rescue=rescue), clock=lambda: now[0])
    seen = []
    for now[0] in (0, 300, 599, 600, 1200):
        run.progress.advance(1)
        run.store.save_recovery_if_due(run.progress)
        run.store.wait()
        if any(f"sequence-{run.progress.sequences:012d}" in name for name in list_files(run.dir)):
            seen.append(now[0])
    assert seen == saved_at


def test_two_latest_recovery_checkpoints_are_kept(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    for update in (8, 9, 10, 11):
        run.train_to(update)
        run.store.save_recovery(run.progress)
    assert list_files(run.dir) == {f"rescue/update-{n:08d}-sequence-{n:012d}.pt" for n in (10, 11)}


def test_recovery_checkpoint_at_the_same_position_is_replaced(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(3)
    run.store.save_recovery(run.progress)
    run.weights.tensors["step"] = torch.tensor(33)  # a probe has measured since
    run.store.save_recovery(run.progress)
    resumed = MiniRun(tmp_path / "run")
    assert resumed.loader.load_latest() and resumed.weights.tensors["step"] == 33
    assert len(list_files(run.dir)) == 1


def test_latest_checkpoint_is_chosen_by_position_not_name(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    for epoch, update in ((9999, 9), (10000, 10)):
        folder = run.dir / f"checkpoints/epoch-{epoch:04d}"
        folder.mkdir(parents=True)
        run.train_to(update)
        write_mini_checkpoint(run, folder / "state.pt")
    resumed = MiniRun(tmp_path / "run")
    assert resumed.loader.load_latest() and resumed.value == 10.0


def write_mini_checkpoint(run: MiniRun, path: Path, **changes: Any) -> None:
    parts = {"engine": run.weights.state_dict(), "progress": run.progress.state_dict(), "rng": get_rng_state()}
    fields = {"header": HEADER.to_json(), "progress": run.progress.state_dict(), "parts": parts} | changes
    write_checkpoint(path, fields.pop("parts"), **fields)


@pytest.mark.parametrize("kind", ["final", "epoch", "recovery"])
def test_run_resumes_from_the_latest_checkpoint_of_any_kind(tmp_path: Path, kind: str) -> None:
    run = MiniRun(tmp_path / "run", training=training(checkpoint_policy="explicit", checkpoint_epochs=(2,)))
    run.train_to(8)
    run.store.save_recovery(run.progress)
    run.train_to({"epoch": 10, "recovery": 12, "final": 20}[kind])
    if kind == "recovery":
        run.store.save_recovery(run.progress)
    if kind == "final":
        run.store.save_final(run.progress)
    resumed = MiniRun(tmp_path / "run")
    assert resumed.loader.load_latest() and resumed.value == run.value


# --- corrupt checkpoints ----------------------------------------------------------------------------------------------


def test_checkpoints_later_than_the_loaded_one_are_removed(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    for update in (1, 2):
        run.train_to(update)
        run.store.save_recovery(run.progress)
    resumed_again = MiniRun(run.dir)
    assert resumed_again.loader.load_at(Position(update=1, sequences=1, micro_step=0)) and resumed_again.value == 1
    resumed_again.loader.remove_later_checkpoints()
    assert list_files(run.dir) == {"rescue/update-00000001-sequence-000000000001.pt"}


@pytest.mark.parametrize("how", ["truncated", "flipped", "empty"])
def test_corrupt_checkpoint_is_reported_and_skipped(tmp_path: Path, how: str) -> None:
    run = MiniRun(tmp_path / "run")
    for update in (3, 4):
        run.train_to(update)
        latest = run.store.save_recovery(run.progress)
    data = bytearray(latest.read_bytes())
    data[1000] ^= 255
    latest.write_bytes({"truncated": data[:1500], "flipped": data, "empty": b""}[how])
    resumed = MiniRun(tmp_path / "run")
    assert resumed.loader.load_latest() and resumed.value == 3.0
    assert str(latest) in resumed.messages[0] and "update 3" in resumed.messages[-1]


def test_weights_load_while_a_live_run_rotates_its_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = MiniRun(tmp_path / "run")
    run.weights.tensors = {"model": {"w": torch.ones(2)}}
    current = run.store.save_recovery(run.progress)
    listings = iter([[current, current.with_name("update-00000000-sequence-000000000009.pt")], [current]])
    monkeypatch.setattr(weights_module, "list_checkpoints", lambda run_dir: next(listings))
    assert load_weights(run.dir).path == current


def test_new_checkpoint_replaces_a_corrupt_one(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    for update in (3, 4):
        run.train_to(update)
        latest = run.store.save_recovery(run.progress)
    truncate(latest)
    resumed = MiniRun(tmp_path / "run")
    resumed.loader.load_latest()
    resumed.train_to(4)
    resumed.store.save_recovery(resumed.progress)
    resumed_again = MiniRun(tmp_path / "run")
    assert resumed_again.loader.load_latest() and resumed_again.value == 4.0 and len(resumed_again.messages) == 1


def test_run_with_only_corrupt_checkpoints_does_not_restart_silently(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    for update in (3, 20):
        run.train_to(update)
        run.store.save_recovery(run.progress) if update < 20 else run.store.save_final(run.progress)
    for name in list_files(run.dir):
        truncate(run.dir / name)
    for _ in range(2):  # also when the command is repeated
        with pytest.raises(CheckpointError, match=r"all checkpoints .*corrupt") as caught:
            MiniRun(tmp_path / "run").loader.load_latest()
        assert "final.pt" in str(caught.value) and "rescue/update-00000003" in str(caught.value)


# --- checkpoints of other runs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"recipe": {"optim.lr": 0.003, "model.vocab_size": 65}}, "optim.lr: 0.001 → 0.003"),
        ({"recipe": {"optim.lr": 0.003, "model.vocab_size": 65}}, "model.vocab_size: 64 → 65"),
        ({"recipe": {"optim.window": 4}}, "optim.window: absent → 4"),
        ({"recipe": {"optim.lr": True}}, "optim.lr: 0.001 → true"),
        ({"recipe": {"training.total_tokens": 2000}}, "training.total_tokens: 1000 → 2000"),
        ({"cache_identity": "cache-b"}, "token cache is cache-a, .* cache-b"),
        ({"loader": "v1, ranges of 64 MiB"}, "loader is v2, groups of 2 shards, .* v1"),
        ({"loader": "v2, groups of 3 shards"}, "groups of 2 shards, .* v2, groups of 3 shards"),
        ({"precision": "bfloat16"}, "precision is float32, .* bfloat16"),
    ],
)
def test_mismatched_checkpoint_is_rejected_with_both_values(tmp_path: Path, changes: Any, named: str) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(4)
    path = run.store.save_recovery(run.progress)
    other = MiniRun(tmp_path / "run", header=header(**changes))
    with pytest.raises(CheckpointError, match=named) as caught:
        other.loader.load_latest()
    assert str(path) in str(caught.value)
    assert (other.value, other.progress.update) == (0.0, 0)


@pytest.mark.parametrize("changes", [{"machine": {"runtime.threads": 8}}, {"code_version": "0.2.0"}])
def test_run_resumes_with_different_machine_settings_and_code(tmp_path: Path, changes: Any) -> None:
    run = MiniRun(tmp_path / "run")
    run.store.save_recovery(run.progress)
    assert MiniRun(tmp_path / "run", header=header(**changes)).loader.load_latest()


def test_run_resumes_on_an_extended_cache(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    run.store.save_recovery(run.progress)
    grown = MiniRun(tmp_path / "run", header=header(cache_identity="cache-b"), cache_ancestors={"cache-a"})
    assert grown.loader.load_latest()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"kind": "packed"}, "kind packed, .* kind ordinary"),
        ({"header": {"recipe_identity": "ab"}}, r"header has fields \['recipe_identity'\]"),
        ({"progress": {"update": 3, "micro_step": 0, "sequences": -1}}, "progress .*'sequences': -1"),
        ({"progress": {"update": 3.0, "micro_step": 0, "sequences": 3}}, r"progress .*'update': 3\.0"),
    ],
)
def test_wrong_kind_or_malformed_index_is_rejected(tmp_path: Path, changes: Any, reason: str) -> None:
    run = MiniRun(tmp_path / "run")
    write_mini_checkpoint(run, run.dir / "final.pt", **changes)
    with pytest.raises(CheckpointError, match=reason):
        run.loader.load_latest()


# --- a larger budget --------------------------------------------------------------------------------------------------


def extension_options(**changes: Any) -> dict[str, Any]:
    """Build the `MiniRun` options that extend a run from 1000 to 2000 targets."""
    grown = {"recipe": {"training.total_tokens": 2000}, "total_targets": 2000}
    settings = {"training": training(extend=True), "extension_rule": lambda header, position: None}
    return settings | {"header": header(**(grown | changes.pop("grown", {})))} | changes


def finish_short(tmp_path: Path) -> MiniRun:
    run = MiniRun(tmp_path / "run")
    run.train_to(20)
    run.store.save_final(run.progress)
    return run


def test_extended_run_keeps_its_first_final_checkpoint(tmp_path: Path) -> None:
    finish_short(tmp_path)
    run = MiniRun(tmp_path / "run", **extension_options())
    assert run.loader.load_latest() and run.loader.loaded is not None and run.loader.loaded.is_extended
    run.train_to(40)
    run.store.save_final(run.progress)
    ends = {name: read_checkpoint(run.dir / name).progress["update"] for name in list_files(run.dir)}
    assert ends == {"final.pt": 40, "final-update-00000020.pt": 20}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"training": training()}, "training.extend=true"),
        ({"extension_rule": lambda header, position: f"decays at {position}"}, "tokens: decays at update 20"),
        ({"grown": {"total_targets": 900}}, "a budget can only grow"),
        ({"grown": {"recipe": {"training.total_tokens": 2000, "optim.lr": 1.0}}}, "different recipe"),
    ],
)
def test_invalid_extension_is_rejected_with_its_reason(tmp_path: Path, changes: Any, reason: str) -> None:
    finish_short(tmp_path)
    run = MiniRun(tmp_path / "run", **extension_options(**changes))
    with pytest.raises(CheckpointError) as caught:
        run.loader.load_latest()
    assert reason in str(caught.value) and run.progress.update == 0


def test_loader_v1_cannot_be_extended(tmp_path: Path) -> None:
    v1 = {"loader": "v1, ranges of 64 MiB"}
    run = MiniRun(tmp_path / "run", header=header(**v1))
    run.store.save_recovery(run.progress)
    with pytest.raises(CheckpointError, match=r"loader v1 .* use v2"):
        MiniRun(
            tmp_path / "run", **extension_options(grown={**v1, "recipe": {"training.total_tokens": 2000}})
        ).loader.load_latest()


def test_finished_run_without_checkpoint_suggests_restart(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("")
    (tmp_path / "result.json").write_text("{}")
    with pytest.raises(CheckpointError, match=r"finished .* run.on_finished=restart"):
        load_weights(tmp_path)
