"""Split recipes by *scale*: a model size together with a token budget. Only recipes of one scale compete.

The size is the model's depth and widths, or the preset that has them. The budget is the one that the user has set. An
option that changes the parameters or the FLOPs, such as QK-norm, grouped queries or the batch size, stays in its scale.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

from llama_c4.config.conf_files import SHAPE_FIELDS, get_model_names
from llama_c4.config.formatting import format_tick
from llama_c4.results.caveats import TOKEN_TOLERANCE
from llama_c4.results.comparability.design import MODEL_SIZE_PATTERN
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.runs.final_losses import Recipe, group_by_recipe
from llama_c4.results.runs.labels import format_label, join_label, parse_label, rename_label
from llama_c4.results.runs.run_summary import RunSummary
from llama_c4.results.runs.setting_values import Settings, find_differing_keys

PARAMETER_TOLERANCE = 0.1
"""A custom model has the size of another architecture if their parameters are equal within this fraction."""
_BUDGET_KEY = re.compile(r"(training\.)?(tokens_per_parameter|tpp|(total_)?(tokens|updates|steps))")
_BUDGET_UNITS = {
    "training.tokens_per_parameter": "tokens per parameter",
    "training.total_tokens": "tokens",
    "training.total_updates": "updates",
}
_SIZE_NAME = re.compile(r"(?<![a-z\d])(\d[\d.]*[kmb]|tiny|x*small|medium|x*large)(?![a-z])", re.IGNORECASE)
_NAME_KEYS = ("model", "model.name")
_OTHER_DIMENSIONS = ("intermediate_size", "mlp_width", "num_hidden_layers")
_UNITS = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9}


@dataclass(frozen=True)
class Scale:
    """The recipes of one scale and corpus.

    Attributes:
        name: What distinguishes the scale from the others, such as `20m, 40 tokens per parameter`.
        recipe_set: Its recipes, with the labels and the tests that they would have alone in a folder.
        whole: The set that they were taken from.
        whole_labels: Each label of `recipe_set` → the recipe's label in `whole`.
    """

    name: str
    recipe_set: RecipeSet
    whole: RecipeSet
    whole_labels: dict[str, str]

    @property
    def has_rivals(self) -> bool:
        return len(self.recipe_set.recipes) > 1


def split_by_scale(recipe_sets: Sequence[RecipeSet]) -> list[Scale]:
    """Split sets into their scales, largest first.

    Returns:
        Nothing if there is one scale; if each has one recipe, so that the scale is what is compared; and for a study or
        a campaign, which have their own stages.
    """
    runs = [run for whole in recipe_sets for run in whole.runs]
    if runs and (all(run.study_role for run in runs) or all(map(is_in_campaign, runs))):
        return []
    groups = group_by_scale([recipe for whole in recipe_sets for recipe in whole.recipes])
    if len(groups) < 2:
        return []

    scales = []
    for name, group in zip(_name_scales(groups), groups, strict=True):
        member_ids = set(map(id, group))  # two corpora may have the same labels
        for whole in recipe_sets:
            if members := [recipe for recipe in whole.recipes if id(recipe) in member_ids]:
                scales.append(_build_scale(name, members, whole))
    return scales if any(scale.has_rivals for scale in scales) else []


def group_by_scale(recipes: Sequence[Recipe]) -> list[list[Recipe]]:
    """Group recipes by their scale, largest first."""
    exact_groups: dict[str, list[Recipe]] = {}
    for recipe in recipes:
        exact_groups.setdefault(repr(sorted(_read_scale(recipe).items())), []).append(recipe)

    groups: list[list[Recipe]] = []
    for members in sorted(exact_groups.values(), key=len, reverse=True):
        for group in groups:
            if _have_same_size(group[0], members[0]) and _have_same_budget(group, members):
                group.extend(members)
                break
        else:
            groups.append(members)
    return _sort_largest_first(groups)


def is_shape_key(key: str) -> bool:
    """Check whether a setting, or a key in a table's label, selects the model or belongs to its shape."""
    return key in _NAME_KEYS or key.removeprefix("model.") in SHAPE_FIELDS or _is_dimension(key)


def is_scale_key(key: str) -> bool:
    return is_shape_key(key) or bool(_BUDGET_KEY.fullmatch(key))


def is_in_campaign(run: RunSummary) -> bool:
    return any((folder / "campaign.yaml").is_file() for folder in run.path.parents[:3])


def _remove_scale(label: str) -> str:
    """Remove the parts of a label that state the size or the budget."""
    parts = parse_label(label)
    return join_label({key: text for key, text in parts.items() if not _states_scale(key, text)})


def _states_scale(key: str, text: object) -> bool:
    """Check a part of a label, such as `20m`, `model=20m`, `n_layer=6` or `tokens=1e9`, but not `model=mamba`."""
    if text is ...:
        return bool(MODEL_SIZE_PATTERN.fullmatch(key))
    if key in _NAME_KEYS:
        return bool(_SIZE_NAME.search(str(text)))
    return _is_dimension(key) or bool(_BUDGET_KEY.fullmatch(key))


def _is_dimension(key: str) -> bool:
    if "." in key and not key.startswith("model."):
        return False
    return key.endswith(_OTHER_DIMENSIONS) or bool(MODEL_SIZE_PATTERN.fullmatch(f"{key}="))


def _have_same_size(a: Recipe, b: Recipe) -> bool:
    """Compare the dimensions. A custom model has its own names and defaults for them, so its parameters count too."""
    has_same_dimensions = _read_size(a) == _read_size(b)
    has_custom_model = "custom" in (a.settings.get("model.name"), b.settings.get("model.name"))
    counts = [run.num_parameters for run in (*a.runs[:1], *b.runs[:1]) if run.num_parameters]
    if not has_custom_model or len(counts) < 2:
        return has_same_dimensions
    if a.settings.get("model.class_path") == b.settings.get("model.class_path"):
        return has_same_dimensions or counts[0] == counts[1]
    return math.isclose(counts[0], counts[1], rel_tol=PARAMETER_TOLERANCE)


