"""Keep the callbacks' automatic memory out of an export if it may hold a secret, such as a client's token.

An observer's memory is always omitted. A resume needs that of the training callbacks, so it stays if every word of its
texts is *public*: the export's config, metrics, code or engine state has that word too, or it is a name in torch's or
llama_c4's models and optimizers.
"""

import re
import string
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch

from llama_c4.config.private_data import remove_private_data
from llama_c4.log import get_logger, log_once
from llama_c4.optim.custom.state import KIND
from llama_c4.runtime.code_version import PACKAGE_DIR
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, METRICS_FILE
from llama_c4.storage.metrics.records import iter_lines
from llama_c4.trainer.callbacks.memory import Entry
from llama_c4.trainer.callbacks.training_memory import NO_MEMORY
from llama_c4.trainer.rank_states import OTHER_RANKS, State

logger = get_logger(__name__)

_WORD = re.compile(r"[^\W_]+")
_REPLACED_FOLDER = re.compile(r"\./inputs/\w+")
_WORDS_OF_VALUES = {"", "e", "inf", "nan", "True", "False", "None"}
"""What remains of a formatted number or constant without its digits."""
_QUOTED_OR_ASSIGNED_NAME = re.compile(r'(?<=")\w+(?=")|\b\w+(?= ?=)')


def omit_private_memory(state: State, engine: State, folder: Path, *, run_name: str) -> None:
    """Remove private memory from the callbacks' part of a checkpoint, in place.

    Args:
        engine: The engine's part of that checkpoint.
        folder: The exported run, whose config and metrics are already cleaned.
    """
    for callback in state["callbacks"].values():
        if "memory" in callback:  # only an observer has its own
            callback["memory"] |= {"entries": [], "lost": "an export omits its memory"}

    memory = state.get("memory", NO_MEMORY)  # saved since version 0.22
    entries = list(memory["entries"])
    for rank in memory.get(OTHER_RANKS, ()):
        entries += rank["state"]["entries"]
    texts = list(_iter_remembered_texts(entries))
    if not texts:
        return

    code_words = _read_module_words(folder) | _read_library_words()
    public_words = _read_record_words(folder, engine) | set(_WORD.findall(run_name))
    for path, text in texts:
        exported_text = _REPLACED_FOLDER.sub("", remove_private_data(text))
        # Code can add digits to its own words, as in f"layer{index}". The host gpu07 is no such use of device=gpu.
        stems = {word.strip(string.digits) for word in _WORD.findall(exported_text) if word not in public_words}
        if stems <= code_words:
            continue
        attribute = re.split(r"[\[<]", path)[0]  # a key may be the secret
        log_once(logger.warning, f"the export cannot resume, because {attribute} has text that may be private")
        obstacle = f"{attribute} in an export, since its text may be private."
        state["obstacles"] = dict.fromkeys(memory["roots"], obstacle)
        state["memory"] = NO_MEMORY | {"groups": memory["groups"]}
        return


def _iter_remembered_texts(entries: Sequence[tuple[str, Entry]]) -> Iterator[tuple[str, str]]:
    """Yield each string, bytes and key of a container, after its path."""
    for path, entry in entries:
        value = entry.get("value", entry.get("data"))
        if isinstance(value, dict) and value.get(KIND) == "bytes":
            digits, _ = value["contents"]
            value = bytes.fromhex(digits).decode("latin-1")
        if isinstance(value, str) and entry.get("text") != "datetime":
            yield path, value
        for label in entry.get("labels", ()):
            if label.startswith(("['", '["')):
                yield path, label


def _read_module_words(folder: Path) -> set[str]:
    """Collect the words of the exported modules, without their outer digits."""
    words = set(_WORDS_OF_VALUES)
    for file in folder.rglob("*.py"):
        source = file.read_text(encoding="utf-8", errors="replace")
        words.update(word.strip(string.digits) for word in _WORD.findall(source))
    return words


@cache
def _read_library_words() -> set[str]:
    """Collect the names that a copy of a model, an optimizer's state or a scheduler can contain, such as `amsgrad`."""
    torch_dir = Path(torch.__file__).parent
    names = set()
    for folder in (torch_dir / "optim", torch_dir / "nn" / "modules", PACKAGE_DIR / "optim", PACKAGE_DIR / "model"):
        for file in folder.rglob("*.py"):
            names.update(_QUOTED_OR_ASSIGNED_NAME.findall(file.read_text(encoding="utf-8")))
    return set(_WORD.findall(" ".join(names)))


def _read_record_words(folder: Path, engine: State) -> set[str]:
    """Collect the words of the exported config and metrics, and of the names in the engine's state."""
    texts = {(folder / CONFIG_FILE).read_text(encoding="utf-8"), *_iter_strings(engine)}
    for record in iter_lines(folder / METRICS_FILE, []):
        texts.update(_iter_strings(record))
    return set(_WORD.findall(" ".join(texts)))


def _iter_strings(content: Any) -> Iterator[str]:
    if isinstance(content, str):
        yield content
    elif isinstance(content, dict):
        yield from _iter_strings(list(content.items()))
    elif isinstance(content, (list, tuple)):
        for item in content:
            yield from _iter_strings(item)
