"""WSD runs of three budgets that can share a trunk."""

import json
from pathlib import Path
from typing import Any

from tests.micro_run import micro_overrides

# Epochs of 32 sequences in updates of 8. The trunks end after updates 5 and 8, inside an epoch and a logging window.
WSD = ["lr_schedule=wsd", "lr_schedule.decay_fraction=0.3", "training.epoch_tokens=512", "logging.progress=off"]
SHORT, MIDDLE, LONG = 1024, 1536, 2048
ANY_SOURCE = "run.code_change=accept"


def overrides(cache: Path, runs: Path, budget: object, *extra: str) -> list[str]:
    name = "run.name='h${training.total_tokens}'"
    given = [*micro_overrides(cache, runs), *WSD, name, f"training.total_tokens={budget}", *extra]
    return list({override.partition("=")[0]: override for override in given}.values())


def read_attempts(run: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run / "lineage.jsonl").read_text().splitlines()]


def read_start(run: Path) -> tuple[str | None, int]:
    first = read_attempts(run)[0]
    return first.get("trunk"), first["update"]
