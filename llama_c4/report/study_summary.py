"""The study card: a one-page summary of results and limitations, as Markdown, JSON or a report's first section.

A study is a set of runs with comparable losses, and a campaign is a multi-stage sweep. In names and output,
`recipe` means a configuration apart from its seeds, and `noise` means seed variance.

Backticks in the generated text delimit code spans, so `_escape_backticks` replaces them in user-supplied text.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import escape_markdown, format_count, format_duration, quote_path
from llama_c4.metrics import formatting
from llama_c4.report.markup import EMPTY_MARKUP, Markup, element, join_markup
from llama_c4.report.predictions import format_predictions, score_records
from llama_c4.report.run_details import render_scrolling_table
from llama_c4.results.corpus import group_by_corpus
from llama_c4.results.final_losses import format_evaluate_command
from llama_c4.results.labels import spell_key
from llama_c4.results.run_summary import RunSummary, scan
from llama_c4.stats.t_tests import DEFAULT_TIE_MARGIN
from llama_c4.studies.diagnostics import format_seed
from llama_c4.studies.method_descriptions import (
    TEST_COLUMNS,
    build_contrast_cells,
    describe_methods,
    describe_noise,
    format_interval,
)
from llama_c4.studies.question import read_question
from llama_c4.studies.ranking import Ranking, RankingEntry, advise_on_contender
from llama_c4.studies.scaling.output import records_to_json
from llama_c4.studies.setting_effects import SettingEffect, Study, group_into_studies
from llama_c4.studies.table_formats import Cell, Number, Table

MAX_EFFECT_ROWS = 12
"""Maximum number of table rows. The JSON output has all rows."""
MAX_LISTED_NAMES = 5
"""Maximum number of configurations, runs or settings listed in one line."""
IMPORTANT_KEYS = (
    *("model.name", "data.name", "training.total_tokens", "training.tokens_per_parameter", "training.batch_tokens"),
    *("model.context_length", "optim.name", "optim.lr", "lr_schedule.name", "optim.weight_decay", "optim.beta2"),
    *("optim.beta1", "lr_schedule.warmup_steps", "topology.name", "topology.num_workers"),
)
"""Fixed settings to list on the card, most important first. Results may not generalize to other values."""
HEADER = ("tested value", "best value", "Δ loss", "95% CI", "df", "p", "n", "result")
IS_NUMERIC_COLUMN = (False, False, True, False, True, True, True, False)
VERDICT_LABELS = {
    "worse": "significantly worse",
    "equal": "equivalent",
    "undecided": "inconclusive",
    "observed": "not tested",
}
LABELS = {"noise": "sd across seeds", "power": "detectable effect", "search": "selection bias", "made by": "provenance"}
"""JSON key → its label on the card, for the keys whose label is different."""
TABLE_CAPTION = (
    "Each row compares the best recipe that has this value with the best recipe overall, in nats per token. The 95% "
    f"confidence intervals (CI) are simultaneous. Equivalent means that the CI is within ±{DEFAULT_TIE_MARGIN:g}."
)


def read_studies(
    folder: Path, *, noise: float | None = None, paired: bool | None = None, pool_code: bool = False
) -> list[Study]:
    """Read the studies below a folder: one per corpus and, for a campaign, per stage.

    Args:
        folder: A folder of runs, or a campaign's folder.
        noise: Known standard deviation across seeds, which replaces the estimates.
        paired: Force paired (True) or unpaired (False) tests; None chooses per test.
        pool_code: Treat runs that differ only in their user code as one recipe.

    Raises:
        CheckpointError: The folder has neither runs nor a research question registered with `--ask`.
    """
    runs = scan(folder, pool_code=pool_code)
    if not runs and read_question(folder) is None:
        raise CheckpointError(f"{folder} contains no run folder. Pass a folder with a config.yaml, or its parent.")
    groups = build_studies(runs, is_campaign=(folder / "campaign.yaml").is_file())
    return [dataclasses.replace(study, sd=noise, paired=paired) for study in groups]


def build_studies(runs: Sequence[RunSummary], *, is_campaign: bool = False) -> list[Study]:
    """Group runs into studies with comparable losses. Campaign stages are sorted by start time."""
    if is_campaign:
        runs = sorted(runs, key=lambda run: str(run.lineage[0].get("time")) if run.lineage else "")
    corpora = group_by_corpus(runs)
    corpus_by_path = (
        {run.path: name for name, corpus_runs in corpora.items() for run in corpus_runs} if len(corpora) > 1 else {}
    )

    def group(run: RunSummary) -> str:
        stage = f"stage {run.path.parent.name}" if is_campaign else ""
        return ", ".join(filter(None, (stage, corpus_by_path.get(run.path, ""))))

    return group_into_studies(runs, group=group, share_noise=not corpus_by_path)  # seed variance depends on the corpus


# --- prose ------------------------------------------------------------------------------------------------------------


def describe_study(study: Study) -> Iterator[tuple[str, str]]:
    """Yield (JSON key, description) pairs in page order."""
    ranking = study.ranking
    if ranking.entries:
        yield "best", _describe_best(study)
        yield "next", "; ".join(_suggest_next_steps(study))
        yield "noise", _describe_seed_variance(ranking)
    if ranking.runner_up_difference is not None:
        yield (
            "power",
            f"{ranking.runner_up_difference.detectable_effect:.4f} at 80% power, in an unadjusted test of the best two",
        )
        yield "search", _describe_selection_bias(ranking)
    if ranking.contrasts:
        yield "methods", describe_methods(ranking.contrasts.values()).removesuffix(".")
    if not study.runs:
        return
    yield "held fixed, so not tested", _describe_fixed_settings(study)
    yield "missing", _describe_missing_runs(study)
    yield "cost", _describe_cost(study)
    yield "made by", _describe_provenance(study)


def _describe_best(study: Study) -> str:
    ranking = study.ranking
    best, *others = ranking.entries
    # `reach` is the half-width of the mean's 95% confidence interval (CI).
    interval = "" if best.reach is None else f", 95% CI [{best.loss - best.reach:.4f}, {best.loss + best.reach:.4f}]"
    text = (
        f"{_format_recipe(best.recipe)} with {best.loss:.4f} nats per token{interval}, {_format_seed_count(best.seeds)}"
    )
    if not others:
        return f"{text}. No other recipe has finished, so nothing is compared"
    if ranking.noise is None:
        return f"{text}. The differences are not tested"
    equivalent = [_format_recipe(entry.recipe) for entry in others if _is_equivalent(entry)]
    inconclusive = [
        _format_recipe(entry.recipe) for entry in others if not _is_equivalent(entry) and not _is_worse(entry)
    ]
    groups = {"Equivalent: ": equivalent, "Inconclusive: ": inconclusive}
    parts = [text, *(f"{prefix}{_format_list(names)}" for prefix, names in groups.items() if names)]
    if len(equivalent) + len(inconclusive) < len(others):
        parts.append("All other ranked recipes are significantly worse")
    return ". ".join(parts)


def _is_equivalent(entry: RankingEntry) -> bool:
    """Check whether the CI of the gap to the best (`behind_low`, `behind_high`) is within the equivalence margin."""
    return (
        entry.behind_low is not None and max(abs(entry.behind_low), abs(entry.behind_high or 0.0)) <= DEFAULT_TIE_MARGIN
    )


def _is_worse(entry: RankingEntry) -> bool:
    """Check whether a configuration is significantly worse than the best and not equivalent to it."""
    return entry.may_be_best is False and (entry.behind_high is None or entry.behind_high > DEFAULT_TIE_MARGIN)


def _suggest_next_steps(study: Study) -> Iterator[str]:
    """Yield suggestions for further runs."""
    ranking = study.ranking
    for key, end in study.boundary_optima.items():
        direction = "higher" if end == "highest" else "lower"
        yield f"the loss is still decreasing at the {end} {_format_code(spell_key(key))}: try {direction} values"
    best, runner_up = ranking.entries[0], ranking.runner_up_difference
    if len(ranking.entries) < 2:
        yield "run a second recipe for comparison"
    elif runner_up is None:
        yield "run the best recipes again with other seeds, such as `runtime.seed=43,44`"
    elif not ranking.contenders:
        yield f"rerun {_format_recipe(best.recipe)} on new seeds before reporting its loss"
    else:
        yield (
            f"for {_format_recipe(best.recipe)} and {_format_recipe(ranking.contenders[0])}, "
            f"{advise_on_contender(ranking)}"
        )


def _describe_seed_variance(ranking: Ranking) -> str:
    if ranking.noise is None:
        return "unknown, because no recipe has two seeds with different losses"
    text = describe_noise(ranking.noise, ranking.noise_source and f"of {_format_code(ranking.noise_source)}")
    return f"{text}. Variances differ between recipes (Bartlett's test, p < 0.01)" if ranking.noise.is_uneven else text


def _describe_selection_bias(ranking: Ranking) -> str:
    best, *others = ranking.entries
    text = (
        f"the lowest of {len(ranking.entries):,} means is about {ranking.selection_bias:.4f} too low if all recipes "
        "are equal"
    )
    shared_seeds = {seed for entry in others for seed in ranking.losses[entry.recipe]}
    extra_seed_losses = [loss for seed, loss in ranking.losses[best.recipe].items() if seed not in shared_seeds]
    if not 0 < len(extra_seed_losses) < best.seeds:
        return text
    return (
        f"{text}. On seeds that no other recipe was run with, the best recipe's loss is {fmean(extra_seed_losses):.4f} "
        f"({_format_seed_count(len(extra_seed_losses))}), which is unbiased if these seeds were run after the selection"
    )


def _describe_fixed_settings(study: Study) -> str:
    fixed_settings = study.fixed_settings
    # The name `custom` is the same for all classes, so only a shared class is held fixed.
    keys = (k.replace(".name", ".class_path") if fixed_settings.get(k) == "custom" else k for k in IMPORTANT_KEYS)
    listed_keys = [key for key in keys if fixed_settings.get(key, "null") != "null"][:10]
    sizes = {run.num_parameters for run in study.runs if run.num_parameters is not None}
    parts = [f"{formatting.format_compact(size)} parameters" for size in sizes] if len(sizes) == 1 else []
    parts += [_format_override(key, fixed_settings[key]) for key in listed_keys]
    num_unlisted = len(fixed_settings) - len(listed_keys)
    return ", ".join([*parts, *([f"{num_unlisted} more settings"] if num_unlisted else [])])


def _describe_missing_runs(study: Study) -> str:
    runs = [f"{_format_code(name)} {_escape_backticks(state)}" for name, state in study.missing_runs.items()]
    diverging = (
        f". No recipe with {_format_list([_format_code(value) for value in study.diverging_values])} has finished"
        if study.diverging_values
        else ""
    )
    text = f"{len(runs)} of {format_count(len(study.runs), 'run')}: {_format_list(runs)}{diverging}" if runs else "none"
    command = format_evaluate_command(study.runs)
    return f"{text}. Finished runs get their final loss from {_format_code(command)}" if command else text


def _describe_cost(study: Study) -> str:
    def seconds(runs: Sequence[RunSummary]) -> float:
        return sum(run.seconds("elapsed_seconds") or 0 for run in runs)

    total = seconds(study.runs)
    text = f"{format_count(len(study.runs), 'run')}, {format_duration(total)} in total"
    worse = [entry.recipe for entry in study.ranking.entries if _is_worse(entry)]
    seconds_on_worse = sum(seconds(study.recipes[recipe].runs) for recipe in worse)
    return f"{text}, {seconds_on_worse / total:.0%} of it on significantly worse recipes" if seconds_on_worse else text


def _describe_provenance(study: Study) -> str:
    commits = sorted({_format_code(_format_commit(run.environment.get("git") or {})) for run in study.runs})
    caches = sorted({_format_code(str(run.environment.get("cache_identity") or "unknown")[:12]) for run in study.runs})
    times = sorted(str(line["time"]) for run in study.runs for line in run.lineage if "time" in line)
    text = f"code {_format_list(commits)}; token cache {_format_list(caches)}"
    return f"{text}; started {times[0][:10]}" if times else text


def _format_commit(git: Mapping[str, Any]) -> str:
    return str(git.get("commit") or "unknown")[:12] + ("+changes" if git.get("dirty") else "")


def _describe_question(question: Mapping[str, str] | None) -> str:
    if question is not None:
        return formatting.escape_control_characters(
            f"Preregistered on {question['time'][:10]}, before the first result: {question['question']}"
        )
    return (
        "No question was preregistered, so these results are exploratory. Before you publish a difference, run it "
        "again with new seeds."
    )


def _format_row(study: Study, effect: SettingEffect) -> tuple[str, ...]:
    """Format an effect for the columns in `HEADER`."""
    contrast = study.ranking.contrasts.get(effect.recipe)
    interval = format_interval(contrast.interval) if contrast else "unknown"
    df, p = Number(contrast.difference.freedom if contrast else None, ".1f"), Number(effect.p, "p")
    value, best = _format_override(effect.setting, effect.value), _format_code(effect.best)
    # `effect.costs` is the loss increase over the best configuration.
    return value, best, f"{effect.costs:+.4f}", interval, str(df), str(p), str(effect.seeds), _format_result(effect)


def _format_result(effect: SettingEffect) -> str:
    return "worse (one run, no CI)" if effect.is_far else VERDICT_LABELS[effect.verdict]


def _build_introduction(all_studies: Sequence[Study], question: Mapping[str, str] | None) -> list[str]:
    """Build the paragraphs before the first study, as unescaped plain text."""
    return [_describe_question(question), *([TABLE_CAPTION] if any(study.effects for study in all_studies) else [])]


def _describe_omitted_rows(study: Study) -> list[str]:
    """Return a note on the number of effects that the table omits, if any."""
    num_omitted = len(study.effects) - MAX_EFFECT_ROWS
    return [f"{format_count(num_omitted, 'more row')} in the `--json` output."] if num_omitted > 0 else []


def _format_override(key: str, value: str) -> str:
    """Format a setting as an override, using the short form `model=tiny` if the value selects a config group."""
    group = key.removesuffix(".name")
    if key == "model.name" and "." in value:  # see `collapse_model_shape`
        return _format_code(f"model._target_={value}")
    return _format_code(f"{group if value in group_choices().get(group, ()) else spell_key(key)}={value}")


def _format_recipe(label: str) -> str:
    return _format_code(label) if label else "the recipe"


def _format_seed_count(num_seeds: int) -> str:
    return "one run" if num_seeds == 1 else f"mean of {num_seeds} seeds"


def _format_list(texts: Sequence[str]) -> str:
    rest = [f"{len(texts) - MAX_LISTED_NAMES} more"] if len(texts) > MAX_LISTED_NAMES else []
    return ", ".join([*texts[:MAX_LISTED_NAMES], *rest])


def _escape_backticks(text: str) -> str:
    return formatting.escape_control_characters(text).replace("`", "'")


def _format_code(text: str) -> str:
    return f"`{_escape_backticks(text)}`"


# --- output formats ---------------------------------------------------------------------------------------------------


def build_table(all_studies: Sequence[Study]) -> Table:
    """Build one row per non-best value of each setting, with each study's methods and warnings as notes."""
    rows: list[list[Cell]] = []
    notes = [TABLE_CAPTION]
    for study in all_studies:
        contrasts = study.ranking.contrasts
        for effect in study.effects:
            numbers = Number(effect.seeds, "d"), Number(effect.costs, "+.4f")
            test = build_contrast_cells(contrasts.get(effect.recipe))
            rows.append(
                [study.name, effect.setting, effect.value, effect.best, *numbers, *test, _format_result(effect)]
            )
        texts = [describe_methods(contrasts.values()), *(f"Warning: {warning}" for warning in study.warnings)]
        texts += (
            [f"Warning: {format_count(len(study.missing_runs), 'run')} without a final loss"]
            if study.missing_runs
            else []
        )
        notes += [f"{study.name}: {text}" if study.name else text for text in texts]
    header = ["study", "setting", "value", "best value", "n", "difference", *TEST_COLUMNS, "result"]
    first_column = 0 if any(study.name for study in all_studies) else 1
    return Table(header[first_column:], [row[first_column:] for row in rows], notes)


