"""Find the recipes that `compare --baseline` and `--speedup` name."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.results.runs.final_losses import Recipe, label_by_settings


def match_labels(text: str, recipes: Sequence[Recipe]) -> list[str]:
    """List the labels that have all space-separated parts of `text`. A study's recipes also match by their settings."""
    parts = set(text.split())
    if labels := [recipe.label for recipe in recipes if parts <= set(recipe.label.split())]:
        return labels
    by_settings = zip(recipes, label_by_settings(recipes), strict=True)
    return [recipe.label for recipe, relabeled in by_settings if parts <= set(relabeled.label.split())]


def find_baseline(text: str, recipes: Sequence[Recipe]) -> str:
    """Return the label that equals `text`, or else the only label that matches it. Raises DataError."""
    labels = [recipe.label for recipe in recipes]
    matches = [text] if text in labels else match_labels(text, recipes)
    if len(matches) != 1:
        raise DataError(
            f"--baseline {text!r}: matches {len(matches)} recipes; expected one. Pass a label, or space-separated "
            f"parts that only one label has. The labels are: {', '.join(map(repr, labels))}."
        )
    return matches[0]
