"""The part of the page with text that a model wrote at the end of its run."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.metrics import formatting
from llama_c4.metrics.readers import read_json
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.results.run_summary import RunSummary


def samples_of_best(runs: Sequence[RunSummary]) -> Markup:
    """The samples of the first run that has some; runs are in the order of their rank."""
    for run in runs:
        found = read_json(run.path / "samples.json", [])
        if samples := found.get("samples"):
            return _section(run, found["update"], samples)
    return NOTHING


def _section(run: RunSummary, update: int, samples: Sequence[dict[str, str]]) -> Markup:
    told = (
        f"Written by {formatting.printable(run.name)} after update {update}. The bold words begin documents of the "
        "validation split; the model wrote the rest."
    )
    texts = [element("p", element("strong", _line(one["text"])), _line(one["written"])) for one in samples]
    return together(element("h2", "Text"), texts, element("p.muted", told))


def _line(text: str) -> str:
    """A text in one line; a young model writes any character, also such as a page cannot have."""
    return "".join(" " if c.isspace() else formatting.printable(c) for c in text)
