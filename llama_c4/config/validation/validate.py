"""A plain tree against the schema and the rules: every fault at once, each with its key, value, rule and way out."""

from __future__ import annotations

import copy
import json
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from fractions import Fraction
from functools import lru_cache
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.conf_files import LAUNCH, conf_dir, group_choices
from llama_c4.config.dotted_keys import at
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import (
    Leaf,
    branches,
    fields_of,
    leaf_of,
    leaves,
    nullable_branches,
    setting_of,
    variants_of,
)
from llama_c4.config.formatting import show, visible
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.group_choices import choice_for, way_to
from llama_c4.config.overrides.hints import suggest_keys
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.rules import check_rules
from llama_c4.config.yaml_io import read_tree

Tree = dict[str, Any]
FREE_FORM = "vars"
"""The top-level node that may hold anything, such as notes."""
UNKNOWN = "unexpected_keyword_argument"

PARAMETERS = "parameters are float32 (float64 with runtime.precision=float64); runtime.precision=bfloat16 is autocast"
ACCUMULATION = "it follows from training.batch_tokens and training.micro_batch_size"
LENGTH = "training.total_updates or training.total_tokens sets the length"
PASSES = (
    f"{LENGTH}, and data.passes how often it may take the same tokens; an epoch here is the stretch between two "
    "validations, training.epoch_tokens"
)
# Words of other systems, with what this one has instead.
ELSEWHERE = {
    "betas": "the two are optim.beta1 and optim.beta2",
    "learning_rate": "it is optim.lr",
    "max_norm": "it is optim.grad_clip",
    "param_dtype": PARAMETERS,
    "dtype": PARAMETERS,
    "grad_accum_steps": ACCUMULATION,
    "gradient_accumulation_steps": ACCUMULATION,
    "batch_size": "an update has training.batch_tokens targets, a forward pass training.micro_batch_size sequences",
    "max_steps": LENGTH,
    "steps": LENGTH,
    "epochs": PASSES,
    "num_epochs": PASSES,
    "max_epochs": PASSES,
    "dropout": "the model has none",
    "name": "a run is named by run.name",
    "launcher": "the jobs of a sweep have one, as -m hydra/launcher=submitit_slurm",
    "wandb": "it is logging.wandb.mode",
}

_LETTERS = {"K": 10**3, "M": 10**6, "G": 10**9, "B": 10**9, "T": 10**12}
_IN_QUOTES = re.compile(r"[-+]?[0-9.]+([eE][-+]?[0-9]+)?|true|false|null|\s.*|.*\s|", re.IGNORECASE | re.DOTALL)
"""Text of a YAML file that would be something else without quotes."""


@lru_cache(maxsize=1)
def _adapter() -> TypeAdapter[RunConfig]:
    return TypeAdapter(RunConfig)


class Wrong(NamedTuple):
    """A fault as pydantic finds it: its kind, the branch and the name in it, and the entry where a list has it."""

    kind: str
    branch: Tree
    name: str
    entry: int | None


