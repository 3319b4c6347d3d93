"""Parse the values of `--label`, and apply them to runs."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import escape_control_characters
from llama_c4.results.runs.labels import STUDY_KEYS, label_runs, rename_label, sort_label
from llama_c4.results.runs.run_summary import ARM_KEY, RunSummary


def rename_runs(runs: Sequence[RunSummary], options: Sequence[str]) -> list[RunSummary]:
    """Apply the values of `--label` to runs, so that their recipes, tables and figures have the new names.

    If the options name settings instead of a study's arms, the runs are labelled by their settings.

    Raises:
        ConfigError: See `parse_renames`.
    """
    if not options:
        return list(runs)
    runs = choose_naming(runs, options)
    run_by_recipe = {run.recipe: run for run in runs}
    labels = label_runs(list(run_by_recipe.values()))
    renames = parse_renames(options, labels)
    return [replace(run, renames=renames) for run in runs]


def choose_naming(runs: Sequence[RunSummary], options: Sequence[str]) -> list[RunSummary]:
    """Remove the names of a study from runs if the values of `--label` refer to their settings instead."""
    if not options:
        return list(runs)
    run_by_recipe = {run.recipe: run for run in runs}
    labels = label_runs(list(run_by_recipe.values()))
    setting_labels = label_runs([remove_study_names(run) for run in run_by_recipe.values()])
    if refers_to_settings(options, labels, setting_labels):
        return [remove_study_names(run) for run in runs]
    return list(runs)


def remove_study_names(run: RunSummary) -> RunSummary:
    """Return a run that is labelled by its settings, instead of by its arm and size."""
    if ARM_KEY not in run.settings:
        return run
    return replace(run, settings={key: value for key, value in run.settings.items() if key not in STUDY_KEYS})


def refers_to_settings(options: Sequence[str], labels: Collection[str], setting_labels: Collection[str]) -> bool:
    """Check whether the values of `--label` apply only if a study's runs are labelled by their settings."""
    matches_labels = all(match_option(option, labels) for option in options)
    return not matches_labels and all(match_option(option, setting_labels) for option in options)


def match_option(option: str, labels: Collection[str]) -> list[tuple[str, str]]:
    """List each OLD with which an option can start, and the text of the labels that it would replace.

    The option `mup32=narrow` and the label `muon width=mup32` give `[("mup32", "width=mup32")]`.
    """
    parts = dict.fromkeys(" ".join(labels).split())
    candidates = [(text, text) for text in parts]
    for label in labels:
        start = option[: len(label)]
        if sort_label(start) == sort_label(label):
            candidates.append((start, label))
    for part in parts:
        _, _, value = part.partition("=")
        candidates.append((value, part))
    return [(old, text) for old, text in candidates if old and option.startswith(f"{old}=")]


def parse_renames(options: Sequence[str], labels: Collection[str]) -> dict[str, str]:
    """Parse OLD=NEW options as old text → new text, for `rename_label`. Both sides may contain `=`.

    OLD is a whole label, a part such as `cautious` or `lr=0.01`, or the name in a part, as `mup32` in `width=mup32`.

    Raises:
        ConfigError: An option matches none of `labels`, or two different labels would become the same.
    """
    parts = dict.fromkeys(" ".join(labels).split())
    renames: dict[str, str] = {}
    for option in options:
        matches = match_option(option, labels)
        longest = max((old for old, _ in matches), key=len, default="")
        new = option.removeprefix(f"{longest}=").strip()
        if not longest or not new:
            hint = f"OLD is one of: {', '.join(parts)}" if parts else "There is only one recipe, so remove the option"
            raise ConfigError(escape_control_characters(f"--label {option}: expected OLD=NEW. {hint}."))
        renames |= {text: new for old, text in matches if old == longest}

    label_by_new_name: dict[str, str] = {}
    for label in labels:
        new = rename_label(label, renames)
        other = label_by_new_name.setdefault(new, label)
        if other != label:
            raise ConfigError(f"--label: {other!r} and {label!r} would both be named {new!r}. Use different names.")
    return renames
