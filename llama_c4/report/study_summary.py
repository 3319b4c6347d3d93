"""One page of what a study shows, and what it does not: as Markdown, as JSON, and as the first section of reports.

Texts here have `code` between backticks, and `_plain` keeps the users' own out of them.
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
from llama_c4.config.formatting import counted, duration, escape_markdown, path_word
from llama_c4.metrics import formatting
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.run_details import scrolling
from llama_c4.results.corpus import by_corpus
from llama_c4.results.run_summary import RunSummary, scan
from llama_c4.stats.t_tests import TIE
from llama_c4.studies.diagnostics import seed_label
from llama_c4.studies.method_descriptions import (
    TEST_COLUMNS,
    contrast_cells,
    describe_methods,
    describe_noise,
    format_interval,
)
from llama_c4.studies.question import read_question
from llama_c4.studies.ranking import Place, Ranking, advise_on_rival
from llama_c4.studies.setting_effects import Claim, Study, studies_of
from llama_c4.studies.table_formats import Cell, Number, Table

MOST_CLAIMS = 12
"""Rows of the table; the others are in the JSON."""
MOST_NAMES = 5
"""Recipes, runs or settings that a line lists."""
WEIGHTY = (
    *("model.name", "data.name", "training.total_tokens", "training.tokens_per_parameter", "training.batch_tokens"),
    *("model.context_length", "optim.name", "optim.lr", "lr_schedule.name", "optim.weight_decay", "optim.beta2"),
    *("optim.beta1", "lr_schedule.warmup_steps", "topology.name", "topology.num_workers"),
)
"""Settings whose constancy matters most to who wants to rely on a claim, the first one most."""
HEAD = ("setting", "best value", "Δ loss", "95% CI", "df", "p", "n", "result")
ARE_NUMBERS = (False, False, True, False, True, True, True, False)
RESULTS = {"worse": "significantly worse", "equal": "equivalent", "undecided": "inconclusive", "observed": "not tested"}
LABELS = {"noise": "sd across seeds", "power": "detectable effect", "search": "selection bias", "made by": "provenance"}
"""JSON key of a fact → its label on the page, where they differ."""
READING = (
    "Each row compares the best recipe that has this value with the best recipe overall, in nats per token. The 95% "
    f"confidence intervals (CI) are simultaneous. Equivalent means that the CI is within ±{TIE:g}."
)


def read_studies(folder: Path, *, noise: float | None = None, paired: bool | None = None) -> list[Study]:
    """The studies below a folder: one for each corpus and, of a campaign, for each stage.

    Args:
        noise: Known sd across seeds, which replaces the estimates.
        paired: Force paired or unpaired tests.

    Raises:
        CheckpointError: There is neither a run nor a question.
    """
    runs = scan(folder)
    if not runs and read_question(folder) is None:
        raise CheckpointError(f"{folder} holds no run folder (one with a config.yaml); name one that has runs")
    groups = studies(runs, is_campaign=(folder / "campaign.yaml").is_file())
    return [dataclasses.replace(study, sd=noise, paired=paired) for study in groups]


def studies(runs: Sequence[RunSummary], *, is_campaign: bool = False) -> list[Study]:
    """What of some runs can be compared; the stages of a campaign in their order."""
    if is_campaign:
        runs = sorted(runs, key=lambda run: str(run.lineage[0].get("time")) if run.lineage else "")
    corpora = by_corpus(runs)
    corpus = {run.path: name for name, own in corpora.items() for run in own} if len(corpora) > 1 else {}

    def group(run: RunSummary) -> str:
        stage = f"stage {run.path.parent.name}" if is_campaign else ""
        return ", ".join(filter(None, (stage, corpus.get(run.path, ""))))

    return studies_of(runs, group=group, lends=not corpus)  # another text has another noise


# --- words ------------------------------------------------------------------------------------------------------------


def facts(study: Study) -> Iterator[tuple[str, str]]:
    """What → what is known of it, in the order of the page."""
    ranking = study.ranking
    if ranking.places:
        yield "best", _best(study)
        yield "next", "; ".join(_next(study))
        yield "noise", _noise(ranking)
    if ranking.nearest is not None:
        yield "power", f"{ranking.nearest.could_show:.4f} at 80% power, in an unadjusted test of the best two"
        yield "search", _search(ranking)
    if ranking.contrasts:
        yield "methods", describe_methods(ranking.contrasts.values()).removesuffix(".")
    if not study.runs:
        return
    yield "held fixed, so not tested", _constant(study)
    yield "missing", _missing(study)
    yield "cost", _cost(study)
    yield "made by", _made_by(study)


def _best(study: Study) -> str:
    ranking = study.ranking
    best, *others = ranking.places
    reach = "" if best.reach is None else f", 95% CI [{best.loss - best.reach:.4f}, {best.loss + best.reach:.4f}]"
    said = f"{_name(best.recipe)} with {best.loss:.4f} nats per token{reach}, {_mean_of(best.seeds)}"
    if not others:
        return f"{said}. No other recipe has finished, so nothing is compared"
    if ranking.noise is None:
        return f"{said}. The differences are not tested"
    alike = [_name(place.recipe) for place in others if _is_alike(place)]
    unknown = [_name(place.recipe) for place in others if not _is_alike(place) and not _is_worse(place)]
    told = {"Equivalent: ": alike, "Inconclusive: ": unknown}
    parts = [said, *(f"{words}{_listed(names)}" for words, names in told.items() if names)]
    if len(alike) + len(unknown) < len(others):
        parts.append("All other ranked recipes are significantly worse")
    return ". ".join(parts)


def _is_alike(place: Place) -> bool:
    """By less than matters."""
    return place.behind_low is not None and max(abs(place.behind_low), abs(place.behind_high or 0.0)) <= TIE


def _is_worse(place: Place) -> bool:
    """By more than does not matter."""
    return place.may_be_best is False and (place.behind_high is None or place.behind_high > TIE)


def _next(study: Study) -> Iterator[str]:
    """What would be worth running."""
    ranking = study.ranking
    for key, end in study.edges.items():
        yield f"the loss still falls at the {end} {_code(key)}: try {'higher' if end == 'highest' else 'lower'} ones"
    best, nearest = ranking.places[0], ranking.nearest
    if len(ranking.places) < 2:
        yield "run a second recipe, to compare this one with"
    elif nearest is None:
        yield "run the best recipes again with other seeds, such as `runtime.seed=43,44`"
    elif not ranking.rivals:
        yield f"to quote the loss of {_name(best.recipe)}, run it with new seeds"
    else:
        yield f"for {_name(best.recipe)} and {_name(ranking.rivals[0])}, {advise_on_rival(ranking)}"


def _noise(ranking: Ranking) -> str:
    if ranking.noise is None:
        return "unknown, because no recipe has two seeds with different losses"
    text = describe_noise(ranking.noise, ranking.lender and f"of {_code(ranking.lender)}")
    return f"{text}. Variances differ between recipes (Bartlett's test, p < 0.01)" if ranking.noise.is_uneven else text


def _search(ranking: Ranking) -> str:
    best, *others = ranking.places
    text = f"the lowest of {len(ranking.places):,} means is about {ranking.luck:.4f} too low if all recipes are equal"
    shared = {seed for place in others for seed in ranking.losses[place.recipe]}
    extra = [loss for seed, loss in ranking.losses[best.recipe].items() if seed not in shared]
    if not 0 < len(extra) < best.seeds:
        return text
    return (
        f"{text}. The seeds that only the best recipe has give {fmean(extra):.4f} ({_mean_of(len(extra))}), which is "
        "unbiased if they were run after it was selected"
    )


def _constant(study: Study) -> str:
    constant = study.constant
    first = [key for key in WEIGHTY if constant.get(key, "null") != "null"][:10]
    sizes = {run.num_parameters for run in study.runs if run.num_parameters is not None}
    said = [f"{formatting.count(size)} parameters" for size in sizes] if len(sizes) == 1 else []
    said += [_typed(key, constant[key]) for key in first]
    others = len(constant) - len(first)
    return ", ".join([*said, *([f"{others} more settings"] if others else [])])


def _missing(study: Study) -> str:
    lost = [f"{_code(name)} {_plain(state)}" for name, state in study.missing.items()]
    walls = f". No recipe with {_listed([_code(wall) for wall in study.walls])} has finished" if study.walls else ""
    return f"{len(lost)} of {counted(len(study.runs), 'run')}: {_listed(lost)}{walls}" if lost else "no run"


def _cost(study: Study) -> str:
    def seconds(runs: Sequence[RunSummary]) -> float:
        return sum(run.seconds("elapsed_seconds") or 0 for run in runs)

    total = seconds(study.runs)
    said = f"{counted(len(study.runs), 'run')}, {duration(total)} in all"
    worse = [place.recipe for place in study.ranking.places if _is_worse(place)]
    spent = sum(seconds(study.recipes[recipe].runs) for recipe in worse)
    return f"{said}, {spent / total:.0%} of it on recipes that are worse" if spent else said


def _made_by(study: Study) -> str:
    commits = sorted({_code(_commit(run.environment.get("git") or {})) for run in study.runs})
    caches = sorted({_code(str(run.environment.get("cache_identity") or "unknown")[:12]) for run in study.runs})
    times = sorted(str(line["time"]) for run in study.runs for line in run.lineage if "time" in line)
    said = f"code {_listed(commits)}; tokens {_listed(caches)}"
    return f"{said}; from {times[0][:10]} on" if times else said


def _commit(git: Mapping[str, Any]) -> str:
    return str(git.get("commit") or "unknown")[:12] + ("+changes" if git.get("dirty") else "")


def _asked(question: Mapping[str, str] | None) -> str:
    if question is not None:
        return formatting.printable(
            f"Asked on {question['time'][:10]}, before the first result: {question['question']}"
        )
    return (
        "No question was preregistered, so these results are exploratory. Before you publish a difference, run it "
        "again with new seeds."
    )


def _row(study: Study, claim: Claim) -> tuple[str, ...]:
    """Format a claim for the columns in `HEAD`."""
    contrast = study.ranking.contrasts.get(claim.recipe)
    interval = format_interval(contrast.interval) if contrast else "unknown"
    df, p = Number(contrast.difference.freedom if contrast else None, ".1f"), Number(claim.p, "p")
    value, best = _typed(claim.setting, claim.value), _code(claim.best)
    return value, best, f"{claim.costs:+.4f}", interval, str(df), str(p), str(claim.seeds), _result(claim)


def _result(claim: Claim) -> str:
    return "worse (one run, no CI)" if claim.is_far else RESULTS[claim.verdict]


def _head(found: Sequence[Study], question: Mapping[str, str] | None) -> list[str]:
    """Write the paragraphs before the first study, as unescaped plain text."""
    return [_asked(question), *([READING] if any(study.claims for study in found) else [])]


def _left_out(study: Study) -> list[str]:
    """What stands below a table that does not hold all claims."""
    more = len(study.claims) - MOST_CLAIMS
    return [f"`--json` has {counted(more, 'row')} more."] if more > 0 else []


def _typed(key: str, value: str) -> str:
    """A setting as people type it: `model=tiny`, where its name chooses a whole group."""
    group = key.removesuffix(".name")
    return _code(f"{group if value in group_choices().get(group, ()) else key}={value}")


def _name(label: str) -> str:
    return _code(label) if label else "the recipe"


def _mean_of(seeds: int) -> str:
    return "one run" if seeds == 1 else f"mean of {seeds} seeds"


def _listed(texts: Sequence[str]) -> str:
    rest = [f"{len(texts) - MOST_NAMES} more"] if len(texts) > MOST_NAMES else []
    return ", ".join([*texts[:MOST_NAMES], *rest])


def _plain(text: str) -> str:
    return formatting.printable(text).replace("`", "'")


def _code(text: str) -> str:
    return f"`{_plain(text)}`"


# --- forms ------------------------------------------------------------------------------------------------------------


def build_table(found: Sequence[Study]) -> Table:
    """Build one row per claim, with each study's methods and warnings as notes."""
    rows: list[list[Cell]] = []
    notes = [READING]
    for study in found:
        contrasts = study.ranking.contrasts
        for claim in study.claims:
            numbers = Number(claim.seeds, "d"), Number(claim.costs, "+.4f")
            test = contrast_cells(contrasts.get(claim.recipe))
            rows.append([study.name, claim.setting, claim.value, claim.best, *numbers, *test, _result(claim)])
        texts = [describe_methods(contrasts.values()), *(f"Warning: {warning}" for warning in study.warnings)]
        texts += [f"Warning: {counted(len(study.missing), 'run')} without a final loss"] if study.missing else []
        notes += [f"{study.name}: {text}" if study.name else text for text in texts]
    header = ["study", "setting", "value", "best value", "n", "difference", *TEST_COLUMNS, "result"]
    first = 0 if any(study.name for study in found) else 1
    return Table(header[first:], [row[first:] for row in rows], notes)


