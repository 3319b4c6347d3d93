"""A folder of runs as one data set of tables: `llama-c4 export FOLDER --as dataset`.

    runs.jsonl            a row for each run: state, results, and every setting in which the runs differ
    recipes.jsonl         a row for each recipe: its mean loss over seeds, how sure it is, and its runs
    records.jsonl         all records of all runs, with `run` as in runs.jsonl
    configs/RUN.yaml      every setting, to run it again
    README.md, SHA256SUMS

Weights are not in it: `llama-c4 export RUN --as dataset` publishes a run with its states.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import escape_markdown
from llama_c4.metrics.records import to_line
from llama_c4.published.dataset_card import card_header
from llama_c4.results.labels import differing
from llama_c4.results.run_summary import RunSummary, scan
from llama_c4.run.published.export_run import new_publication
from llama_c4.studies.recipes import recipe_rows

README = """{header}
{count} training runs of llama_c4.

| file | holds |
| --- | --- |
| `runs.jsonl` | a row for each run: state, results (losses in nats per target), settings in which the runs differ |
| `recipes.jsonl` | a row for each recipe: mean `loss` over its seeds, ± `reach` (95%), and if it `may_be_best` |
| `records.jsonl` | all records of all runs; `run` is that of `runs.jsonl` |
| `configs/RUN.yaml` | every setting, to run it again |

```python
import pandas as pd

runs = pd.read_json("runs.jsonl", lines=True)
records = pd.read_json("records.jsonl", lines=True).merge(runs, on="run", suffixes=("", "_of_run"))
```

They differ in: {keys}.

`sha256sum -c SHA256SUMS` checks every file. No licence is stated here; add yours.
"""


def publish_study(folder: Path, to: Path) -> int:
    """Write the tables of all runs at or below a folder; runs that still go on are taken as far as they are.

    Args:
        folder: It holds run folders.
        to: The folder to make.
    Raises:
        CheckpointError: There is no run, or one is damaged; the folder to make exists.
        TrainingError: It cannot be written.
    """
    runs = scan(folder)
    if not runs:
        raise CheckpointError(f"{folder}: holds no run folder; `llama-c4 runs` lists the runs")
    if faults := [fault for run in runs for fault in run.faults]:
        raise CheckpointError("\n".join([*faults, "damaged runs are not published; mend them, or move them elsewhere"]))
    keys = differing([run.settings for run in runs])
    with new_publication(to, source=folder) as side:
        (side / "recipes.jsonl").write_bytes(b"".join(map(to_line, _recipes(runs, folder))))
        with (side / "runs.jsonl").open("wb") as index, (side / "records.jsonl").open("wb") as records:
            for run in runs:
                name = _name(run.place, folder)
                index.write(to_line(_row(name, run, keys)))
                records.writelines(to_line({"run": name, **record}) for record in run.records)
                config = side / "configs" / f"{name}.yaml"
                config.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(run.path / "config.yaml", config)
        title = folder.resolve().name
        shown = ", ".join(map(escape_markdown, keys)) or "their seeds and names alone"
        card = README.format(header=card_header(title), count=f"{len(runs):,}", keys=shown)
        (side / "README.md").write_text(card, encoding="utf-8")
    return 0


def _name(run: Path, folder: Path) -> str:
    return run.resolve().relative_to(folder.resolve()).as_posix()


def _recipes(runs: Sequence[RunSummary], folder: Path) -> Iterator[dict[str, Any]]:
    """The rows of `llama_c4.recipes`, their runs by the names of the other tables."""
    for row in recipe_rows(runs):
        yield row | {"runs": [_name(Path(run), folder) for run in row["runs"]]}


def _row(name: str, run: RunSummary, keys: list[str]) -> dict[str, Any]:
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
        **{key: run.settings.get(key) for key in keys},
    }
