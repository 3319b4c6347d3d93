"""Train parent runs and the runs that start from them, and compare the two."""

import hashlib
from pathlib import Path

from llama_c4.config.identity import run_folder
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.data.small_corpus import write_corpus
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import BUDGET

KEEP_EPOCHS = ["training.checkpoint_policy=interval", "run.name=parent"]
PARENT = Path("outputs/parent")
EPOCH_1 = f"{PARENT}/checkpoints/epoch-0001"
FULL_BATCH = [
    *("trainer=full_batch", "trainer.accumulator=int64", "data.fixed_tokens=128", "lr_schedule=cosine"),
    *("training.total_tokens=1280", "training.epoch_tokens=640"),
]
TINY_RUN = [*BUDGET, "training.total_tokens=560", "model.context_length=16", "runtime=cpu"]


def fit(*overrides: str, stop_at: int | None = None) -> Path:
    """Train a run to its end, or until `stop_at` polls, and return its folder."""
    config = compose_config(["runtime.threads=1", "logging.progress=off", *overrides])
    assert run_training(config, stop=StopAt(stop_at)) == (0 if stop_at is None else 75)
    return run_folder(config)


def assert_continues(branch: Path, whole: Path, update: int) -> None:
    """Assert that a branch has the final state of an uninterrupted run, and exactly its records after `update`."""
    assert_same(final_parts(branch), final_parts(whole))
    actual, expected = ([row for row in records(run) if row["kind"] != "dynamics_time"] for run in (branch, whole))
    assert actual == [row for row in expected if row["update"] > update]


def hash_files(folder: Path) -> dict[Path, tuple[str, int]]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {path: (hashlib.sha256(path.read_bytes()).hexdigest(), path.stat().st_mtime_ns) for path in files}


def corpus_overrides(name: str) -> list[str]:
    files = write_corpus(Path(name), documents=60).files
    return ["data=c4_files", f"data.files={files}", "data.shard_tokens=512", "data.prepare_processes=1"]
