"""The text of command-line overrides: what kind each one is, and the form in which Hydra keeps it as it was meant.

An override is a choice of a group (`model=50m`) or a value of a key (`optim.lr=1e-3`). `+` and `++` before a key mean
the same as nothing: every key is checked against the schema, so none can be added. A value of a text field is put in
quotes before Hydra parses it, because its grammar would read a name such as `1E234` as a number.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path

from llama_c4.config.alternatives import displaced
from llama_c4.config.conf_files import CONTROL, LAUNCH, WIDEN, group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import branches, is_text_key, is_text_list, leaves, nullable_branches, setting_of
from llama_c4.config.own_folders import folders_of, is_folder_word
from llama_c4.config.wording import odd_characters, visible

# Other spellings of a key, from the seed documents and the published commands.
ALIASES = {"training.tokens_per_parameters": "training.tokens_per_parameter"}
# What a size or a topology brings as its recipe, with the setting that a user changes instead.
PRESET_KEYS = {
    "lr": "optim.lr",
    "beta1": "optim.beta1",
    "beta2": "optim.beta2",
    "batch_tokens": "training.batch_tokens",
    "micro_batch_size": "training.micro_batch_size",
    "packed_total_tokens": "training.total_tokens",
    "packed_epoch_tokens": "training.epoch_tokens",
}
_TEXT_FUNCTIONS = re.compile(r"(choice|shuffle|sort|tag|str)\((.*)\)", re.DOTALL)
HYDRAS_PLACES = ("hydra.job.chdir", "hydra.run.", "hydra.sweep.", "hydra.output_subdir")
"""Settings of Hydra for the folders of jobs."""
_SPACED = re.compile(r"[^\0]*(?:(?:\0[=,]\0?|[=,]\0)(?![^\0]*=)[^\0]+)+")
"""Words, a NUL between two, that are one with spaces around `=` or `,`."""
_NOT_TEXT = re.compile(r"(?<![^,(\s])([-+]?\.?\d[\d_.]*(e[-+]?\d+)?|true|false|inf|nan)(?![^,)\s])", re.IGNORECASE)
"""A choice such as `1e-3`, which Hydra parses as a number or boolean unless it is quoted."""
_KEY = re.compile(r"[A-Za-z_][\w-]*([./][\w-]+)*")


@dataclass(frozen=True)
class Override:
    """One override: the canonical key, the value as it was typed, and the value in quotes where it is text."""

    text: str
    key: str
    value: str

    @property
    def is_group(self) -> bool:
        return self.key in group_choices()

    @property
    def is_hydra(self) -> bool:
        return self.key.startswith(("hydra.", "hydra/"))

    @property
    def for_hydra(self) -> str:
        """The override in Hydra's grammar: forced where it is a key, text in quotes."""
        if self.is_group:
            return f"{self.key}={_NOT_TEXT.sub(lambda match: repr(match[0]), self.value)}"
        if self.is_hydra:
            return f"{self.key}={self.value}"
        is_text, lists = is_text_key(self.key), is_text_list(self.key)
        return f"++{self.key}={quote_text(self.value, lists=lists) if is_text else self.value}"


@dataclass
class Request:
    """What a list of overrides asks for, and what is wrong with it as text.

    Attributes:
        folders: A user's own, whose YAML files are choices too.
        choices: Group → its override, the last one typed.
        values: Dotted key → its override, the last one typed.
        hydra: Overrides of Hydra's own settings.
        faults: One message for every override that cannot be used; it appears nowhere else.
    """

    folders: list[Path] = field(default_factory=list)
    choices: dict[str, Override] = field(default_factory=dict)
    values: dict[str, Override] = field(default_factory=dict)
    hydra: list[Override] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)

    @property
    def displaced(self) -> list[str]:
        """The keys that are null because another one says the same thing, as `training.total_tokens` the budget."""
        values = {key: o.value.strip() for key, o in self.values.items()}
        return displaced({key: None if value.lower() == "null" else value for key, value in values.items()})

    @property
    def for_hydra(self) -> list[str]:
        return [o.for_hydra for o in (*self.choices.values(), *self.values.values(), *self.hydra)]