def markdown(folder: Path, found: Sequence[Study] | None = None) -> str:
    """Write the card of a folder, or of studies already read from that path. The same runs give the same bytes."""
    found = read_studies(folder) if found is None else found
    parts = [f"# What {_code(folder.resolve().name)} shows", *map(escape_markdown, _head(found, read_question(folder)))]
    for study in found:
        if study.name:
            parts.append(f"## {escape_markdown(formatting.printable(study.name))}")
        if study.claims:
            rows = [[cell.replace("|", r"\|") for cell in _row(study, claim)] for claim in study.claims[:MOST_CLAIMS]]
            lines = [HEAD, ["---:" if is_number else "---" for is_number in ARE_NUMBERS], *rows]
            parts += ["\n".join(f"| {' | '.join(line)} |" for line in lines), *_left_out(study)]
        items = [f"* **{LABELS.get(name, name)}**: {text}." for name, text in facts(study)]
        items += [f"* **warning**: {escape_markdown(formatting.printable(warning))}" for warning in study.warnings]
        parts.append("\n".join(items))
    if not found:
        parts.append("No run has begun yet.")
    return "\n\n".join([*parts, f"Written by {_code(f'llama-c4 card {path_word(folder)}')}."]) + "\n"


def tree(folder: Path, found: Sequence[Study] | None = None) -> dict[str, Any]:
    """Convert the card to JSON values; a loss that is not finite becomes null."""
    found = read_studies(folder) if found is None else found
    return {"folder": str(folder), "question": read_question(folder), "studies": [_tree(study) for study in found]}


