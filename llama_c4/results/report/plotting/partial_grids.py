"""Apply the rule of `design.py` to the figures of runs that are not a full grid, such as an ablation or a search."""

from collections.abc import Sequence
from itertools import combinations

from llama_c4.results.comparability.design import Design, read_design
from llama_c4.results.curve_frame import to_column
from llama_c4.results.report.plotting.encoding import Rows, to_label_column
from llama_c4.results.report.plotting.notes import is_named_by
from llama_c4.results.rounding import is_long
from llama_c4.results.runs.final_losses import Recipe, split_by_recipe
from llama_c4.results.runs.run_summary import ARM_KEY, RunSummary
from llama_c4.results.runs.setting_values import determines

MAX_ABLATION_RECIPES = 25


def read_figure_design(runs: Sequence[RunSummary]) -> Design | None:
    """Read the design of runs, all of which count as tried. Its labels are their `RunSummary.recipe`.

    Returns:
        None for a study, whose arms include their tuned settings.
    """
    if all(run.study_role or ARM_KEY in run.settings for run in runs):
        return None
    recipes = [Recipe(label, {0: 0.0}, seeds[0].settings, seeds) for label, seeds in split_by_recipe(runs).items()]
    return read_design(recipes)


def read_partial_design(runs: Sequence[RunSummary]) -> Design | None:
    """Call `read_figure_design`, but return None also for a full grid, which allows every comparison."""
    design = read_figure_design(runs)
    return None if design is None or design.is_full_grid else design


def has_sampled_values(design: Design) -> bool:
    """Check whether most recipes have their own value of some setting, with more digits than anyone types."""
    for key in design.keys:
        values = [settings.get(key) for settings in design.settings.values()]
        long_values = {value for value in values if isinstance(value, float) and is_long(value)}
        if 2 * len(long_values) > len(values):
            return True
    return False


def is_search(design: Design) -> bool:
    """Check whether values were sampled, or most recipes differ from every other in several settings."""
    if has_sampled_values(design):
        return True
    on_lines: set[str] = set()
    for key in design.keys:
        on_lines.update(label for label in design.values if len(design.find_line(label, (key,))) > 1)
    return 2 * len(on_lines) < len(design.values)


def find_ablation_baseline(design: Design) -> str | None:
    """Find the recipe from which every other differs in one setting. Colours and dashes suffice for two settings."""
    if len(design.keys) < 3 or len(design.values) > MAX_ABLATION_RECIPES:
        return None
    for label in design.values:
        changes = {design.list_differences(label, other) for other in design.values if other != label}
        if len(changes) > 2 and all(len(keys) == 1 for keys in changes):
            return label
    return None


def find_confounders(design: Design, drawn: Sequence[RunSummary], rows: Rows, columns: Sequence[str]) -> list[str]:
    """List the columns that a figure must also name, lest a reader credit their effects to the `columns` it shows.

    None are needed if every two drawn recipes differ only in what is shown, or were tried with each other's values.
    """
    recipes = dict.fromkeys(run.recipe for run in drawn)
    visible = _find_visible_keys(design, rows, columns)
    if visible == set(design.keys):
        return []

    confounders: set[str] = set()
    for a, b in combinations(recipes, 2):
        differences = design.list_differences(a, b)
        hidden = [key for key in differences if key not in visible]
        if confounders.issuperset(hidden):
            continue
        shown = [key for key in differences if key in visible]
        # Points of different lines at different x are comparable if both were tuned over the hidden settings.
        crossed = shown if len(shown) == 1 else hidden
        if not all(design.find_crossing(a, b, (key,)) for key in crossed):
            confounders.update(hidden)
        if len(confounders) + len(visible) == len(design.keys):
            break
    return [to_label_column(key) for key in design.keys if key in confounders]


def list_hidden_columns(design: Design, rows: Rows, columns: Sequence[str]) -> list[str]:
    """List the columns of the design's settings that `columns` do not show."""
    visible = _find_visible_keys(design, rows, columns)
    return [to_label_column(key) for key in design.keys if key not in visible]


def _find_visible_keys(design: Design, rows: Rows, columns: Sequence[str]) -> set[str]:
    """Find the design's settings that columns show. Any other column, such as `run`, shows those that it determines."""
    visible: set[str] = set()
    for column in columns:
        keys = [key for key in design.keys if is_named_by(to_column(key), column)]
        if not keys:
            keys = [key for key in design.keys if determines(list(rows.values()), [column], to_label_column(key))]
        visible.update(keys)
    return visible
