"""The table of full batch, small batches and fresh data."""

from pathlib import Path

from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import Metrics, RunSummary
from llama_c4.tools.physics.generalization import format_row, read_loss_pairs


def run(
    seed: int, *, fixed: int | None, batch: int, sampled: float | None, validation: tuple[float, ...]
) -> RunSummary:
    """Build the summary of a two-epoch run."""
    records = [{"kind": "validation", "update": at, "loss": loss} for at, loss in enumerate(validation, start=1)]
    records += [] if sampled is None else [{"kind": "training_sample", "update": 2, "loss": sampled}]
    settings = {
        "runtime.seed": seed,
        "data.fixed_tokens": fixed,
        "training.batch_tokens": batch,
        "run.name": f"run-{seed}",
    }
    return RunSummary(
        path=Path(f"run-{seed}"),
        settings=settings,
        status={"update": 2, "targets": 2 * batch},
        result={},
        environment={},
        lineage=(),
        metrics=Metrics.from_records(records),
        errors=(),
        has_process=False,
        modified_at=0.0,
    )


FULL = [run(seed, fixed=64, batch=64, sampled=1.0 + seed, validation=(3.0, 4.0 + seed)) for seed in (0, 1, 2)]
SMALL = run(0, fixed=64, batch=8, sampled=1.5, validation=(3.5, 3.0))
FRESH = run(0, fixed=None, batch=64, sampled=2.0, validation=(2.5, 2.0))


def test_seeds_of_a_recipe_are_one_row_with_mean_and_standard_deviation() -> None:
    full, small, fresh = group_by_recipe([FULL[0], SMALL, FULL[1], FRESH, FULL[2]])
    assert format_row(full) == (
        "full batch on 64 fixed tokens",
        "64",
        "2",
        "128",
        "3",
        "2.0000 ± 1.0000",
        "5.0000 ± 1.0000",
        "3.0000 ± 0.0000",
    )
    assert format_row(small)[0].startswith("small batches") and "64" in format_row(small)[0]
    assert format_row(fresh) == ("fresh data", "64", "2", "128", "1", "2.0000", "2.0000", "2.0000")


def test_missing_seed_value_gives_no_mean() -> None:
    (recipe,) = group_by_recipe([FULL[0], run(1, fixed=64, batch=64, sampled=None, validation=(3.0,))])
    assert format_row(recipe)[5] == "–"


def test_losses_are_paired_by_update() -> None:
    assert read_loss_pairs(FULL[0]) == [(1.0, 4.0)]
