"""A ten-update full-batch run of a tiny speedrun model."""

from pathlib import Path

import numpy as np
import pytest

from llama_c4.commands.main import main
from llama_c4.data.token_files import write_token_file

BEGIN, LENGTH, ROWS, KILLS = 63, 64, 12, 20
SHAPE = [
    *("experiment=speedrun_full_batch", "model=speedrun_tiny", "model.vocab_size=64", f"model.document_begin={BEGIN}"),
    *(f"model.context_length={LENGTH}", "model.hidden_size=48", "model.intermediate_size=40", "model.gate_size=8"),
    *("model.segment_cap=24", "model.short_window.positions=8", "model.long_window.positions=16"),
]
SET = [
    *(
        f"data.document_begin={BEGIN}",
        "data.longest_document=30",
        "data.validation_tokens=512",
        "data.shard_tokens=650",
    ),
    *("data.shuffle_group_size=1", f"data.fixed_tokens={ROWS * LENGTH}", "evaluation.context_length=128"),
    *("evaluation.sample_blocks=4", "training.micro_batch_size=5"),
]
SHORT = [
    *("training.total_updates=10", "training.epoch_updates=5", "training.checkpoint_every_epochs=1"),
    *("dynamics.probe_sequences=2", "dynamics.sharpness=null", "dynamics.curvature=5", "dynamics.token_losses=5"),
    *("training.rescue.every_minutes=0", "runtime.device=cpu", "runtime.threads=1", "logging.progress=off"),
]


@pytest.fixture(scope="module")
def overrides(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Overrides of a run in `runs/killed`, on token files with documents of 2 to 40 tokens."""
    folder = tmp_path_factory.mktemp("speedrun")
    (folder / "files").mkdir()
    random = np.random.default_rng(7)
    for name in ("train_000001", "train_000002", "val_000000"):
        documents = [[BEGIN, *random.integers(0, BEGIN, size=random.integers(1, 40))] for _ in range(60)]
        write_token_file(folder / "files" / f"fineweb_{name}.bin", np.concatenate(documents))
    places = [f"data.files={folder}/files", f"data.cache_dir={folder}/cache", f"run.output_dir={folder}/runs"]
    overrides = [*SHAPE, *SET, *SHORT, *places, "run.name=killed"]
    assert main(["prepare", *overrides]) == 0
    return overrides


def find_output_dir(overrides: list[str]) -> Path:
    return next(Path(override.partition("=")[2]) for override in overrides if override.startswith("run.output_dir="))
