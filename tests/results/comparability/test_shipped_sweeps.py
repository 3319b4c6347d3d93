"""With planted losses, the report of a shipped sweep makes the comparison for which the sweep was designed."""

import csv
import io
import json

import pytest

from llama_c4.commands.main import main
from llama_c4.config.stored import to_yaml
from llama_c4.config.workers import num_workers
from llama_c4.model.accounting import num_parameters
from llama_c4.results.report.card import card_to_json
from llama_c4.run.compose import compose_config
from llama_c4.training_plan import build_plan

pytestmark = pytest.mark.slow


def plant_run(folder, config, loss):
    """Write a finished run with the parameters and tokens that its config would give."""
    parameters = num_parameters(config.model)
    workers = num_workers(config.topology) or 1
    plan = build_plan(
        config.training, num_parameters=parameters, context_length=config.model.context_length, num_workers=workers
    )
    progress = {"update": plan.num_updates, "targets": plan.total_targets, "total_targets": plan.total_targets}
    result = {"status": "finished", "loss": loss, "num_parameters": parameters, **progress}
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(to_yaml(config))
    (folder / "status.json").write_text(json.dumps({"state": "finished", **progress}))
    (folder / "result.json").write_text(json.dumps(result))


def plant_sweep(folder, shared, key, values):
    """Make each value 0.1 worse than the one before. Each has two rates, so that it could form a scale of its own."""
    for index, value in enumerate(values):
        for rate, cost in {0.002: 0.03, 0.004: 0.0}.items():
            config = compose_config([*shared.split(), f"{key}={value}", f"optim.lr={rate}"])
            plant_run(folder / f"run-{index}-{rate}", config, 3 + index / 10 + cost)


@pytest.mark.parametrize(
    ("shared", "key", "values"),
    [
        ("sweep=architectures", "model", ["speedrun_tiny", "tiny"]),
        ("experiment=demo_packed", "topology", ["sync", "packed4_awc"]),
        ("sweep=full_batch runtime.seed=42", "control", ["none", "compute_matched", "step_matched", "fresh"]),
        (
            "sweep=full_batch_budget runtime.seed=42 control=fresh training.total_updates=25",
            "training.batch_tokens",
            [2048, 512],
        ),
    ],
    ids=["architectures", "compare", "full_batch", "full_batch_budget"],
)
def test_designed_comparison_keeps_its_rows(shared, key, values, tmp_path, capsys):
    plant_sweep(tmp_path, shared, key, values)
    assert main(["report", str(tmp_path), "--format", "csv"]) == 0
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    gaps = sorted(float(row["difference"]) for row in rows)
    assert gaps == pytest.approx([0.03, 0.1, 0.2, 0.3][: len(values)])


def test_sweep_of_budgets_names_the_best_recipe_of_each(tmp_path):
    shared = "sweep=cosine_zero_sync_20m runtime.seed=42 optim.beta2=0.99"
    plant_sweep(tmp_path, shared, "training.tokens_per_parameter", [40, 20])
    winners = [scale["recipes"][0] for scale in card_to_json(tmp_path)["scales"]]
    assert [(winner["recipe"], winner["loss"]) for winner in winners] == [("lr=0.004", 3.0), ("lr=0.004", 3.1)]
