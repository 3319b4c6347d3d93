"""Keep the callbacks' automatic memory out of an export if it may hold a secret, such as a client's token.

An observer's memory is always omitted. A resume needs that of the training callbacks, so it stays if every word of its
texts is *public*: the export's config, metrics, code or engine state has that word too, or it is a name in torch's or
llama_c4's models and optimizers.
"""

import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch

from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.private_data import remove_private_data
from llama_c4.log import get_logger, log_once
from llama_c4.optim.custom.state import KIND
from llama_c4.runtime.code_version import PACKAGE_DIR
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, ENVIRONMENT_FILE, LINEAGE_FILE, METRICS_FILE
from llama_c4.storage.metrics.records import iter_lines, read_json, read_settings
from llama_c4.trainer.callbacks.training_memory import NO_MEMORY
from llama_c4.trainer.rank_states import OTHER_RANKS, State

logger = get_logger(__name__)

_WORD = re.compile(r"[^\W_]+")
_REPLACED_FOLDER = re.compile(r"\./inputs/\w+")
_NUMBER = re.compile(r"\d+(e\d*)?|inf|nan|True|False|None")
_FORMATTED_WORD = re.compile(r"""[^\W\d_]+(?=[{%]|["'] *\+)|(?<=})[^\W\d_]+""")
"""Matches a word to which code adds digits, as in `f"layer{index}"`."""
_MIN_JOB_DIGITS = 4
"""A shorter job id cannot be distinguished from the index of a layer."""
_KEY = re.compile(r"\[['\"].*\]")
_QUOTED_OR_ASSIGNED_NAME = re.compile(r'(?<=")\w+(?=")|\b\w+(?= ?=)')


def omit_private_memory(state: State, engine: State, folder: Path, *, run_dir: Path) -> None:
    """Remove private memory from the callbacks' part of a checkpoint, in place.

    Args:
        engine: The engine's part of that checkpoint.
        folder: The export of `run_dir`, whose config and metrics are already cleaned.
    """
    state.update(folders=[], start_paths=[])
    for callback in state["callbacks"].values():
        if "memory" in callback:  # only an observer has its own
            callback["memory"] |= {"entries": [], "lost": "an export omits its memory"}
    if "memory" not in state:  # saved since version 0.22
        return

    state["obstacles"] = {key: _KEY.sub("[…]", text) for key, text in state["obstacles"].items()}
    memory = state["memory"]
    texts = list(_iter_remembered_texts(memory))
    for rank in memory.get(OTHER_RANKS, ()):
        texts += _iter_remembered_texts(rank["state"])
    if texts and (path := _find_private_text(texts, engine, folder, run_dir)):
        attribute = re.split(r"[\[<]", path)[0]  # a key may be the secret
        log_once(logger.warning, f"the export cannot resume, because {attribute} has text that may be private")
        obstacle = f"{attribute} in an export, since its text may be private."
        state["obstacles"] = dict.fromkeys(memory["roots"], obstacle)
        state["memory"] = NO_MEMORY | {"groups": memory["groups"]}


def _iter_remembered_texts(memory: State) -> Iterator[tuple[str, str]]:
    """Yield each string, bytes and key of one rank's memory, after its path."""
    for path, entry in memory["entries"]:
        is_namespace = entry.get("class", [""])[0] in ("types", "argparse")  # its attributes are keys
        for label in entry.get("labels", ()):
            if is_namespace or _KEY.fullmatch(label):
                yield path, label
        value = entry.get("value", entry.get("data"))
        if isinstance(value, dict) and value.get(KIND) == "bytes":
            digits, _ = value["contents"]
            value = bytes.fromhex(digits).decode("latin-1")
        if isinstance(value, str) and entry.get("text") != "datetime":
            yield path, value
    for path in _iter_strings([memory["iterators"], memory.get("awaited")]):  # of values that have no entry
        yield from ((path, key) for key in _KEY.findall(path))


def _find_private_text(texts: Sequence[tuple[str, str]], engine: State, folder: Path, run_dir: Path) -> str | None:
    """Return the path of the first text that has a word which is not public, or that names the author's machine."""
    sources = [file.read_text(encoding="utf-8", errors="replace") for file in folder.rglob("*.py")]
    public_texts = {*sources, run_dir.resolve().name, (folder / CONFIG_FILE).read_text(encoding="utf-8")}
    public_texts.update(_iter_strings(engine))
    for record in iter_lines(folder / METRICS_FILE, []):
        public_texts.update(_iter_strings(record))
    public_words = _read_library_words().union(_WORD.findall(" ".join(public_texts)))
    stems = set(_FORMATTED_WORD.findall(" ".join(sources)))
    private_names = _read_private_names(run_dir)

    for path, text in texts:
        exported_text = _REPLACED_FOLDER.sub("", remove_private_data(text))
        if any(name.search(exported_text) for name in private_names):
            return path
        for word in _WORD.findall(exported_text):
            if word not in public_words and word.strip("0123456789") not in stems and not _NUMBER.fullmatch(word):
                return path
    return None


def _read_private_names(run_dir: Path) -> list[re.Pattern[str]]:
    """Match a run's hosts, jobs and W&B entity, which may consist of public words, as `compute-0-17` does."""
    names = {read_settings(run_dir / CONFIG_FILE, []).get("logging.wandb.entity")}
    environment = read_json(run_dir / ENVIRONMENT_FILE, [])
    for key in ("SLURM_JOB_ID", "SLURM_ARRAY_JOB_ID"):
        job = str(get_dotted(environment, f"slurm.{key}") or "")
        if len(job) >= _MIN_JOB_DIGITS:
            names.add(job)
    for attempt in iter_lines(run_dir / LINEAGE_FILE, []):
        names.add(re.sub(r"\.\D.*", "", attempt.get("host", "")))  # without its domain, unless it is an IP address
    return [re.compile(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])") for name in names if name]


@cache
def _read_library_words() -> set[str]:
    """Collect the names that a copy of a model, an optimizer's state or a scheduler can contain, such as `amsgrad`."""
    torch_dir = Path(torch.__file__).parent
    names = set()
    for folder in (torch_dir / "optim", torch_dir / "nn" / "modules", PACKAGE_DIR / "optim", PACKAGE_DIR / "model"):
        for file in folder.rglob("*.py"):
            names.update(_QUOTED_OR_ASSIGNED_NAME.findall(file.read_text(encoding="utf-8")))
    return set(_WORD.findall(" ".join(names)))


def _iter_strings(content: Any) -> Iterator[str]:
    if isinstance(content, str):
        yield content
    elif isinstance(content, dict):
        yield from _iter_strings(list(content.items()))
    elif isinstance(content, (list, tuple)):
        for item in content:
            yield from _iter_strings(item)
