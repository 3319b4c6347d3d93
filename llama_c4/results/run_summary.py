"""Run folders as rows: what each run is, how far it came, what it measured.

Only files are read, so this works while the run goes on, on a machine without torch, and for runs of older versions: a
setting is a dotted key and a value, whatever the schema of today says. What a crash may leave (a torn last line) is no
fault; any other damage is one, is kept with its file and line, and hides neither the rest of the run nor other runs.
"""

from __future__ import annotations

import math
import re
import socket
import sys
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from statistics import median
from typing import Any

from llama_c4.checkpoint.paths import SUMS_FILE, is_hydra_output, state_files
from llama_c4.config.errors import CheckpointError
from llama_c4.config.fields import added_settings, leaves, setting_of
from llama_c4.metrics.formatting import printable
from llama_c4.metrics.readers import read_json, read_lines, read_settings
from llama_c4.metrics.records import Record
from llama_c4.published.linked_folder import as_run_folder, is_published
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked

SEED = "runtime.seed"
DATA_SEED = "runtime.data_seed"
LIVE_STATES = ("starting", "training", "evaluating")
_MEASURED_ON = (
    *("evaluation.subset_blocks", "evaluation.subset_seed", "evaluation.context_length"),
    *("evaluation.sampled_train_tokens", "evaluation.sample_blocks"),
)
"""What is only observed decides no number but these: losses on other blocks are no comparison."""
_OLD_RUN = re.compile(r"\.old-\d+$")
_WORKER_LOSS = re.compile(r"worker_\d+_loss")


