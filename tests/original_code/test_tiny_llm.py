"""`prepare` and `train` give the numbers that tiny-llm's own trainer logged. README.md describes their origin."""

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.commands.main import main
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.atomic_io import read_json
from tests.command_line import quiet_environment
from tests.end_to_end.runs import StopAt, records
from tests.end_to_end.training.two_ranks import assert_success
from tests.tiny_llm_reference import REFERENCE, generate_tokens, generate_weights, prepare_inputs
from tests.warm_start import WarmStart

CASES = REFERENCE["cases"]
PUBLISHED = "sync_published"
FAST_CASES = (PUBLISHED, "awc_one_peer_exponential")
RELEASE_CASES = ("atc_complete", "awc_one_peer_ring", "atc_one_peer_exponential", "adaptive_atc")
"""Other cases cover their graphs and update schemes, in other combinations."""

TOLERANCE = 1e-5
"""The limit for losses and gradient norms: ten times their rounding error, to allow for other processors."""
SCHEDULE_TOLERANCE = 1e-7
"""The relative limit for learning rates and mixing strengths, which are stored with eight digits."""


@pytest.fixture(scope="module")
def common_overrides(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    return prepare_inputs(tmp_path_factory.mktemp("tiny_llm"))


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    return tmp_path / "run"


@pytest.fixture
def overrides(common_overrides: list[str], run_dir: Path) -> list[str]:
    """The overrides that all cases share, for a run in `run_dir`."""
    short_batches = "training.epoch_boundary=exact"  # by default, only the published sizes have them
    return [*common_overrides, short_batches, f"run.output_dir={run_dir.parent}", f"run.name={run_dir.name}"]


@pytest.fixture
def published(overrides: list[str]) -> list[str]:
    """The overrides of the published synchronous recipe."""
    return [*overrides, *CASES[PUBLISHED]["overrides"].split()]


def select_tier(case: str) -> list[pytest.MarkDecorator]:
    if case in FAST_CASES:
        return []
    if case in RELEASE_CASES:
        return [pytest.mark.release]
    return [pytest.mark.slow]


def read_logged_values(run_dir: Path) -> dict[str, Any]:
    """Read a run's metrics under the keys of the reference."""
    rows = records(run_dir)
    updates = [row for row in rows if row["kind"] == "train"]

    values = {}
    for key in ("targets", "loss", "grad_norm", "lr", "mixing_gamma"):
        values[key] = [update[key] for update in updates if key in update]
    for kind in ("validation", "final_validation"):
        values[kind] = [row["loss"] for row in rows if row["kind"] == kind]

    last_update = updates[-1]
    worker_keys = sorted(key for key in last_update if key.startswith("worker_") and key.endswith("_loss"))
    values["last_worker_losses"] = [last_update[key] for key in worker_keys]
    return values


def list_mismatches(run_dir: Path, case: str) -> list[str]:
    """Return the keys of a case whose values differ from the run's, and print each key's largest difference."""
    logged = read_logged_values(run_dir)
    mismatches = []
    for key, reference_values in CASES[case].items():
        if key in ("source", "overrides"):
            continue
        expected = np.atleast_1d(reference_values)
        actual = np.array(logged[key])
        assert actual.shape == expected.shape, key

        if key == "targets":
            limit = 0
        elif key in ("lr", "mixing_gamma"):
            limit = SCHEDULE_TOLERANCE * expected
        else:
            limit = TOLERANCE
        differences = np.abs(actual - expected)
        print(f"largest difference of {key}: {differences.max():.1e}")
        if not np.all(differences <= limit):
            mismatches.append(key)
    return mismatches


def test_generated_inputs_have_the_digests_of_the_original_inputs() -> None:
    contents = {split: generate_tokens(split).tobytes() for split in ("train", "val")}
    contents["weights"] = b"".join(weight.tobytes() for weight in generate_weights().values())
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}
    assert digests == REFERENCE["sha256"]


@pytest.mark.slow
@pytest.mark.parametrize("case", [pytest.param(case, marks=select_tier(case)) for case in CASES])
def test_run_matches_tiny_llm(case: str, overrides: list[str], run_dir: Path) -> None:
    assert main(["train", *overrides, *CASES[case]["overrides"].split()]) == 0
    assert list_mismatches(run_dir, case) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "change"),
    [
        (PUBLISHED, "optim.weight_decay=0.101"),
        pytest.param(PUBLISHED, "optim.beta2=0.981", marks=pytest.mark.release),
        ("awc_one_peer_exponential", "topology.name=reciprocal_exponential"),
    ],
)
def test_slightly_different_recipe_does_not_match(case: str, change: str, overrides: list[str], run_dir: Path) -> None:
    assert main(["train", *overrides, *CASES[case]["overrides"].split(), change]) == 0
    mismatches = list_mismatches(run_dir, case)
    assert "loss" in mismatches
    assert "targets" not in mismatches and "lr" not in mismatches


@pytest.mark.slow
def test_stopped_and_resumed_run_matches_tiny_llm(published: list[str], run_dir: Path) -> None:
    assert run_training(compose_config(published), stop=StopAt(70)) == StopAt.exit_code
    num_updates = len(read_logged_values(run_dir)["loss"])
    assert 0 < num_updates < len(CASES[PUBLISHED]["loss"])
    metrics_file = run_dir / "metrics.jsonl"
    first_attempt = metrics_file.read_text()

    assert main(["train", *published]) == 0
    assert metrics_file.read_text().startswith(first_attempt)  # a restart would have other timings
    assert list_mismatches(run_dir, PUBLISHED) == []


@pytest.mark.slow
def test_two_ranks_match_tiny_llm(published: list[str], run_dir: Path, warm: WarmStart) -> None:
    assert_success(warm.start_ranks(["train.py", *published], 2, environment=quiet_environment()))
    assert read_json(run_dir / "environment.json")["processes"] == 2
    assert list_mismatches(run_dir, PUBLISHED) == []


@pytest.mark.slow
@pytest.mark.cuda
def test_gpu_matches_tiny_llm_in_float32(published: list[str], run_dir: Path) -> None:
    # Eager, because the emulated GPU only counts the launches of compiled kernels.
    on_gpu = ["runtime.device=cuda", "runtime.precision=float32", "runtime.compile=false"]
    assert main(["train", *published, *on_gpu]) == 0
    assert read_json(run_dir / "environment.json")["device"].startswith("cuda")
    assert list_mismatches(run_dir, PUBLISHED) == []