def render_markdown(folder: Path, all_studies: Sequence[Study] | None = None) -> str:
    """Render the card of a folder, or of studies already read from it. The output is deterministic."""
    all_studies = read_studies(folder) if all_studies is None else all_studies
    parts = [
        f"# Results of {_format_code(folder.resolve().name)}",
        *map(escape_markdown, _build_introduction(all_studies, read_question(folder))),
    ]
    for study in all_studies:
        if study.name:
            parts.append(f"## {escape_markdown(formatting.escape_control_characters(study.name))}")
        if study.effects:
            rows = [
                [cell.replace("|", r"\|") for cell in _format_row(study, effect)]
                for effect in study.effects[:MAX_EFFECT_ROWS]
            ]
            lines = [HEADER, ["---:" if is_number else "---" for is_number in IS_NUMERIC_COLUMN], *rows]
            parts += ["\n".join(f"| {' | '.join(line)} |" for line in lines), *_describe_omitted_rows(study)]
        items = [f"* **{LABELS.get(name, name)}**: {text}." for name, text in describe_study(study)]
        items += [
            f"* **warning**: {escape_markdown(formatting.escape_control_characters(warning))}"
            for warning in study.warnings
        ]
        parts.append("\n".join(items))
    if not all_studies:
        parts.append("No run has started yet.")
    parts += format_predictions(score_records(folder, [run for study in all_studies for run in study.runs]))
    return "\n\n".join([*parts, f"Generated by {_format_code(f'llama-c4 card {quote_path(folder)}')}."]) + "\n"