@dataclass
class TreeCheck:
    """Pydantic finds the faults of a tree; here they get their words, and the fallback's value takes their place, so
    that the rules over several keys are checked too.

    Attributes:
        tree: Nested settings; changed in place.
        typed: Dotted key → value as the user typed it, for the messages.
        fallback: The tree without the typed values.
        is_saved: Whether the tree is that of a run, perhaps of an older version.
        unsure: Keys whose value here is not what the user meant; rules over them say nothing.
    """

    tree: Tree
    typed: Mapping[str, str]
    fallback: Tree
    is_saved: bool
    faults: list[str]
    unsure: set[str]

    def finish(self) -> RunConfig:
        """The configuration of the tree.

        Raises:
            ConfigError: With every fault of shape, type, bound and combination.
        """
        _fill(self.tree, self.fallback)
        told = self._check_variants()
        config, wrong = _validated(self.tree)
        if config is None:
            self._tell({key: fault for key, fault in wrong.items() if key not in told})
            config, _ = _validated(self.tree)
        if config is not None:
            self.faults += check_rules(config, typed=self.typed, unsure=self.unsure)
        if config is None or self.faults:
            raise ConfigError(*dict.fromkeys(self.faults))
        return config

    def _check_variants(self) -> set[str]:
        """Refuse a name of a variant whose keys were not chosen through the group; returns the keys of such names."""
        told: set[str] = set()
        for group, info in fields_of(RunConfig).items():
            inner, branch = variants_of(info), self.tree.get(group)
            if None in inner or not isinstance(branch, dict):
                continue
            name, chosen = branch.get("name"), at(self.fallback, f"{group}.name")
            own = name if chosen is None else chosen
            forms = [str(form) for form in inner if isinstance(own, str) and inner[form] is inner.get(own)]
            if not isinstance(name, str) or name not in forms:
                self.faults.append(_wrong_variant(group, name, chosen, list(map(str, inner)), forms))
                told |= {group, f"{group}.name"}
                branch["name"] = chosen
        self.unsure |= told
        return told

    def _tell(self, wrong: Mapping[str, Wrong]) -> None:
        # What lacks beside a mistyped key of a branch that may be null is no fault of its own.
        mistyped = {_above(key) for key, fault in wrong.items() if fault.kind == UNKNOWN} & nullable_branches()
        for key, (kind, branch, name, entry) in wrong.items():
            if kind == UNKNOWN:
                keys = _keys_under(key, branch.pop(name), self.typed)
                self.faults += [self._unknown(k) for k in keys if k not in self.unsure]
            elif kind == "missing":
                self.faults += [] if key in self.unsure or _above(key) in mistyped else [self._missing(key)]
            elif key not in leaves():
                self.faults.append(_no_branch(key, branch[name]))
            else:
                leaf = leaf_of(key, at(self.tree, f"{key.split('.')[0]}.name")) or leaves()[key][0]
                self.faults.append(self._wrong_value(leaf, branch[name], entry))
        for key, (kind, branch, name, _) in wrong.items():
            if (whole := _above(key)) in nullable_branches():  # its keys go together
                key, branch, name = whole, at(self.tree, _above(whole)), whole.rpartition(".")[2]
            elif kind == UNKNOWN:
                continue
            branch[name] = copy.deepcopy(at(self.fallback, key))
            self.unsure.add(key)

    def _missing(self, key: str) -> str:
        if key in nullable_branches():
            return f"{key} has no value; set {key}=null"
        if key not in leaves():
            return f"{key} is missing; choose it with {key}=CHOICE"
        new = ", or, if the setting is new, give its field in config/schema.py `before=VALUE`" if self.is_saved else ""
        return f"{key} has no value; it is {leaves()[key][0].rule}: set {key}=VALUE{new}"

    def _unknown(self, key: str) -> str:
        text = f"{key}={self.typed[key]}" if key in self.typed else visible(key)
        owners, group = _owners(key), key.split(".")[0]
        if key not in self.typed and group in group_choices() and group not in fields_of(RunConfig):
            return (
                f"{text}: {group} has no settings of its own; begin its file with the `# @package` line of the others"
            )
        if at(self.tree, f"{group}.name") == "custom":
            argument = f"{group}.init_args.{key.removeprefix(f'{group}.')}"
            return f"{text}: there is no setting {key}; an argument of the class is {argument}, or leave it out"
        if owners and at(self.tree, f"{group}.name") is not None:
            names = " and ".join(", ".join(form[:3]) + (", …" if len(form) > 3 else "") for form in owners)
            ways = " or ".join(f"{group}={choice_for(group, form[0])}" for form in owners)
            way = f"choose the variant with {ways}, or leave the key out"
            return f"{text} belongs to {names}, and this is {group}.name={self.tree[group]['name']}; {way}"
        if resolve_alias(key) != key:
            return f"{text}: aliases apply only on the command line; in files it is {resolve_alias(key)}"
        hint = ELSEWHERE.get(key.rsplit(".", 1)[-1])
        is_resource = key in read_tree(conf_dir() / LAUNCH / "slurm.yaml")
        near = f"hydra.launcher.{key}" if is_resource else suggest_keys(key)
        way = f": {hint}" if hint else f"; did you mean {near}?" if near else "; leave it out"
        if group not in fields_of(RunConfig) and not (hint or near):
            way += f", or rename it to {FREE_FORM}.{key} to record it with the run"
        return f"{text}: there is no setting {key}{way}"

    def _wrong_value(self, leaf: Leaf, value: Any, entry: int | None) -> str:
        key = leaf.key
        typed, usual = self.typed.get(key), at(self.fallback, key)
        is_alone = usual is None and _above(key) in nullable_branches()
        default = "" if typed is None or is_alone else f", or leave it out for {show(usual)}"
        is_quoted = isinstance(value, str) and _IN_QUOTES.fullmatch(value)
        shown = f'"{value}"' if is_quoted else visible(show(value))
        text = f"{key}={shown if typed is None else typed}"
        which = f" (entry {entry + 1} is {show(value[entry])})" if entry is not None and len(value) > 1 else ""
        return f"{text} is not {leaf.rule}{which}; {way_out(leaf, value, is_typed=typed is not None)}{default}"


