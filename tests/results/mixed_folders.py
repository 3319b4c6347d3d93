"""Folders and tables with planted losses at several model sizes and token budgets."""

import json
import math
from functools import cache
from pathlib import Path

from llama_c4.config.stored import to_yaml
from llama_c4.run.compose import compose_config
from tests import fake_runs

PARAMETERS = {"20m": 20_403_520, "50m": 48_507_392, "90m": 90_000_000}
DEBUG_LOSS = 7.2


@cache
def _compose(overrides: str) -> str:
    return to_yaml(compose_config([*overrides.split(), "optim.lr=0.123456", "runtime.seed=987654"]))


def plant(folder: Path, overrides: str, losses: dict[float, float], *, parameters=0, seeds=(1,)) -> list[Path]:
    """Write short runs with a final loss for each learning rate. The overrides are composed only once."""
    parameters = parameters or next((count for name, count in PARAMETERS.items() if name in overrides), 1_344_000)
    folder.mkdir(parents=True, exist_ok=True)
    runs = []
    for lr, mean in losses.items():
        for seed in seeds:
            index = len(list(folder.iterdir()))
            run = folder / f"r{index}"
            run.mkdir()
            loss = mean + 0.001 * math.sin(7 * index) if len(seeds) > 1 else mean
            records = []
            for update in (40, 80, 120):
                records.append(fake_runs.train_record(update, loss + (120 - update) / 100, lr=lr))
                records.append(fake_runs.validation_record(update, loss + (120 - update) / 100, scope="subset"))
            records.append(fake_runs.validation_record(120, loss, scope="full"))
            result = fake_runs.result(records[-1], run.name) | {"num_parameters": parameters}
            config = _compose(overrides).replace("0.123456", str(lr)).replace("987654", str(seed))
            (run / "config.yaml").write_text(config)
            (run / "metrics.jsonl").write_text("".join(fake_runs.to_strict_json(row) + "\n" for row in records))
            (run / "result.json").write_text(fake_runs.to_strict_json(result))
            (run / "status.json").write_text(json.dumps({"state": "finished"}))
            (run / "final.pt").touch()
            runs.append(run)
    return runs


def plant_month(folder: Path) -> Path:
    """Write two tuned optimizers at 20M, a small grid at 50M, one recipe at 90M, and two debugging runs."""
    plant(folder, "model=20m optim=adamw", {0.002: 3.57, 0.004: 3.55, 0.008: 3.58}, seeds=(1, 2))
    plant(folder, "model=20m optim=muon", {0.008: 3.53, 0.016: 3.51, 0.032: 3.54}, seeds=(1, 2))
    plant(folder, "model=50m optim=adamw", {0.002: 3.28, 0.004: 3.25})
    plant(folder, "model=90m optim=adamw", {0.003: 3.1})
    plant(folder, "model=20m optim=adamw training.total_updates=400", {0.004: DEBUG_LOSS, 0.008: DEBUG_LOSS + 0.1})
    return folder


def write_table(folder: Path, header: str, rows) -> Path:
    path = folder / "losses.csv"
    path.write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]))
    return path