@dataclass(frozen=True, kw_only=True)
class RunSummary:
    """A run folder as it was at the moment of reading.

    Attributes:
        settings: Dotted key → value of config.yaml, in the file's order.
        status: status.json; empty when there is none.
        result: result.json; empty until the run has ended.
        lineage: Lines of lineage.jsonl, one a start of the run.
        records: Lines of metrics.jsonl; a number written as null with "<field>_nonfinite" is that nan or inf again.
        faults: Damage found, one message each with file and line.
        has_process: Whether a process holds the folder; None where that cannot be seen from this machine.
        seen_at: Last sign of life, seconds since the epoch.
        evaluations: Lines of evaluations.jsonl, one for each `llama-c4 evaluate`.
        has_state: Whether there is a state to evaluate or to continue from.
        published: The folder of a run in the published layout, for which `path` has links to its files.
    """

    path: Path
    settings: Mapping[str, Any]
    status: Record
    result: Record
    environment: Record
    lineage: tuple[Record, ...]
    records: tuple[Record, ...]
    faults: tuple[str, ...]
    has_process: bool | None
    seen_at: float
    evaluations: tuple[Record, ...] = ()
    has_state: bool = True
    published: Path | None = None

    @property
    def name(self) -> str:
        return self.path.name if self.published is None else str(self.published)

    @property
    def place(self) -> Path:
        """The folder as a user knows it."""
        return self.published or self.path

    @cached_property
    def recipe(self) -> str:
        """The settings that decide the numbers, but for the seeds: runs that differ in these alone have the same."""
        before = added_settings()  # an older run lacks them
        is_exact = self.settings.get("trainer.name") == "full_batch"  # there the micro-batches decide the last bits
        kept = ((key, value) for key, value in self.settings.items() if before.get(key, ...) != value)
        return repr(sorted(one for one in kept if _decides(one[0], is_exact)))

    @property
    def state(self) -> str:
        """The state to show: what status.json says, corrected where the process is gone or a number is not finite."""
        said = str(self.status.get("state", "no status"))
        if self.is_diverged:
            return "diverged"
        if lost := len(self.diverged_workers):
            said = f"{said} ({lost} of {self.settings.get('topology.num_workers', '?')} workers diverged)"
        if said.split()[0] not in LIVE_STATES or self.has_process:
            keeps_none = self.settings.get("training.checkpoint_policy") == "none" or self.published is not None
            return said if said != "finished" or self.has_state or keeps_none else "finished (no state)"
        return "interrupted (no process)" if self.has_process is False else f"{said}?"

    @property
    def rank(self) -> tuple[bool, int, float]:
        """Sorts runs by final loss, then those without one by their latest subset loss, then the others; diverged ones
        last."""
        losses = (self.final_loss, self.subset_loss)
        place, loss = next(((i, x) for i, x in enumerate(losses) if x is not None and math.isfinite(x)), (2, 0.0))
        return self.is_diverged, place, loss

    @cached_property
    def is_diverged(self) -> bool:
        """Whether the run says so, or any of its losses or gradient norms is not a finite number."""
        said = "diverged" in (self.status.get("state"), self.result.get("status"))
        return said or any(not math.isfinite(value) for value in self._watched_numbers())

    @cached_property
    def diverged_workers(self) -> list[int]:
        """Independent packed workers that diverged while the others went on."""
        told = [record.get("worker") for record in self.of_kind("diverged")]
        told += self.result.get("diverged_workers") or []
        return sorted({worker for worker in told if isinstance(worker, int)})

    @property
    def worker_losses(self) -> list[float]:
        """Losses of the packed workers that have one, of the latest record that tells them."""
        latest = next((r for r in reversed(self.records) if any(map(_WORKER_LOSS.fullmatch, r))), {})
        return [value for key, value in latest.items() if _WORKER_LOSS.fullmatch(key) and _is_finite(value)]

    @property
    def final_loss(self) -> float | None:
        """Loss over the whole validation split after the last update, nats per target."""
        loss = self.result.get("loss")
        return loss if loss is not None else self._last("final_validation", "loss")

    @property
    def evaluated(self) -> Record | None:
        """What `llama-c4 evaluate` said last of the furthest state on the whole validation split, where the run itself
        has no final loss; never that of a single packed worker."""
        if self.final_loss is not None:
            return None
        found = [r for r in self.evaluations if r.get("scope") == "full" and "worker" not in r and "loss" in r]
        return max(reversed(found), key=lambda record: record.get("update") or 0, default=None)

    @property
    def headline(self) -> Record:
        """The measurement that stands for the run: the final one, else the latest subset validation."""
        measured = self.of_kind("final_validation") or self.of_kind("validation") or [{}]
        return self.result if self.result.get("loss") is not None else measured[-1]

    @property
    def num_parameters(self) -> int | None:
        """Unique parameters, the embedding counted once."""
        return _first_of(self.result.get("num_parameters"), self.environment.get("parameters"))

    @property
    def subset_loss(self) -> float | None:
        """Loss of the latest subset validation, nats per target."""
        return self._last("validation", "loss")

    @property
    def best_subset_loss(self) -> float | None:
        """Smallest finite loss of the subset validations."""
        losses = [r["loss"] for r in self.of_kind("validation") if _is_finite(r.get("loss"))]
        return min(losses, default=None)

    @property
    def training_sample_loss(self) -> float | None:
        """Latest loss of the fixed sample of the training set, nats per target."""
        return self._last("training_sample", "loss")

    @property
    def lr(self) -> float | list[float] | None:
        """Peak learning rate; a list where packed workers have one each."""
        return self.settings.get("optim.lr", self.status.get("lr"))

    @property
    def seed(self) -> int | list[int] | None:
        return self.settings.get(SEED)

    @property
    def draw(self) -> Hashable:
        """What of the run was drawn by lot: its seeds, that of the data order apart where it has one."""
        seed = tuple(self.seed) if isinstance(self.seed, list) else self.seed
        order = self.settings.get(DATA_SEED)
        return seed if order in (None, seed) else (seed, order)

    @property
    def update(self) -> int | None:
        return _first_of(self.status.get("update"), self._last("train", "update"))

    @property
    def targets(self) -> int | None:
        """Prediction targets consumed."""
        return _first_of(self.status.get("targets"), self._last("train", "targets"))

    @property
    def total_targets(self) -> int | None:
        """Prediction targets of the whole budget."""
        return _first_of(self.status.get("total_targets"), self.result.get("total_targets"))

    @property
    def rate(self) -> float | None:
        """Targets per second of training alone: the median over the windows, so that a warm-up weighs nothing."""
        rates = [r["targets_per_second"] for r in self.of_kind("train") if _is_finite(r.get("targets_per_second"))]
        return median(rates) if rates else None

    @property
    def peak_memory_bytes(self) -> int | None:
        peaks = [r["peak_memory_bytes"] for r in self.of_kind("train") if _is_finite(r.get("peak_memory_bytes"))]
        return max(peaks, default=None)

    def seconds(self, field: str) -> float | None:
        """`training_seconds` or `elapsed_seconds`, of the result or of the latest window."""
        return _first_of(self.result.get(field), self._last("train", field))

    def of_kind(self, kind: str) -> list[Record]:
        return self._by_kind.get(kind, [])

    @cached_property
    def _by_kind(self) -> dict[object, list[Record]]:
        found: dict[object, list[Record]] = {}
        for record in self.records:
            found.setdefault(record.get("kind"), []).append(record)
        return found

    def _last(self, kind: str, field: str) -> Any:
        return next((r[field] for r in reversed(self.of_kind(kind)) if r.get(field) is not None), None)

    def _watched_numbers(self) -> Iterator[float]:
        for record in (*self.records, self.result):
            fields = (record.get("loss"), record.get("grad_norm"))
            yield from (value for value in fields if isinstance(value, (int, float)))