def card_to_json(folder: Path, all_studies: Sequence[Study] | None = None) -> dict[str, Any]:
    """Convert the card to JSON values; a loss that is not finite becomes null."""
    all_studies = read_studies(folder) if all_studies is None else all_studies
    return {
        "folder": str(folder),
        "question": read_question(folder),
        "studies": [_study_to_json(study) for study in all_studies],
        "predictions": records_to_json(score_records(folder, [run for study in all_studies for run in study.runs])),
    }


def _study_to_json(study: Study) -> dict[str, Any]:
    noise = study.ranking.noise
    losses = {} if study.is_mean else study.losses
    return {
        "name": study.name,
        "noise": noise and _nonfinite_to_none(dataclasses.asdict(noise)),
        "recipes": study.ranking.rows(),
        "losses": {
            label: _nonfinite_to_none({format_seed(seed): loss for seed, loss in runs.items()})
            for label, runs in losses.items()
        },
        "claims": [dataclasses.asdict(effect) | {"verdict": effect.verdict} for effect in study.effects],
        "facts": dict(describe_study(study)),
        "warnings": study.warnings,
    }


def _nonfinite_to_none(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: None if isinstance(x, float) and not math.isfinite(x) else x for key, x in values.items()}


def render_study_section(all_studies: Sequence[Study], question: Mapping[str, str] | None = None) -> Markup:
    """Render the card as the first section of a report, omitting studies with a single run."""
    multi_run_studies = [study for study in all_studies if len(study.runs) > 1]
    if not multi_run_studies:
        return EMPTY_MARKUP
    head = [element("p.muted", text) for text in _build_introduction(multi_run_studies, question)]
    return join_markup(element("h2", "Summary"), head, [_render_study(study) for study in multi_run_studies])