def _validated(tree: Tree) -> tuple[RunConfig | None, dict[str, Wrong]]:
    """The configuration of a tree, or dotted key → what pydantic finds wrong with it."""
    try:
        return _adapter().validate_json(json.dumps(tree)), {}
    except ValidationError as error:
        found = error.errors(include_url=False, include_input=False)
    wrong: dict[str, Wrong] = {}
    for one in found:
        # Behind a group with variants stands the chosen one, and behind a value the member of its union.
        name, *rest = map(str, one["loc"])
        info, key, branch = fields_of(RunConfig).get(name), name, tree
        for part in rest[1:] if info is not None and info.discriminator else rest:
            if key in leaves():
                break
            key, branch, name = f"{key}.{part}", branch[name], part
        entry = next((i for i in one["loc"] if isinstance(i, int)), None)
        if key not in wrong or wrong[key].entry is None:
            wrong[key] = Wrong(one["type"], branch, name, entry)
    return None, wrong


def _above(key: str) -> str:
    """The branch of a key."""
    return key.rpartition(".")[0]


def _fill(tree: Tree, fallback: Tree, prefix: str = "") -> None:
    """Give keys that have no value the fallback's."""
    for name, usual in fallback.items():
        value = tree.setdefault(name, copy.deepcopy(usual))
        if f"{prefix}{name}" in branches() and isinstance(value, dict) and isinstance(usual, dict):
            _fill(value, usual, f"{prefix}{name}.")


def _owners(key: str) -> list[tuple[str, ...]]:
    """The names of every variant that has a key, or a branch of that key."""
    key = setting_of(key)
    found = [leaf for k, ls in leaves().items() if k == key or k.startswith(f"{key}.") for leaf in ls if leaf.variants]
    return list(dict.fromkeys(leaf.variants for leaf in found))


def _keys_under(key: str, value: Any, typed: Mapping[str, str]) -> Iterator[str]:
    """The dotted keys below an unknown one, those that the user typed alone where there are any."""
    inner = [k for k in typed if k == key or k.startswith(f"{key}.")]
    if inner:
        yield from inner
    elif isinstance(value, dict) and value:
        for name, below in value.items():
            yield from _keys_under(f"{key}.{name}", below, typed)
    else:
        yield key


def way_out(leaf: Leaf, value: Any, *, is_typed: bool = False) -> str:
    """What to do about a value that a setting cannot have."""
    if int in leaf.types and (short := re.fullmatch(r"(\d{1,18}(?:\.\d{0,18})?)([KMGBT])", str(value), re.IGNORECASE)):
        value = float(Fraction(short[1]) * _LETTERS[short[2].upper()])
    if isinstance(value, float) and value.is_integer() and int in leaf.types and abs(value) < 1e18:
        return f"write it in digits: set {leaf.key}={int(value)}"
    if isinstance(value, str) and leaf.choices:
        near = get_close_matches(value, leaf.choices, n=1)
        if near:
            return f"set {leaf.key}={near[0]}"
    if isinstance(value, str) and not leaf.is_text and _IN_QUOTES.fullmatch(value):
        return "it is text by its quotes, leave them out"
    if leaf.is_list and isinstance(value, (str, int)) and not isinstance(value, bool):
        word = f"{leaf.key}=[{value}]"
        return f"a list stands in brackets: set {shlex.quote(word) if ' ' in word else word}"
    if leaf.is_text and not is_typed and isinstance(value, (int, float)):
        return "in a YAML file a text that looks like a number stands in quotes"
    return f"set {leaf.key} to such a value"


def _wrong_variant(group: str, name: Any, chosen: Any, names: list[str], forms: list[str]) -> str:
    """The fault of a name that is no form of the chosen variant."""
    if isinstance(name, str) and name in names:
        way = f"choose the variant with {way_to(group, name)}"
        return f"{group}.name={name} does not bring the keys of {name}, this is {chosen}; {way}"
    known = forms if len(forms) > 1 else names
    near = get_close_matches(str(name), known, n=1)
    way = "" if len(forms) > 1 else f", chosen with {group}=CHOICE"
    if near:
        way += f"; did you mean {f'{group}.name={near[0]}' if len(forms) > 1 else way_to(group, near[0])}?"
    missing = f"{group}.name is missing" if name is None else f"{group}.name={show(name)} is no variant of {group}"
    return f"{missing}; it is one of {', '.join(known)}{way}"


def _no_branch(key: str, value: Any) -> str:
    if key not in nullable_branches():
        return f"{key}={visible(show(value))} is not a group of keys; write {key}.KEY: VALUE"
    keys = ",".join(f"{leaf.rpartition('.')[2]}:VALUE" for leaf in leaves() if leaf.startswith(f"{key}."))
    return f"{key}={show(value)} is neither null nor keys with values; set {key}={{{keys}}}"
