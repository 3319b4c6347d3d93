"""Round the long values of a search, such as `lr=0.00016334587611069497`, in text that people read.

Labels stay exact until they are displayed, because JSON, CSV, `--baseline` and `--label` identify recipes by them.
"""

import re
from collections.abc import Sequence

from llama_c4.results.report.private_paths import map_text
from llama_c4.results.runs.final_losses import Recipe
from llama_c4.results.runs.run_summary import RunSummary

MIN_DIGITS = 4
MAX_TYPED_DIGITS = 10
"""A value with at most this many significant digits, such as 0.0009765625, was probably typed, and is not rounded."""
_NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?(?:[eE][-+]?\d+)?(?!\w)")
_COMMAND_OR_WORD = re.compile(r"llama-c4 [^`\n]*|[^\s`]+")


def round_values[Content](content: Content, sources: Sequence[Recipe | RunSummary]) -> Content:
    """Copy blocks, charts or text, with the long values of the sources' settings rounded.

    Paths, the runs' names and commands stay exact. A command extends from `llama-c4` to a backtick or its line's end.
    """
    short_texts = _shorten_values(sources)
    if not short_texts:
        return content
    run_names: set[str] = set()
    for source in sources:
        runs = source.runs if isinstance(source, Recipe) else [source]
        run_names.update(run.name for run in runs)

    def round_word(match: re.Match[str]) -> str:
        word = match[0]
        if word.startswith("llama-c4 ") or "/" in word or word in run_names:
            return word
        return _NUMBER.sub(lambda number: short_texts.get(float(number[0]), number[0]), word)

    return map_text(content, lambda text: _COMMAND_OR_WORD.sub(round_word, text))


def is_long(value: float) -> bool:
    """Check whether a value has more digits than people type."""
    return not value.is_integer() and _round(value, MAX_TYPED_DIGITS) != value


def _shorten_values(sources: Sequence[Recipe | RunSummary]) -> dict[float, str]:
    """Map the magnitude of each long value to its rounded text. A value may be in a list, or in a table's text."""
    texts_by_key: dict[str, set[str]] = {}
    for source in sources:
        for key, setting in source.settings.items():
            texts_by_key.setdefault(key, set()).add(str(setting))

    short_texts: dict[float, str] = {}
    for texts in texts_by_key.values():
        values = sorted({float(number) for number in _NUMBER.findall(" ".join(texts))})
        for index, value in enumerate(values):
            if not is_long(value):
                continue
            neighbours = {*values[max(0, index - 1) : index + 2]} - {value}
            text = str(_round_apart(value, neighbours))
            short_texts[value] = max(text, short_texts.get(value, ""), key=len)  # two settings may share a value
            in_label = _round(value, 12)  # see `format_label`
            if is_long(in_label):
                short_texts.setdefault(in_label, text)
    return short_texts


def _round_apart(value: float, neighbours: set[float]) -> float:
    """Round to the fewest digits that distinguish a value from its neighbours, and keep 1 - β to within 5%."""
    for digits in range(MIN_DIGITS, 17):
        rounded = _round(value, digits)
        is_distinct = all(_round(other, digits) != rounded for other in neighbours)
        if is_distinct and abs(rounded - value) <= 0.05 * abs(1 - value):
            return rounded
    return value


def _round(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")
