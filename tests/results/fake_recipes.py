"""Fake run folders of recipes and their seeds, with only settings and final losses."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

SETTINGS = {"data.name": "sample", "optim.name": "adamw", "training.total_tokens": 65536, "model.context_length": 256}


def write_recipes(folder: Path, cells: Mapping[tuple[tuple[str, Any], ...], Mapping[int, float | None]]) -> None:
    """Write a run for every loss.

    Args:
        cells: A recipe's (key, value) pairs → seed → final loss; NaN if the run diverged, None if it is unfinished.
    """
    for index, (recipe, losses) in enumerate(cells.items()):
        for seed, loss in losses.items():
            run = folder / f"run-{index}-{seed}"
            run.mkdir(parents=True)
            tree: dict[str, dict[str, Any]] = {}
            for key, value in (SETTINGS | dict(recipe) | {"runtime.seed": seed}).items():
                group, _, name = key.partition(".")
                tree.setdefault(group, {})[name] = value
            (run / "config.yaml").write_text(yaml.safe_dump(tree))
            budget = tree["training"]["total_tokens"]
            state = "interrupted" if loss is None else "diverged" if loss != loss else "finished"
            (run / "status.json").write_text(json.dumps({"state": state, "targets": budget, "total_targets": budget}))
            if state == "finished":
                result = {"status": state, "loss": loss, "total_targets": budget, "elapsed_seconds": 60.0}
                (run / "result.json").write_text(json.dumps(result))
