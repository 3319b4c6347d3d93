"""Export a folder of runs as a dataset of tables: `llama-c4 export FOLDER --as dataset`.

    runs.jsonl            one row per run: state, results and the settings that differ between runs
    recipes.jsonl         one row per configuration (all seeds together): mean loss, confidence interval and runs
    records.jsonl         the logged metrics of all runs, with `run` as in runs.jsonl
    configs/RUN.yaml      each run's full config
    README.md, SHA256SUMS

Weights are not included. `llama-c4 export RUN --as dataset` exports one run with its checkpoints.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import escape_markdown
from llama_c4.run.published.export_run import create_dataset_export
from llama_c4.storage.metrics.records import to_line
from llama_c4.studies.published.dataset_card import format_card_header
from llama_c4.studies.recipes import build_recipe_rows
from llama_c4.studies.results.labels import find_differing_keys
from llama_c4.studies.results.run_summary import RunSummary, scan

README_TEMPLATE = """{header}
{count} training runs of llama_c4.

| file | content |
| --- | --- |
| `runs.jsonl` | one row per run: state, results (losses in nats per token) and the settings that differ |
| `recipes.jsonl` | one row per config: mean `loss` over seeds, 95% CI half-width (`reach`) and `may_be_best` |
| `records.jsonl` | the records of all runs; `run` refers to `runs.jsonl` |
| `configs/RUN.yaml` | each run's full config, to reproduce it |

```python
import pandas as pd

runs = pd.read_json("runs.jsonl", lines=True)
records = pd.read_json("records.jsonl", lines=True).merge(runs, on="run", suffixes=("", "_of_run"))
```

The runs differ in: {keys}.

`sha256sum -c SHA256SUMS` checks every file. No licence is stated here; add yours.
"""


def export_study_dataset(folder: Path, to: Path) -> int:
    """Export the tables of all runs in or below a folder. Unfinished runs are exported up to their current progress.

    Args:
        to: The folder to create.
    Raises:
        CheckpointError: There are no runs, a run is corrupt, or `to` already exists.
        TrainingError: The export cannot be written.
    """
    runs = scan(folder)
    if not runs:
        raise CheckpointError(f"{folder} contains no run folder; `llama-c4 runs` lists the runs")
    if errors := [error for run in runs for error in run.faults]:  # faults: error messages for corrupt files
        raise CheckpointError("\n".join([*errors, "Corrupt runs cannot be exported. Repair them or move them away."]))
    differing_keys = find_differing_keys([run.settings for run in runs])
    with create_dataset_export(to, source=folder) as temp_folder:
        (temp_folder / "recipes.jsonl").write_bytes(b"".join(map(to_line, _build_recipe_rows(runs, folder))))
        with (
            (temp_folder / "runs.jsonl").open("wb") as runs_file,
            (temp_folder / "records.jsonl").open("wb") as records_file,
        ):
            for run in runs:
                name = _get_run_name(run.place, folder)  # place: the run's path as shown to the user
                runs_file.write(to_line(_build_run_row(name, run, differing_keys)))
                records_file.writelines(to_line({"run": name, **record}) for record in run.metrics.read())
                config_path = temp_folder / "configs" / f"{name}.yaml"
                config_path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(run.path / "config.yaml", config_path)
        title = folder.resolve().name
        listed_keys = ", ".join(map(escape_markdown, differing_keys)) or "only their seeds and names"
        card = README_TEMPLATE.format(header=format_card_header(title), count=f"{len(runs):,}", keys=listed_keys)
        (temp_folder / "README.md").write_text(card, encoding="utf-8")
    return 0


def _get_run_name(run: Path, folder: Path) -> str:
    return run.resolve().relative_to(folder.resolve()).as_posix()


def _build_recipe_rows(runs: Sequence[RunSummary], folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of `llama_c4.recipes`, with run paths replaced by the names used in the other tables."""
    for row in build_recipe_rows(runs):
        yield row | {"runs": [_get_run_name(Path(run), folder) for run in row["runs"]]}


def _build_run_row(name: str, run: RunSummary, keys: list[str]) -> dict[str, Any]:
    return {
        "run": name,
        "state": run.state,
        "final_loss": run.final_loss,
        "subset_loss": run.subset_loss,
        "best_subset_loss": run.best_subset_loss,
        "update": run.update,
        "targets": run.targets,
        "total_targets": run.total_targets,
        "num_parameters": run.num_parameters,
        "targets_per_second": run.rate,
        "training_seconds": run.seconds("training_seconds"),
        "elapsed_seconds": run.seconds("elapsed_seconds"),
        "peak_memory_bytes": run.peak_memory_bytes,
        **{key: run.result[key] for key in ("bytes_sent", "wait_seconds") if key in run.result},
        **{key: run.settings.get(key) for key in keys},
    }
