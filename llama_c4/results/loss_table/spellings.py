"""Give equal values in a loss table one spelling, so that `lr=4e-3` and `lr=0.004` are the same recipe."""

import re
from collections import defaultdict
from collections.abc import Hashable, Sequence
from decimal import Decimal

from llama_c4.config.fields import get_legacy_defaults
from llama_c4.results.loss_table.names import find_config_key, fold
from llama_c4.results.loss_table.parsing import Row, format_cell
from llama_c4.results.loss_table.rows import NUMBER_PATTERN, parse_number

_VERSION_PATTERN = re.compile(r"(?<![\d.])[1-9]\d?\.[1-9]0(?![\deE])")
# Versions (v1.10, 2.1.10) and digits followed by letters (hashes, 20m) are text.
_NUMBER_IN_NAME = re.compile(
    rf"(?<![A-Za-z\d.])(?!v\d)([A-Za-z]*|[A-Za-z][\w.]{{0,80}}=-?)((?>{NUMBER_PATTERN}))(?![A-Za-z\d.])"
)


def normalize_number(text: str, has_decimal_comma: bool) -> str:
    """Remove thousands separators and a trailing `.0`, and use a decimal point. Other text is unchanged."""
    thousands_separator = "." if has_decimal_comma else ","
    decimal_mark = "," if has_decimal_comma else "."
    if re.fullmatch(rf"[1-9]\d{{0,2}}([ {thousands_separator}]\d{{3}})+([{decimal_mark}]\d+)?", text):
        text = re.sub(f"[ {thousands_separator}]", "", text)
    if parse_number(text) is None:
        return text
    text = text.replace(",", ".").removeprefix("+")
    return re.sub(r"(?<=\d)\.0*$", "", text)


def read_column(rows: list[Row], index: int, name: str, has_decimal_comma: bool) -> list[str]:
    """Read the cells of a column, normalizing equal values to the same spelling."""
    # Runs from before a setting was introduced have an empty cell, which stands for the setting's legacy default.
    config_key = find_config_key(name) or ""
    default = format_cell(get_legacy_defaults().get(config_key))
    cells = [row.cells[index] or default for row in rows]

    integer_part = r"\d+" if has_decimal_comma else "0"
    decimal_comma = re.compile(rf"(=-?{integer_part}),(?=\d+([eE][-+]?\d+)?($| |,\D))")
    cleaned = {}
    for cell in set(cells):
        text = re.sub(r"(?<=\w) ?= ?(?=[-\w.])", "=", cell)  # `lr = 0,1` becomes `lr=0,1`
        text = decimal_comma.sub(r"\1.", text)  # and then `lr=0.1`
        if fold(name) != "recipe":
            text = text.lower() if text.lower() in ("true", "false") else normalize_number(text, has_decimal_comma)
        cleaned[cell] = text
    return unify_spellings([cleaned[cell] for cell in cells])


def unify_spellings(texts: list[str]) -> list[str]:
    """Normalize equal numbers, and names that differ only in the order of KEY=VALUE parts, to their first spelling.

    For example, after `lr=4e-3 wd=0.1`, the text `wd=0.1 lr=0.004` also becomes `lr=4e-3 wd=0.1`.
    """
    numbers: dict[tuple[str, Decimal], str] = {}

    def unify_number(match: re.Match[str]) -> str:
        prefix, number = match[1], match[2]
        return numbers.setdefault((prefix, Decimal(number)), match[0])

    spellings: dict[tuple[str, ...], str] = {}
    unified = {}
    for text in dict.fromkeys(texts):
        spelled = _NUMBER_IN_NAME.sub(unify_number, text)
        parts = re.split(r",? |,(?=[\w.]+=)", spelled)
        ordered = sorted(parts, key=lambda part: part.rpartition("=")[0])
        unified[text] = spellings.setdefault(tuple(ordered), spelled)
    return [unified[text] for text in texts]


def check_similar_names(recipes: list[str]) -> list[str]:
    """Warn about recipes such as `Muon` and `muon.`, which may be meant as one."""
    by_case = defaultdict(list)
    for recipe in dict.fromkeys(recipes):
        folded = re.sub(r"[.,;](?= |$)", "", recipe.casefold())
        by_case[folded].append(repr(recipe))
    similar = [" and ".join(group) for group in by_case.values() if len(group) > 1]
    if not similar:
        return []
    return [f"recipes that differ only in case or final punctuation are kept separate: {'; '.join(similar)}"]


def separate_versions(recipes: list[str], spellings: list[str], seeds: Sequence[Hashable]) -> list[str]:
    """Warn about names such as 2.1 and 2.10, which are equal as numbers but may be different versions.

    If runs under the two spellings share a seed, they cannot be one recipe, so `recipes` is edited in place to separate
    them.
    """
    rows_by_recipe = defaultdict(list)
    for position, recipe in enumerate(recipes):
        rows_by_recipe[recipe].append(position)

    warnings = []
    for group in rows_by_recipe.values():
        versions = {tuple(_VERSION_PATTERN.findall(spellings[position])) for position in group}
        if len(versions) == 1:
            continue
        formatted = " and ".join(dict.fromkeys(repr(spellings[position]) for position in group))
        if len({seeds[position] for position in group}) == len(group):
            warnings.append(f"{formatted} are one recipe; if they are versions, write them like v2.10")
            continue
        warnings.append(f"{formatted} share a seed, so they are read as different versions")
        for position in group:
            recipes[position] = spellings[position]
    return warnings