@cache
def _decides(key: str, is_exact: bool) -> bool:
    """Whether a setting tells recipes apart; one that this version does not know may do so."""
    if key in (SEED, DATA_SEED) or key.startswith(("run.", "logging.")):
        return False
    known = leaves().get(setting_of(key))
    is_of_recipe = known is None or known[0].kind == "recipe" or key in _MEASURED_ON
    return is_of_recipe or (is_exact and key == "training.micro_batch_size")


def read_run(run_dir: Path) -> RunSummary:
    """Read a run folder, finished or not, or a run in the published layout.

    Raises:
        CheckpointError: There is no config.yaml in it, so it is no run folder.
    """
    if is_published(run_dir):
        return replace(read_run(as_run_folder(run_dir)), published=run_dir)
    if not (run_dir / "config.yaml").is_file():
        raise CheckpointError(f"{run_dir} is not a run folder: it has no config.yaml; name one that a run has made")
    faults: list[str] = []
    status = read_json(run_dir / "status.json", faults)
    faults += status.get("read_errors", ())
    evaluations = read_lines(run_dir / "evaluations.jsonl", faults)
    return RunSummary(
        path=run_dir.resolve(),
        settings=read_settings(run_dir / "config.yaml", faults),
        status=status,
        result=read_json(run_dir / "result.json", faults),
        environment=read_json(run_dir / "environment.json", faults),
        lineage=read_lines(run_dir / "lineage.jsonl", faults),
        records=read_lines(run_dir / "metrics.jsonl", faults),
        faults=tuple(faults),
        has_process=_has_process(run_dir, status),
        seen_at=_last_sign(run_dir),
        evaluations=evaluations,
        has_state=bool(state_files(run_dir)),
    )


def scan(folder: Path) -> list[RunSummary]:
    """Every run folder at or below a folder, by path; of the folder of a sweep's jobs, the runs of the sweep.

    What lies inside a run folder, token caches and hidden folders are not looked into; runs set aside by a restart
    (NAME.old-N) are left out.

    Raises:
        CheckpointError: There is no such folder.
    """
    if not folder.is_dir():
        raise CheckpointError(f"{folder} is not a folder; name the folder that holds run folders (run.output_dir)")
    runs = [read_run(place) for place in _runs_of_jobs(folder) or run_folders(folder)]
    _warn_about_foreign_runs(runs)
    return runs


def _warn_about_foreign_runs(runs: Sequence[RunSummary]) -> None:
    """Print what was skipped in other programs' runs, and each distinct set of assumed conventions once."""
    names_by_assumptions: dict[str, list[str]] = {}
    for run in runs:
        for error in run.status.get("read_errors", ()):
            print(printable(f"warning: skipped {error}"), file=sys.stderr)
        if assumptions := run.status.get("assumptions"):
            names_by_assumptions.setdefault(assumptions, []).append(run.name)
    for assumptions, (first, *others) in names_by_assumptions.items():
        names = f"{first} and {len(others)} more" if others else first
        print(printable(f"warning: {names}: unknown log format. Assumed: {assumptions}"), file=sys.stderr)


def _runs_of_jobs(folder: Path) -> list[Path]:
    """The runs of a sweep whose jobs have this folder: they lie elsewhere, and a plan names them."""
    plan = folder / "stages" / "sweep" / "plan.json"
    runs = [Path(entry["run"]) for entry in read_json(plan, []).get("runs", [])]
    return [run for run in runs if (run / "config.yaml").is_file()]


def run_folders(folder: Path) -> Iterator[Path]:
    """The folders that `scan` reads."""
    if is_hydra_output(folder):
        return
    if is_published(folder):
        yield folder
        return
    if (folder / "config.yaml").is_file():
        if not any((folder / name).exists() for name in ("state.pt", "model.safetensors")):  # else it is an export
            yield folder
        return
    for child in sorted(folder.iterdir()):
        is_other = _OLD_RUN.search(child.name) or child.name == "caches" or child.name[0] == "."
        is_copy = (child / SUMS_FILE).is_file()  # of a run that was exported as a data set
        if child.is_dir() and not child.is_symlink() and not is_other and not is_copy:
            yield from run_folders(child)


def _first_of(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def _is_finite(value: object) -> bool:
    return isinstance(value, (int, float)) and math.isfinite(value)


def _has_process(run_dir: Path, status: Record) -> bool | None:
    locked = is_locked(run_dir / LOCK_FILE)
    if locked is not False:
        return locked
    # A lock held on another machine may not be visible through a network file system.
    is_ours = status.get("host") in (None, socket.gethostname())
    return False if is_ours else None


def _last_sign(run_dir: Path) -> float:
    places = (run_dir / name for name in ("config.yaml", "status.json", "metrics.jsonl", "result.json"))
    return max(place.stat().st_mtime for place in places if place.exists())
