"""Where a campaign keeps what: the files of its folder, beside those of `llama_c4.launch.stages`.

campaign.yaml                      the definition as it was checked; its presence says that the rest is there
cluster.json                       where the campaign runs
stages/NAME/candidates.json        every run that the stage can have
stages/NAME/configs/007.yaml       their resolved configurations, frozen at the submission
stages/NAME/plan.json              the candidates that run: slot k runs entry k
stages/NAME/look-5.json            of a race: who was out when each recipe had five seeds
stages/NAME@5/plan.json            of a race: the runs since the look before that one
stages/NAME/selection.json         what came out of the stage and which recipes go on, once that is decided
runs/NAME/                         the run folders of the stage
presets/, comparison.json          written by `llama-c4 collect` and `llama-c4 report`
"""

from __future__ import annotations

from pathlib import Path

DEFINITION = "campaign.yaml"
CLUSTER = "cluster.json"
COMPARISON = "comparison.json"
PRESETS = "presets"


def stage_folder(folder: Path, stage: str) -> Path:
    return folder / "stages" / stage


def candidates_file(folder: Path, stage: str) -> Path:
    return stage_folder(folder, stage) / "candidates.json"


def plan_file(folder: Path, stage: str) -> Path:
    return stage_folder(folder, stage) / "plan.json"


def selection_file(folder: Path, stage: str) -> Path:
    return stage_folder(folder, stage) / "selection.json"


def look_file(folder: Path, stage: str, seeds: int) -> Path:
    return stage_folder(folder, stage) / f"look-{seeds}.json"


def runs_folder(folder: Path, stage: str) -> Path:
    return folder / "runs" / stage
