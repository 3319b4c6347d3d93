"""Read run folders and loss tables as final losses by recipe, model size and token budget."""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any, TypeVar

from llama_c4.config.errors import DataError
from llama_c4.config.fields import get_legacy_defaults
from llama_c4.results.corpus import is_corpus_key
from llama_c4.results.final_losses import group_by_recipe
from llama_c4.results.labels import build_run_labels, find_differing_keys, is_recipe_key
from llama_c4.results.run_summary import RunSummary
from llama_c4.studies.loss_table.columns import find_columns, is_known_column, normalize
from llama_c4.studies.loss_table.options import TableOptions
from llama_c4.studies.loss_table.parsing import read_rows
from llama_c4.studies.loss_table.reader import read_count_and_sd
from llama_c4.studies.loss_table.recipes import identify_runs, normalize_number
from llama_c4.studies.loss_table.rows import list_rows, parse_number, select_runs

LR_KEY = "optim.lr"
BUDGET_KEYS = ("training.total_tokens", "training.tokens_per_parameter")
_HEADINGS = {
    "parameters": r"(num |n )?(parameters|params)",
    "tokens": r"(training )?(total |num |n )?(tokens|targets)",
    "lr": r"(optim )?lr|learning rate",
}
_MAX_LISTED_KEYS = 6
_SUFFIXES = {"k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}

Settings = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Target:
    """A recipe at one size and budget.

    Attributes:
        recipe: The settings that distinguish this recipe from the others, at any size.
        parameters: For a Llama, the count without an untied head; see `count_parameters`.
        settings: All settings that affect the result; empty for a row of a table.
        short_label: Replaces the list of settings in `label`, if recipes differ in many settings.
    """

    recipe: Settings
    parameters: int
    tokens: int
    settings: Settings = field(default_factory=dict)
    short_label: str = ""

    @property
    def label(self) -> str:
        """The recipe as text, such as `lr=0.001 beta2=0.99`."""
        names = [key.rpartition(".")[2] for key in self.recipe]
        return self.short_label or " ".join(
            key if value is ... else f"{name if names.count(name) == 1 and name != 'name' else key}={value}"
            for name, (key, value) in zip(names, self.recipe.items(), strict=True)
        )

    @property
    def corpus(self) -> dict[str, Any]:
        """The settings that determine the tokenizer and the validation set."""
        return {
            key: value for key, value in self.settings.items() if is_corpus_key(key) or key.endswith(".context_length")
        }


@dataclass(frozen=True, kw_only=True)
class Observation(Target):
    """The finished runs of a recipe at one size, budget and learning rate.

    Attributes:
        losses: Seed → final loss, in nats per token; NaN if the run diverged.
        sd: The standard deviation across seeds that a table of means reports.
        runs: The run folders.
    """

    lr: float | None
    losses: Mapping[Hashable, float]
    sd: float | None = None
    runs: Sequence[Path] = ()

    @property
    def loss(self) -> float:
        """The mean loss; infinite if a run diverged."""
        return fmean(self.losses.values()) if all(map(math.isfinite, self.losses.values())) else math.inf


T = TypeVar("T", bound=Target)


def affects_loss(key: str) -> bool:
    """Check whether a setting affects training or the text on which the loss is measured."""
    return is_recipe_key(key) or is_corpus_key(key) or key == "evaluation.context_length"


def select_settings(settings: Settings) -> dict[str, Any]:
    """Keep the settings that affect a run's loss, with the legacy defaults of settings that the run predates."""
    complete = {**settings, **{key: value for key, value in get_legacy_defaults().items() if key not in settings}}
    selected = {
        key: value
        for key, value in complete.items()
        if affects_loss(key)
        # A planned run lists the unset options of a parameter group, but a finished run's summary omits them.
        and not (key.startswith("optim.groups.") and ".init_args." not in key and value in (None, {}))
    }
    # Use the values as a record stores them, so that they compare equal after reading: no tuples and no infinity.
    return dict(json.loads(json.dumps(selected, default=str), parse_constant=str))


def count_parameters(total: int, settings: Settings) -> int:
    """Subtract a Llama's untied head from a run's parameters.

    `training.tokens_per_parameter` does not count the head either. With it, D/N would differ between the sizes.
    """
    if settings.get("model.name") != "llama" or settings.get("model.tie_embeddings", True):
        return total
    return total - int(settings["model.vocab_size"] * settings["model.hidden_size"])


def is_size_setting(key: str, value: Any) -> bool:
    """Check whether a setting is a dimension of the model or the token budget."""
    return key in BUDGET_KEYS or (key.startswith("model.") and type(value) is int)


def assign_recipes(targets: Sequence[T]) -> list[T]:
    """Fill in each `recipe` with the settings that vary within some size.

    A setting that changes only together with the size, such as the width or a preset's warmup, is part of how the
    recipe scales. Sizes are grouped by their dimensions too, because an option such as QK-norm adds parameters.
    """
    groups: dict[Hashable, list[Settings]] = {}
    for target in targets:
        shape = repr(sorted(item for item in target.settings.items() if is_size_setting(*item)))
        for size in (shape, (target.parameters, target.tokens)):
            groups.setdefault(size, []).append(target.settings)
    varying = {key for group in groups.values() for key in find_differing_keys(group)} - set(BUDGET_KEYS)
    keys = sorted(varying, key=lambda key: (key != LR_KEY, key))
    recipes = [{key: target.settings[key] for key in keys if key in target.settings} for target in targets]
    labels = build_run_labels(recipes) if len(keys) > _MAX_LISTED_KEYS else []
    if len(set(labels)) != len(set(map(repr, recipes))):  # labels identify recipes, so they must be distinct
        labels = [""] * len(targets)
    return [
        dataclasses.replace(target, recipe=recipe, short_label=label)
        for target, recipe, label in zip(targets, recipes, labels, strict=True)
    ]


def observe_runs(runs: Iterable[RunSummary]) -> list[Observation]:
    """Collect the runs that have a final loss or diverged."""
    observations = []
    for group in group_by_recipe([run for run in runs if run.num_parameters and run.total_targets]):
        run = group.runs[0]
        if losses := group.losses:
            observations.append(
                Observation(
                    recipe={},
                    parameters=count_parameters(run.num_parameters or 0, run.settings),
                    tokens=run.total_targets or 0,
                    settings=select_settings(run.settings),
                    lr=run.lr if isinstance(run.lr, (int, float)) and run.lr > 0 else None,
                    losses=losses,
                    runs=[run.place for run in group.runs],
                )
            )
    return assign_recipes(observations)


def parse_positive(text: str) -> float | None:
    """Parse a positive number such as `4e8`, `411,616,256` or `1.4B`; return None for any other text."""
    scale = _SUFFIXES.get(text[-1:].lower())
    number = parse_number(text[:-1].strip() if scale else text)
    return number * (scale or 1) if number is not None and 0 < number < 1e30 else None


def observe_table(path: Path, options: TableOptions) -> tuple[list[Observation], list[str]]:
    """Read a loss table with the columns `parameters`, `tokens` and optionally `lr`, and return it with warnings.

    Raises:
        DataError: The table is malformed, or a size, budget or learning rate is not a positive number.
    """
    above, header, rows = read_rows(
        path, is_column=lambda name: is_known_column(name, options), max_rows=options.max_table_runs
    )
    columns, warnings = find_columns(header.cells, options, None, f"{path}, line {header.line}")
    indices: dict[str, int] = {}
    for name, pattern in _HEADINGS.items():
        matches = [index for index, cell in enumerate(header.cells) if re.fullmatch(pattern, normalize(cell))]
        if len(matches) > 1 or (not matches and name != "lr"):
            raise DataError(
                f"{path}, line {header.line}: expected one column `{name}`, found {len(matches)}. Use a header such as "
                "recipe,parameters,tokens,loss."
            )
        indices |= dict.fromkeys([name] if matches else [], *matches)
    rows, losses, skipped = select_runs(path, rows, columns)
    if not rows:
        raise DataError(f"{path}: no completed run has a loss. Add runs, or choose another column with --loss-column.")
    # Blank the size, budget and learning rate, so that they do not become part of the recipes' names.
    blanked = [
        row._replace(cells=["" if i in indices.values() else cell for i, cell in enumerate(row.cells)]) for row in rows
    ]
    labels, seeds, notes = identify_runs(path, blanked, columns, over=None, is_explicit=bool(options.recipe_column))
    has_decimal_comma = any("," in row.cells[columns.loss] for row in rows)
    observations: dict[Hashable, Observation] = {}
    for row, label, seed, loss in zip(rows, labels, seeds, losses, strict=True):
        location, numbers = f"{path}, line {row.line}", {}
        for name, index in indices.items():
            number = parse_positive(normalize_number(row.cells[index], has_decimal_comma))
            if number is None or (name != "lr" and (number < 1 or (number < 1000 and not number.is_integer()))):
                expected = "a number > 0" if name == "lr" else "a count, such as 20400000 or 20.4M"
                raise DataError(f"{location}: {name}={row.cells[index][:100]!r}: expected {expected}.")
            numbers[name] = number
        key = (label, *numbers.values())
        earlier = observations[key].losses if key in observations else {}
        if seed in earlier:
            raise DataError(
                f"{location} repeats an earlier row's recipe, size and budget. Remove one row, or distinguish them "
                "with a column `seed`, `lr` or `recipe`."
            )
        parts = [part.partition("=") for part in label.split()]
        observations[key] = Observation(
            recipe={name: value if equals else ... for name, equals, value in parts},
            parameters=round(numbers["parameters"]),
            tokens=round(numbers["tokens"]),
            lr=numbers.get("lr"),
            losses={**earlier, seed: loss},
            sd=read_count_and_sd(row, columns, location)[1],
        )
    warnings += [f"skipped above the header: {list_rows(above, columns)}"] if above else []
    return list(observations.values()), [*warnings, *skipped, *notes]