def _tree(study: Study) -> dict[str, Any]:
    noise = study.ranking.noise
    losses = {} if study.is_mean else study.losses
    return {
        "name": study.name,
        "noise": noise and _finite(dataclasses.asdict(noise)),
        "recipes": study.ranking.rows(),
        "losses": {
            label: _finite({seed_label(seed): loss for seed, loss in own.items()}) for label, own in losses.items()
        },
        "claims": [dataclasses.asdict(claim) | {"verdict": claim.verdict} for claim in study.claims],
        "facts": dict(facts(study)),
        "warnings": study.warnings,
    }


def _finite(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: None if isinstance(x, float) and not math.isfinite(x) else x for key, x in values.items()}


def section(found: Sequence[Study], question: Mapping[str, str] | None = None) -> Markup:
    """The card as the first section of a report; nothing about a single run."""
    shown = [study for study in found if len(study.runs) > 1]
    if not shown:
        return NOTHING
    head = [element("p.muted", text) for text in _head(shown, question)]
    return together(element("h2", "What this shows"), head, [_study(study) for study in shown])


def _study(study: Study) -> Markup:
    title = element("h3", _plain(study.name)) if study.name else NOTHING
    items: list[tuple[str, str]] = [(LABELS.get(name, name), _marked(f"{text}.")) for name, text in facts(study)]
    items += [("warning", formatting.printable(warning)) for warning in study.warnings]
    listed = element("ul", [element("li", element("strong", label), ": ", text) for label, text in items])
    if not study.claims:
        return together(title, listed)
    rows = [_cells("td", _row(study, claim)) for claim in study.claims[:MOST_CLAIMS]]
    table = scrolling(element("thead", _cells("th", HEAD)), element("tbody", rows))
    more = [element("p.muted", _marked(text)) for text in _left_out(study)]
    return together(title, table, more, listed)


def _cells(tag: str, texts: Sequence[str]) -> Markup:
    tags = [f"{tag}.number" if is_number else tag for is_number in ARE_NUMBERS]
    return element("tr", [element(own, _marked(text)) for own, text in zip(tags, texts, strict=True)])


def _marked(text: str) -> Markup:
    """Text with its code as elements."""
    return together(element("code", part) if at % 2 else part for at, part in enumerate(text.split("`")))