def read_overrides(texts: Iterable[str]) -> Request:
    """Sort overrides into choices, values and Hydra's own; a repeated one replaces the former, as in Hydra."""
    request = Request()
    texts = list(texts)
    if spaced := _SPACED.findall("\0".join(texts)):
        ways = {words.replace("\0", " "): words.replace("\0", "") for words in spaced}
        request.faults += [f"{text}: no spaces stand around = and ,; type {word}" for text, word in ways.items()]
        texts = [text for text in _SPACED.sub("", "\0".join(texts)).split("\0") if text]
    for text in texts:
        if is_folder_word(text):
            try:
                request.folders += folders_of(text)
            except ConfigError as error:
                request.faults += error.faults
            continue
        if fault := _fault_of_text(text):
            request.faults.append(fault)
            continue
        name = _name_in(text)
        override = Override(text, ALIASES.get(name, name), text.split("=", 1)[1])
        former = request.values.get(override.key)
        if former is not None and _name_in(former.text) != name:
            request.faults.append(_set_twice(text, former))
        elif override.is_hydra:
            request.hydra.append(override)
        else:
            (request.choices if override.is_group else request.values)[override.key] = override
    for whole in sorted(nullable_branches() & request.values.keys()):
        single = [one.text for one in request.values.values() if one.key.startswith(f"{whole}.")]
        request.faults += [_set_twice(text, request.values[whole]) for text in single]
    return request


def _name_in(text: str) -> str:
    return text.lstrip("+").split("=", 1)[0].strip()


def _set_twice(text: str, other: Override) -> str:
    return f"{text}: {other.text} sets it as well; leave one of them out"


def _fault_of_text(text: str) -> str | None:
    """Why an override cannot be used whatever the configuration says; None where it can."""
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:
        return f"{text.encode('utf-8', 'backslashreplace').decode()}: is not UTF-8 text; type the value in UTF-8"
    if text.startswith("~"):
        return (
            f"{text}: no key can be taken away, a configuration has them all; set the key, to null where it allows that"
        )
    if "=" not in text:
        return f"{text}: is not KEY=VALUE; {_instead_of(text)}"
    key = _name_in(text)
    if "@" in key:
        return f"{text}: the place of a group is fixed; type {key.split('@')[0]}={text.split('=', 1)[1]}"
    if not _KEY.fullmatch(key):
        return f"{text}: {key!r} is not a key; type GROUP=CHOICE or a dotted key such as optim.lr=0.001"
    return _fault_of_place(text, key) or _fault_of_characters(text, key)


def _fault_of_characters(text: str, key: str) -> str | None:
    """Characters that came with a paste or a script from Windows; texts may have any but a line's end."""
    value = text.split("=", 1)[1]
    odd = odd_characters(value[-1:] if is_text_key(key) and value.endswith("\r") else "" if is_text_key(key) else value)
    if not odd:
        return None
    way = "save the script with the line ends of Unix" if "\r" in odd else "type it anew with the keyboard's characters"
    return f"{visible(text)}: {' and '.join(odd.values())} cannot be part of a value; {way}"


def _fault_of_place(text: str, key: str) -> str | None:
    """Why no value can be put at a key; unknown keys are left to the schema, which knows the variant."""
    if key.startswith(("hydra.", "hydra/")) or key in group_choices():
        return None
    head, _, tail = key.partition(".")
    if head == LAUNCH:
        choice = text.split("=", 1)[1] if key == head else "slurm"
        return f"{text}: is of the jobs of a sweep and this is one run; add -m hydra/launcher={choice}, or leave it out"
    if head == WIDEN:
        return f"{text}: is of the grid of a sweep and this is one run; add -m, or leave it out"
    if head == "preset":
        ways = [PRESET_KEYS[tail]] if tail in PRESET_KEYS else list(PRESET_KEYS.values())
        return f"{text}: preset is what a size or a topology brings and cannot be set; set {' or '.join(ways)} itself"
    if head == CONTROL:
        return f"{text}: {CONTROL} is what a control brings and cannot be set; choose {CONTROL}=NAME"
    if "/" in key:
        return (
            f"{text}: no group is called {key.rsplit('/', 1)[0]}; the groups are {', '.join(sorted(group_choices()))}"
        )
    if key in branches().keys() - nullable_branches():
        inner = [k for k in leaves() if k.startswith(f"{key}.")]
        return f"{text}: {key} holds keys and is no value; set them one by one: {', '.join(inner)}"
    leaf = next((k for k in leaves() if key.startswith(f"{k}.") and k != setting_of(key)), None)
    return None if leaf is None else f"{text}: {leaf} is a single value and holds no keys; type {leaf}=VALUE"