def _render_study(study: Study) -> Markup:
    title = element("h3", _escape_backticks(study.name)) if study.name else EMPTY_MARKUP
    items: list[tuple[str, str]] = [
        (LABELS.get(name, name), _render_code_spans(f"{text}.")) for name, text in describe_study(study)
    ]
    items += [("warning", formatting.escape_control_characters(warning)) for warning in study.warnings]
    fact_list = element("ul", [element("li", element("strong", label), ": ", text) for label, text in items])
    if not study.effects:
        return join_markup(title, fact_list)
    rows = [_render_row("td", _format_row(study, effect)) for effect in study.effects[:MAX_EFFECT_ROWS]]
    table = render_scrolling_table(element("thead", _render_row("th", HEADER)), element("tbody", rows))
    omitted_note = [element("p.muted", _render_code_spans(text)) for text in _describe_omitted_rows(study)]
    return join_markup(title, table, omitted_note, fact_list)


def _render_row(tag: str, texts: Sequence[str]) -> Markup:
    tags = [f"{tag}.number" if is_number else tag for is_number in IS_NUMERIC_COLUMN]
    return element(
        "tr", [element(cell_tag, _render_code_spans(text)) for cell_tag, text in zip(tags, texts, strict=True)]
    )


def _render_code_spans(text: str) -> Markup:
    """Convert backtick spans to `<code>` elements."""
    return join_markup(element("code", part) if index % 2 else part for index, part in enumerate(text.split("`")))
