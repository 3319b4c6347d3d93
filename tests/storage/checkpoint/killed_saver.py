"""Save checkpoints in child processes that are killed at random times, and report what is left on disk.

test_kills.py calls `main` with the arguments `FOLDER rescue|export ROUNDS SEED`. It prints one JSON line per round, and
adds rounds while fewer than a quarter of the kills have hit a save. Children are forked to avoid Python's startup time.
Recovery checkpoints are written asynchronously, while the weights are already changing.
"""

import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch

from llama_c4.config.schema import RescueConfig, TrainingConfig
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.header import CheckpointHeader
from llama_c4.storage.checkpoint.resume import CheckpointLoader
from llama_c4.storage.checkpoint.run_folder import RunFolder
from llama_c4.storage.checkpoint.store import CheckpointStore
from llama_c4.training_plan import Progress, Update

NUM_ELEMENTS = 2_600_000
"""Number of float32 elements in the state: 10.4 MB."""


class Weights:
    """A component whose elements all equal the update at which it was saved."""

    def __init__(self) -> None:
        self.values = torch.zeros(NUM_ELEMENTS)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"w": self.values}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.values = state["w"]


def build(run_dir: Path, policy: str) -> tuple[CheckpointStore, CheckpointLoader, Weights, Progress]:
    weights, progress = Weights(), Progress()
    training = TrainingConfig(
        tokens_per_parameter=None,
        total_tokens=10**9,
        epoch_tokens_per_parameter=None,
        epoch_tokens=1,
        total_updates=None,
        epoch_updates=None,
        epoch_boundary="exact",
        batch_tokens=1,
        micro_batch_size=1,
        checkpoint_policy="interval" if policy == "export" else "none",
        checkpoint_every_epochs=1 if policy == "export" else None,
        checkpoint_epochs=None,
        rescue=RescueConfig(every_minutes=0.0),
        extend=False,
        stop_after_minutes=None,
    )
    header = CheckpointHeader(
        recipe_identity="",
        recipe={},
        machine={},
        config="a: 1\n",
        cache_identity="",
        loader="v2",
        precision="float32",
        total_targets=10**9,
        code_version="",
    )
    components = Components({"engine": weights, "progress": progress})
    store = CheckpointStore(
        run_dir,
        training=training,
        num_epochs=10_000,
        header=header,
        components=components,
        weights=lambda: {"w": weights.values},
        log=lambda text: None,
    )
    return (
        store,
        CheckpointLoader(run_dir, header=header, components=components, log=lambda text: None),
        weights,
        progress,
    )


def save_forever(run_dir: Path, policy: str, write_fd: int) -> None:
    """Save in a loop. Report the temporary file count, then the update on disk after the load and each save."""
    folder = RunFolder.claim(run_dir, config_yaml="a: 1\n")
    os.write(write_fd, f"{len(list_temp_files(folder.path))}\n".encode())
    store, loader, weights, progress = build(run_dir, policy)
    loader.load_latest()
    os.write(write_fd, f"{progress.update}\n".encode())
    while True:
        update = Update(progress.update, progress.sequences, 1, progress.update + 1, ends_epoch=True, context_length=1)
        progress.finish(update)
        weights.values.fill_(progress.update)
        if policy == "export":
            store.save_if_due(progress, update)
        else:
            store.save_recovery_if_due(progress)  # waits for the previous write
        os.write(write_fd, f"{progress.update - (policy == 'rescue')}\n".encode())


def list_temp_files(run_dir: Path) -> list[str]:
    return [str(path.relative_to(run_dir)) for path in run_dir.glob("*/.*.partial")]


def run_round(
    run_dir: Path, policy: str, *, saves: int, fraction: float, seconds: float
) -> tuple[dict[str, object], float]:
    """Let a child finish `saves` saves, then kill it after `fraction` of a save's duration.

    Returns:
        What was left on disk, and the measured duration of a save in seconds.
    """
    read_fd, write_fd = os.pipe()
    if (child := os.fork()) == 0:
        os.close(read_fd)
        save_forever(run_dir, policy, write_fd)
    os.close(write_fd)
    with os.fdopen(read_fd) as lines:
        side_files_after_claim, confirmed = int(lines.readline()), int(lines.readline())
        for _ in range(saves):
            began = time.monotonic()
            confirmed = int(lines.readline())
            seconds = time.monotonic() - began
        time.sleep(fraction * seconds)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        confirmed = max([confirmed, *(int(line) for line in lines if line.endswith("\n"))])
    torn = list_temp_files(run_dir)
    _, loader, weights, progress = build(run_dir, policy)
    loaded = loader.load_latest()
    is_whole = bool((weights.values == float(progress.update)).all())
    outcome = {"confirmed": confirmed, "torn": torn, "side_files_after_claim": side_files_after_claim}
    return {**outcome, "loaded": loaded, "update": progress.update, "is_whole": is_whole}, seconds


def main() -> None:
    run_dir, policy, rounds, seed = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    torch.set_num_threads(1)
    rng, seconds, number, torn = random.Random(seed), 0.05, 0, 0
    while number < rounds or (torn < rounds // 4 and number < 10 * rounds):
        saves = 2 if number % 3 == 0 else 0  # the second save waits for the first, so it can be timed
        outcome, seconds = run_round(run_dir, policy, saves=saves, fraction=rng.random(), seconds=seconds)
        print(json.dumps(outcome), flush=True)
        number, torn = number + 1, torn + bool(outcome["torn"])


if __name__ == "__main__":
    main()
