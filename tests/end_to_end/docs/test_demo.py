"""What the README says of the demo: a unigram model of its text, and training that is soon below it, packed too."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from llama_c4.data.cache import TokenCache
from tests.end_to_end.conftest import ROOT, Command
from tests.end_to_end.packed.runs import rows


def unigram_loss(cache: TokenCache, vocab_size: int) -> float:
    """Cross-entropy, nats a token, of the validation split under the training split's frequencies, each plus one."""
    train, validation = (
        np.concatenate([np.fromfile(path, dtype="<u2") for path in sorted(cache.path.glob(f"{split}-*.bin"))])
        for split in ("train", "validation")
    )
    counts = np.bincount(train, minlength=vocab_size) + 1
    return float(-np.log(counts[validation] / counts.sum()).mean())


@pytest.mark.slow
def test_the_demos_model_is_soon_below_a_unigram_model_of_its_text(
    tmp_path: Path, demo_cache: Path, train: Command
) -> None:
    unigram = unigram_loss(TokenCache.open(demo_cache), 4096)
    assert f"against {unigram:.2f} for a unigram model" in (ROOT / "README.md").read_text().replace("\n", " ")
    budget = ["training.total_tokens=65536", "training.epoch_tokens=65536", "lr_schedule.warmup_steps=10"]  # a tenth
    budget += ["evaluation.full_at_end=false"]
    places = [f"data.cache_dir={demo_cache}", f"run.output_dir={tmp_path}"]
    done = train("experiment=demo", *budget, *places)
    assert done.returncode == 0, done.stderr
    best = json.loads((tmp_path / "demo" / "best.json").read_text())
    assert best["loss"] < unigram - 0.1


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["packed4_awc", "packed4_atc"])
def test_four_packed_workers_learn_the_text_and_their_mean_is_better_than_they_are(
    topology: str, tmp_path: Path, demo_cache: Path, train: Command
) -> None:
    budget = ["training.total_tokens=16384", "training.epoch_tokens=16384", "evaluation.per_worker=true"]
    budget += ["training.batch_tokens=2048", "training.micro_batch_size=2"]
    short = ["evaluation.full_at_end=false", "evaluation.subset_blocks=16", "logging.log_every=1"]
    places = [f"data.cache_dir={demo_cache}", f"run.output_dir={tmp_path}", "run.name=packed"]
    words = ["experiment=demo_packed", f"topology={topology}", *budget, *short, *places]
    done = train(*words)
    assert done.returncode == 0, done.stderr
    losses = [row["loss"] for row in rows(tmp_path / "packed", "train")]
    assert len(losses) == 8 and losses[0] == pytest.approx(8.5, abs=0.2)  # ln 4096 = 8.3 and more: it knows nothing
    (validation,) = rows(tmp_path / "packed", "validation")
    each = [validation[f"worker_{i:03d}_loss"] for i in range(4)]
    assert validation["loss"] < sum(each) / 4 < losses[0] - 0.5