def _instead_of(word: str) -> str:
    for group, names in group_choices().items():
        if word in (group, *names):
            return f"type {group}={word if word in names else '|'.join(names)}"
    return f"type {suggest_keys(word) or 'GROUP=CHOICE or a dotted key such as optim.lr'}=VALUE"


def suggest_keys(key: str) -> str:
    """Keys that a mistyped one may have meant, joined by `or`; empty where nothing is near."""
    known = [*leaves(), *group_choices()]
    last = key.rsplit(".", 1)[-1]
    same_end = [k for k in known if k.rsplit(".", 1)[-1] == last]
    ends = {k.rsplit(".", 1)[-1]: k for k in known}
    near_end = [ends[e] for e in get_close_matches(last, ends, n=2, cutoff=0.75)]
    nearest = get_close_matches(key, same_end, n=1, cutoff=0.85)  # many groups of Adam have the same settings
    return " or ".join(nearest or same_end[:3] or get_close_matches(key, known, n=2, cutoff=0.75) or near_end)


def sweep_fault(override: Override, *, has_workers: bool = False) -> str:
    """The message for several values where one run was asked for, perhaps one of packed workers."""
    found = leaves().get(override.key, ())
    ways = ["add -m to run one job a value"]
    if any(int in leaf.types for leaf in found) and re.fullmatch(r"\d{1,3}(,\d{3})+", override.value):
        ways = [f"type {override.key}={override.value.replace(',', '')}", f"or {ways[0]}"]
    if has_workers and any(leaf.is_per_worker for leaf in found):
        ways.append(f"or put one for each worker in brackets: {override.key}=[{override.value}]")
    if any(leaf.is_list for leaf in found):
        ways.append(f"or put a list in brackets: {override.key}=[{override.value}]")
    if is_text_key(override.key):
        ways.append(f"or put a text with commas in quotes: {override.key}='\"{override.value}\"'")
    return f"{override.key}={override.value} is several values and this is one run; {', '.join(ways)}"


def quote_text(raw: str, *, lists: bool = True) -> str:
    """A value of a text field with every bare word in quotes, also inside sweeps, lists and `choice(…)`.

    `null`, quoted words, interpolations (`${…}`) and words with Hydra's backslash escapes stay as they are. Without
    `lists` a word in brackets is text, such as the token `[SEP]`.
    """
    parts = split_top_level(raw)
    if len(parts) > 1:
        return ",".join(quote_text(part, lists=lists) for part in parts)
    word = raw.strip()
    call = _TEXT_FUNCTIONS.fullmatch(word)
    if call:
        return f"{call[1]}({quote_text(call[2], lists=lists)})"
    if lists and word.startswith("[") and word.endswith("]"):
        return f"[{quote_text(word[1:-1])}]"
    if not word or word[0] in "'\"" or word.lower() == "null" or "${" in word or "\\" in word:
        return word
    mark = '"' if "'" in word else "'"
    return mark + (word.replace(mark, "\\" + mark) if mark in word else word) + mark


def split_top_level(raw: str) -> Sequence[str]:
    """Split at commas that stand outside of quotes and brackets. A quote opens only at the start of a word."""
    parts, start, depth, quote, fresh, skip = [], 0, 0, "", True, False
    for i, char in enumerate(raw):
        if skip:
            skip = False
        elif char == "\\":
            skip, fresh = True, False
        elif quote:
            quote = "" if char == quote else quote
        elif char in "'\"" and fresh:
            quote, fresh = char, False
        elif char in "([{":
            depth, fresh = depth + 1, True
        elif char in ")]}":
            depth, fresh = depth - 1, False
        elif char == "," and depth <= 0:
            parts.append(raw[start:i])
            start, fresh = i + 1, True
        elif not char.isspace():
            fresh = char in ",:"
    return [*parts, raw[start:]]
