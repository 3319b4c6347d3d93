"""A view of a study, by `--arms` or `--cache`: read it, state its limits, and keep it off the study's files."""

from collections.abc import Collection, Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import escape_control_characters, quote_path
from llama_c4.launch.campaign.paths import COMPARISON_FILE, PRESETS_FOLDER, REPORT_FILE
from llama_c4.results.report.figure_files import locate_figures
from llama_c4.tuning.results import TuningResults, collect_results
from llama_c4.tuning.storage import read_study


def read_view(folder: Path, options: Sequence[str], cache_dir: Path | None = None) -> TuningResults:
    """Read the results of the arms that the values of `--arms` name, or of all arms without any. Writes nothing.

    Args:
        cache_dir: The value of `--cache`.
    Raises:
        UserError: A name is unknown, empty or repeated, a run has no loss on the cache, or a file is corrupt.
    """
    study = read_study(folder)
    return collect_results(study, parse_arms(options, study.tuning.definition.arms), cache_dir)


def parse_arms(options: Sequence[str], arms: Collection[str]) -> list[str]:
    """Split the values of `--arms` at their commas. A name may have commas too, so the longest match wins."""
    selected: list[str] = []
    for option in options:
        parts = option.split(",")
        while parts:
            candidates = [",".join(parts[:count]).strip() for count in range(len(parts), 0, -1)]
            name = next((candidate for candidate in candidates if candidate in arms), parts[0].strip())
            if name not in arms or name in selected:
                problem = "is repeated" if name in selected else "is not an arm"
                message = f"--arms {option}: {name!r} {problem}. Expected some of {', '.join(map(repr, arms))}"
                raise ConfigError(escape_control_characters(f"{message}, with commas and the reference first."))
            selected.append(name)
            parts = parts[name.count(",") + 1 :]
    return selected


def describe_hidden_arms(results: TuningResults) -> list[str]:
    """State that a view omits arms, and that its tests still count them. Empty if it shows all arms."""
    num_arms = len(results.tuning.definition.arms)
    if len(results.arms) == num_arms:
        return []
    note = f"Shown: {len(results.arms)} of the study's {num_arms} arms."
    if any(row.contrast for row in results.rows):
        note += f" The CIs are adjusted for all {num_arms}."
    return [note]


def describe_cache(results: TuningResults) -> list[str]:
    """State what was not repeated on another cache, and what its intervals omit. Empty for the validation split."""
    if results.cache is None:
        return []
    corpus = f"{results.cache.name} ({results.cache.num_targets:,} tokens)"
    note = f"The losses are on {corpus}, with the settings that were tuned on the validation split."
    if any(row.contrast for row in results.rows):
        note += " The CIs use that split's tuning error, and cover neither another sample of the text nor retuning."
    return [note]


def describe_missing_speedups(results: TuningResults, baseline: str) -> list[str]:
    """Explain why a view with another reference has no speedups, if the study has any. `baseline` is its label."""
    has_long_runs = any(key.role == "long" for key in results.plan.runs)
    has_differences = any(row.contrast for row in results.rows)
    if results.cache or results.reference == results.tuning.baseline or not (has_long_runs and has_differences):
        return []
    return [f"No speedups: they need longer runs of the reference, which only the baseline, {baseline}, has."]


def check_view_output(folder: Path, out: Path, *, is_page: bool = False) -> None:
    """Raise ConfigError if a view's file, or the figures of its page, would replace files of the whole study."""
    report = folder / REPORT_FILE
    own_paths = [report, locate_figures(report), folder / COMPARISON_FILE, folder / PRESETS_FOLDER]
    own_paths += [*folder.glob("*.yaml"), *folder.glob("*.json")]  # its definition and records
    targets = [out]
    if is_page and out.name:
        targets.append(locate_figures(out))
    for own_path in own_paths:
        if any(_normalize(target).is_relative_to(_normalize(own_path)) for target in targets):
            example = folder / ("view.html" if is_page else "view.pdf")
            raise ConfigError(
                f"--out {out}: with --arms or --cache, this would write to {own_path}, which belongs to the whole "
                f"study. Choose another name, such as {quote_path(example)}."
            )


def _normalize(path: Path) -> Path:
    """Resolve links and ignore the case, as the file system of macOS does."""
    return Path(str(path.resolve()).casefold())