def _have_same_budget(a: Sequence[Recipe], b: Sequence[Recipe]) -> bool:
    """Compare the settings, and then the tokens: packed workers have the usual budget in another unit."""
    if _read_budget(a[0]) == _read_budget(b[0]):
        return True
    return math.isclose(_count_tokens(a), _count_tokens(b), rel_tol=TOKEN_TOLERANCE)


def _read_scale(recipe: Recipe) -> Settings:
    return {**_read_size(recipe), **_read_budget(recipe)}


def _read_budget(recipe: Recipe) -> Settings:
    return {key: value for key, value in recipe.settings.items() if value and _BUDGET_KEY.fullmatch(key)}


def _read_size(recipe: Recipe) -> Settings:
    """Read the size in a preset's name, which `tiny` and `speedrun_tiny` share, or else the dimensions."""
    settings = recipe.settings
    if not recipe.runs:
        parts = {key: text for key, text in settings.items() if _states_scale(key, text)}
        return {key: text for key, text in parts.items() if not _BUDGET_KEY.fullmatch(key)}

    dimensions = {key: value for key, value in settings.items() if type(value) is int and _is_dimension(key)}
    shape_keys = [f"model.{field}" for field in SHAPE_FIELDS]
    shape = {key: dimensions[key] for key in shape_keys if key in dimensions}  # the heads only divide the width
    if not shape:  # a custom model, which may have dimensions with unknown names
        size_name = _SIZE_NAME.search(recipe.runs[0].choices.get("model", ""))
        return {"model.name": size_name[0], **dimensions} if size_name else dimensions

    for preset_shape, preset in get_model_names().items():
        if shape.items() <= dict(zip(shape_keys, preset_shape, strict=True)).items():
            size_name = _SIZE_NAME.search(preset)
            return {"model.name": size_name[0] if size_name else preset}
    return shape


def _count_tokens(recipes: Sequence[Recipe]) -> float:
    """Compute the median number of tokens in some recipes' budgets; NaN if it is unknown, as for a table."""
    counts = []
    for recipe in recipes:
        settings = recipe.settings
        parameters = recipe.runs[0].planned_parameters if recipe.runs else None
        if recipe.runs and (tokens := settings.get("training.total_tokens")):
            counts.append(tokens)
        elif recipe.runs and (updates := settings.get("training.total_updates")):
            counts.append(updates * settings["training.batch_tokens"])
        elif parameters and (ratio := settings.get("training.tokens_per_parameter")):
            counts.append(ratio * parameters)
    return median(counts) if counts else math.nan


def _sort_largest_first(groups: Sequence[list[Recipe]]) -> list[list[Recipe]]:
    """Sort scales by the parameters of their size, or else by the numbers in it, and then by their budget."""
    parameters: dict[str, int] = {}  # options change the count, so a size gets one for all its budgets
    for group in groups:
        size = repr(_read_size(group[0]))
        counts = [run.num_parameters or 0 for recipe in group for run in recipe.runs]
        parameters[size] = max([parameters.get(size, 0), *counts])

    def measure(group: Sequence[Recipe]) -> tuple[int, list[float], list[float]]:
        size = _read_size(group[0])
        tokens = _count_tokens(group)
        budget = _parse_numbers(_read_budget(group[0])) if math.isnan(tokens) else [tokens]
        return parameters[repr(size)], _parse_numbers(size), budget

    return sorted(groups, key=measure, reverse=True)


def _parse_numbers(settings: Settings) -> list[float]:
    matches = re.findall(r"(\d+(?:\.\d+)?(?:e[-+]?\d+)?)([kmb]?)", join_label(settings).lower())
    return [float(number) * _UNITS[unit] for number, unit in matches]


def _name_scales(groups: Sequence[Sequence[Recipe]]) -> list[str]:
    """Name scales by the settings in which they differ."""
    scales = [_read_scale(group[0]) for group in groups]
    if not groups[0][0].runs:
        return [join_label(scale) or "unknown" for scale in scales]
    differing = find_differing_keys([group[0].settings for group in groups])
    names = []
    for scale in scales:
        keys = [key for key in scale if key in differing or key in _NAME_KEYS]
        parts = [format_label(scale, [key for key in keys if key not in _BUDGET_UNITS])]
        for key, unit in _BUDGET_UNITS.items():
            if key in keys:
                rounded = float(f"{scale[key]:.3g}")
                parts.append(f"{format_tick(rounded)} {unit}")
        names.append(", ".join(filter(None, parts)) or "unknown")
    return names


def _build_scale(name: str, members: Sequence[Recipe], whole: RecipeSet) -> Scale:
    runs = [run for recipe in members for run in recipe.runs]
    renames = runs[0].renames if runs else {}
    labels = [recipe.label for recipe in group_by_recipe(runs)] or [_remove_scale(recipe.label) for recipe in members]

    recipes = []
    whole_labels = {}
    for label, recipe in zip(labels, members, strict=True):
        is_renamed = recipe.label in renames.values()
        own_label = recipe.label if is_renamed or label in whole_labels else label
        recipes.append(replace(recipe, label=own_label))
        whole_labels[own_label] = recipe.label

    name = rename_label(name, renames)
    title = f"{name} on {whole.name}" if whole.name else name
    return Scale(name, replace(whole, recipes=recipes, name=title, notes=()), whole, whole_labels)
