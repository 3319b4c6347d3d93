"""Check the README's claims that the demo and the toy campaign learn, and that packed workers learn the demo corpus."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

from llama_c4.commands.main import main
from llama_c4.data.cache import TokenCache
from llama_c4.results.runs.run_summary import scan
from scripts.rehearse_cluster import read_command
from tests.checkout import ROOT
from tests.command_line import Command
from tests.end_to_end.packed.runs import rows


def unigram_loss(cache: TokenCache, vocab_size: int) -> float:
    """Compute the validation loss, in nats per token, of a unigram model with add-one smoothing."""
    train, validation = (
        np.concatenate([np.fromfile(path, dtype="<u2") for path in sorted(cache.path.glob(f"{split}-*.bin"))])
        for split in ("train", "validation")
    )
    counts = np.bincount(train, minlength=vocab_size) + 1
    return float(-np.log(counts[validation] / counts.sum()).mean())


@pytest.mark.release
def test_demo_beats_a_unigram_model_after_a_tenth_of_its_budget(
    tmp_path: Path, demo_cache: Path, train: Command
) -> None:
    unigram = unigram_loss(TokenCache.open(demo_cache), 4096)
    assert f"against {unigram:.2f} for a unigram model" in (ROOT / "README.md").read_text().replace("\n", " ")
    budget = ["training.total_tokens=65536", "training.epoch_tokens=65536", "lr_schedule.warmup_steps=10"]
    budget += ["evaluation.full_at_end=false"]
    paths = [f"data.cache_dir={demo_cache}", f"run.output_dir={tmp_path}"]
    process = train("experiment=demo", *budget, *paths)
    assert process.returncode == 0, process.stderr
    best = json.loads((tmp_path / "demo" / "best.json").read_text())
    assert best["loss"] < unigram - 0.1


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_toy_campaign_brackets_its_rate_and_improves_with_size(tmp_path, monkeypatch, warm_jobs):
    monkeypatch.chdir(tmp_path)
    assert main(read_command("README.md", "data=sample")) == 0
    assert main(read_command("README.md", "campaign_toy")) == 0

    stages = [scan(Path("outputs/campaigns/toy/runs", name)) for name in ("12k", "19k", "27k")]
    assert list(map(len, stages)) == [6, 4, 2]
    winners = [min(runs, key=lambda run: run.final_loss) for runs in stages]
    rates = [run.settings["optim.lr"] for run in stages[0]]
    assert all(min(rates) < run.settings["optim.lr"] < max(rates) for run in winners)

    small, middle, large = (run.final_loss for run in winners)
    unigram = unigram_loss(TokenCache.open("outputs/caches/sample-512"), 512)
    assert unigram - 1 > small > middle + 0.1 > large + 0.2
    shown = re.findall(r"^1 +(\d\.\d+)", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert list(map(float, shown)) == pytest.approx([small, large], abs=0.05)  # other processors round differently


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("topology", ["packed4_awc", "packed4_atc"])
def test_mean_of_packed_workers_beats_the_average_worker(
    topology: str, tmp_path: Path, demo_cache: Path, train: Command
) -> None:
    budget = ["training.total_tokens=16384", "training.epoch_tokens=16384", "evaluation.per_worker=true"]
    budget += ["training.batch_tokens=2048", "training.micro_batch_size=2"]
    short = ["evaluation.full_at_end=false", "evaluation.subset_blocks=16", "logging.log_every=1"]
    paths = [f"data.cache_dir={demo_cache}", f"run.output_dir={tmp_path}", "run.name=packed"]
    overrides = ["experiment=demo_packed", f"topology={topology}", *budget, *short, *paths]
    process = train(*overrides)
    assert process.returncode == 0, process.stderr
    losses = [row["loss"] for row in rows(tmp_path / "packed", "train")]
    assert len(losses) == 8 and losses[0] == pytest.approx(8.5, abs=0.2)  # slightly above ln 4096 = 8.3
    (validation,) = rows(tmp_path / "packed", "validation")
    worker_losses = [validation[f"worker_{i:03d}_loss"] for i in range(4)]
    assert validation["loss"] < sum(worker_losses) / 4 < losses[0] - 0.5
