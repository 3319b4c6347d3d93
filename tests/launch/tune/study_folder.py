"""Read the runs, results and figures of a study's folder."""

import json
from pathlib import Path

from llama_c4.launch.figure import plot_folders
from llama_c4.studies.report.plotting.request import PlotRequest
from llama_c4.studies.results.run_summary import find_run_folders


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
