"""Read the runs, results and figures of a study, and kill the commands that write them."""

import json
import os
from contextlib import suppress
from pathlib import Path

import pytest

from llama_c4.figure import plot_folders
from llama_c4.results.report.plotting.request import PlotRequest
from llama_c4.results.runs.run_summary import find_run_folders


def list_runs(folder="study"):
    """List the folders of the runs that readers count."""
    return sorted(str(path.relative_to(folder)) for path in find_run_folders(Path(folder)))


def read_rows(folder="study"):
    return json.loads(Path(folder, "comparison.json").read_text())["results"]


def write_curves():
    """Give every run two validations, and a training time of one second per token."""
    for file in Path("study").rglob("result.json"):
        result = json.loads(file.read_text())
        tokens, loss = result["total_targets"], result["loss"]
        records = [
            {"kind": "validation", "targets": tokens // 2, "loss": loss + 0.5},
            {"kind": "train", "targets": tokens, "loss": loss, "training_seconds": tokens},
            {"kind": "validation", "targets": tokens, "loss": loss},
        ]
        file.with_name("metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def chart_of(**options):
    return plot_folders([Path("study")], PlotRequest(**options), None)


def list_losses(folder):
    return [(row["stage"], row["settings"], row["loss"], row["tuning_error"]) for row in read_rows(folder)]


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file() and path.name != ".lock"}


class Killed(BaseException):
    """Ends a command without running any of its error handlers."""


def run_until_killed(command, num_writes):
    """Kill a command just before it commits one more file or folder."""
    remaining = iter(range(num_writes))

    def guard(rename):
        def guarded(*args, **kwargs):
            if next(remaining, None) is None:
                raise Killed
            return rename(*args, **kwargs)

        return guarded

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(os, "replace", guard(os.replace))
        patch.setattr(os, "rename", guard(os.rename))
        command()
