"""Train, stop and resume micro runs with the callbacks of a user's project. Each attempt imports them afresh."""

import json
from pathlib import Path
from typing import Any

from llama_c4.run.compose import compose_config
from tests.end_to_end.extensions.lab import Lab
from tests.end_to_end.runs import records, train_until
from tests.micro_run import DATA, SHAPE

# Eight updates of two micro-batches of two sequences, with a validation after every second update.
BUDGET = ["training.total_updates=8", "training.epoch_updates=2", "training.batch_tokens=64"]
BUDGET += ["training.micro_batch_size=2", "lr_schedule.warmup_steps=2", "optim.lr=0.01"]
QUIET = ["evaluation.subset_blocks=4", "evaluation.batch_size=128", "evaluation.samples=0", "logger=none"]
QUIET += ["logging.log_every=1", "logging.progress=off", "runtime=cpu", "runtime.threads=1"]
WITHIN_FOURTH_UPDATE = 14
"""A number of finished sequences."""
KEEP_CHECKPOINTS = "training.checkpoint_policy=interval"


def use(target: str, name: str = "mine", *, trains: bool = False, **arguments: Any) -> list[str]:
    """Return the overrides that add a callback."""
    settings = {"_target_": target, "affects_training": trains, **arguments}
    return [f"+callbacks.{name}.{key}={json.dumps(value)}" for key, value in settings.items()]


class CallbackProject:
    """Runs the micro model in the folder of a `Lab`, which runs the commands."""

    def __init__(self, lab: Lab, cache: Path) -> None:
        self.lab = lab
        lab.base = [*SHAPE, *DATA, *BUDGET, *QUIET, f"data.cache_dir={cache}"]

    def folder(self, name: str) -> Path:
        return self.lab.path / "outputs" / name

    def train(self, name: str, *overrides: str, code: int = 0) -> Path:
        """Run or resume with `llama-c4 train`, and return the run folder."""
        self.lab.forget()
        self.lab.train(*overrides, f"run.name={name}", code=code)
        return self.folder(name)

    def stop(self, name: str, *overrides: str, sequences: int = WITHIN_FOURTH_UPDATE) -> Path:
        """Run or resume until a number of sequences are done, and return the run folder."""
        self.lab.forget()
        assert train_until(compose_config([*self.lab.base, *overrides, f"run.name={name}"]), sequences) == 75
        return self.folder(name)

    def train_in_parts(self, name: str, *overrides: str) -> Path:
        """Stop a run within its fourth update, and resume it."""
        self.stop(name, *overrides)
        return self.train(name, *overrides)

    def branch(self, name: str, parent: Path, *overrides: str, code: int = 0) -> Path:
        """Continue from the fourth update of a run with `KEEP_CHECKPOINTS`."""
        self.lab.forget()
        source = f"training.branch_from={parent / 'checkpoints/epoch-0002'}"
        self.lab.run("train", source, *QUIET, *overrides, f"run.name={name}", code=code)
        return self.folder(name)


def read_records(folder: Path, kind: str = "mine", *, after: int = -1) -> list[dict[str, Any]]:
    """Read the records of one kind after an update, without times."""
    return [row for row in records(folder) if row["kind"] == kind and row["update"] > after]


def read_column(folder: Path, key: str, kind: str = "mine") -> list[Any]:
    return [row[key] for row in read_records(folder, kind) if key in row]


def find_log_lines(folder: Path, text: str) -> list[str]:
    return [line for line in (folder / "run.log").read_text().splitlines() if text in line]
