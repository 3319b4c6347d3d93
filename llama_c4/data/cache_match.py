"""Whether a cache is the one that a configuration asks for: corpus, tokenizer, vocabulary, amount."""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

from llama_c4.config.architecture import document_token
from llama_c4.config.composition.cache_defaults import PLACES
from llama_c4.config.dotted_keys import flat
from llama_c4.config.errors import DataError
from llama_c4.config.schema import (
    C4Config,
    C4FilesConfig,
    DataConfig,
    FilesConfig,
    HubConfig,
    LlamaConfig,
    MarkovConfig,
    ModelConfig,
    TextConfig,
    TokenFilesConfig,
)
from llama_c4.data.cache import TOKENIZER, TokenCache, TokenSplit
from llama_c4.data.loading.shuffle_order import GroupOrder, tokens_needed
from llama_c4.data.provenance import is_legacy, read_provenance
from llama_c4.data.sources.build import (
    OPTIONAL_SETTINGS,
    build_source,
    markov_settings,
    row_settings,
    text_settings,
    token_file_settings,
    tokenizer_origin,
)
from llama_c4.data.sources.c4_files import C4Files
from llama_c4.data.sources.documents import SourceFile
from llama_c4.data.sources.hub import download_tokenizer
from llama_c4.data.sources.text_files import readable
from llama_c4.data.tokenization.tokenizer import file_fingerprint, read_tokenizer

OTHER_SETTINGS = "was prepared with other settings"
_SHA256 = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")


def check_cache(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> None:
    """Check that a cache is the one that a configuration describes.

    Needs neither the network nor the corpus, so it runs before every training. Texts and a tokenizer that are named by
    paths which do not exist here cannot be compared and are taken on trust of the recipe.

    Raises:
        DataError: It is of another corpus, tokenizer or vocabulary; lists the differences.
    """
    way = f"leave them out and type data.cache_dir={cache.path} to take it as it is, "
    refuse(cache, cache_differences(cache, data, vocab_size=vocab_size), way=way)


def check_document_token(cache: TokenCache, model: ModelConfig) -> None:
    """Check that the token at which attention stops is the one that parts the documents of a cache.

    Raises:
        DataError: It is another one, or the cache has no documents.
    """
    token = document_token(model)
    if token is None or token == cache.eos_id:
        return
    key = "model.document_end" if isinstance(model, LlamaConfig) else "model.document_begin"
    found, way = f"parts its documents with {cache.eos_id}", f"set {key}={cache.eos_id}"
    if cache.eos_id is None:
        found = "has no documents"
        way = f"set {key}=null" if isinstance(model, LlamaConfig) else "take a corpus of text"
    raise DataError(f"{key}={token}, but data.cache_dir={cache.path} {found}; {way}")


def cache_differences(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> list[str]:
    """What tells a cache from the one that a configuration describes, a line each; see `check_cache`."""
    if isinstance(data, MarkovConfig):
        return setting_differences(cache.manifest, markov_settings(data, vocab_size=vocab_size))
    rows = row_settings(data)
    if isinstance(data, TokenFilesConfig):
        return setting_differences(cache.manifest, token_file_settings(data, vocab_size=vocab_size) | rows)
    local = isinstance(data, C4FilesConfig)
    source = C4Files(train=[], validation=[]) if local else build_source(data, working=Path())
    differences = setting_differences(cache.manifest, text_settings(data, source, vocab_size=vocab_size) | rows)
    differences += tokenizer_differences(cache.manifest, data, fetch=False)
    return differences + (_differences_elsewhere(cache, data) if isinstance(data, C4FilesConfig | FilesConfig) else [])


def _differences_elsewhere(cache: TokenCache, data: C4FilesConfig | FilesConfig) -> list[str]:
    """What tells the files of a cache from those at another place, which may be a copy; by names and sizes alone.

    Where they lay when it was made they may have grown since, and its runs go on.
    """
    if _lay_there(cache, "files", data.files):
        return []
    with suppress(DataError):  # no texts lie there
        source = build_source(data, working=Path(), legacy=is_legacy(cache.path))
        return file_differences(cache, source.files, hashed=False)
    return []


def _former_place(cache: TokenCache, name: str) -> str | None:
    """Where the `files` or the `tokenizer` of a cache lay when it was made, as typed; None where that was not noted."""
    try:
        return json.loads((cache.path / PLACES).read_bytes())[name]
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _lay_there(cache: TokenCache, name: str, place: str | None) -> bool:
    """Whether that is a place, as far as can be told."""
    former = _former_place(cache, name)
    return former is None or place is None or Path(former).expanduser().resolve() == Path(place).expanduser().resolve()


LOOKED_AT = 1000
"""Files of texts whose places and sizes a training compares with its cache; more would take seconds at every start."""


def taken_on_trust(cache: TokenCache, data: DataConfig) -> list[str]:
    """What a user should know whose texts or tokenizer are no more those of the cache, though a training may go on.

    Returns:
        A line for each: edited where it lay, or named at another place and not there.
    """
    told, num_files = list[str](), sum(len(split["files"]) for split in cache.manifest["splits"].values())
    if isinstance(data, C4FilesConfig | FilesConfig) and data.files is not None and num_files <= LOOKED_AT:
        try:
            source = build_source(data, working=Path(), legacy=is_legacy(cache.path))
            differences = file_differences(cache, source.files, hashed=False)
            told += [f"data.files={data.files}: {difference}" for difference in differences]
        except DataError as error:
            told += [] if _lay_there(cache, "files", data.files) else [str(error)]
    if isinstance(data, HubConfig) and (folder := Path(data.dataset).expanduser()).is_dir():
        splits = read_provenance(cache.path).get("dataset_files", {})
        sizes = {folder / file["name"]: file.get("bytes") for files in splits.values() for file in files[:LOOKED_AT]}
        if changed := [path for path, size in sizes.items() if not path.is_file() or path.stat().st_size != size]:
            told.append(f"data.dataset={data.dataset}: {changed[0]} changed after the cache was prepared")
    try:
        if isinstance(data, TextConfig):
            check_tokenizer_file(cache, data)
    except DataError as error:
        told.append(str(error))
    made_of = f", made of {former}" if (former := _former_place(cache, "files")) else ""
    return [f"{line.partition(';')[0]}; trains on {cache.path} as it is{made_of}" for line in told]


def check_tokenizer_file(cache: TokenCache, data: TextConfig) -> None:
    """Raise DataError if no tokenizer lies where one is named, unless that of the cache lay there."""
    is_file = tokenizer_origin(data)[0] == "file" and not _lay_there(cache, "tokenizer", data.tokenizer)
    if is_file and file_fingerprint(data.tokenizer) is None:
        read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)


def refuse(cache: TokenCache, differences: list[str], *, way: str = "") -> None:
    """Raise DataError if there are differences; `way` is a way out before the others."""
    if differences:
        raise DataError(
            f"data.cache_dir={cache.path}: {OTHER_SETTINGS}:\n  "
            + "\n  ".join(differences)
            + f"\n{way}name another data.cache_dir, or remove that folder to prepare it anew"
        )


def setting_differences(manifest: Mapping[str, Any], settings: Mapping[str, Any]) -> list[str]:
    """One line for every setting that the manifest has otherwise: `shuffle.seed: 42 in the cache, 7 asked for`."""
    omitted = flat({"source": OPTIONAL_SETTINGS}) if "source" in settings else {}
    have = omitted | flat(manifest)
    return [
        _SHA256.sub(r"\1", f"{key}: {have.get(key)} in the cache, {value} asked for")
        for key, value in (omitted | flat(settings)).items()
        if have.get(key) != value
    ]


def tokenizer_differences(manifest: Mapping[str, Any], data: TextConfig, *, fetch: bool) -> list[str]:
    """What tells the cache's tokenizer from the configured one; the fingerprint decides, never the size.

    Args:
        manifest: Of the cache.
        data: The configuration.
        fetch: Whether a tokenizer of the hub may be downloaded to be compared.
    """
    have = manifest["tokenizer"]
    if have is None:
        return ["tokenizer: none in the cache, which is of a synthetic source"]
    differences = setting_differences({"tokenizer": have}, {"tokenizer": {"eos_token": data.eos_token}})
    origin, revision = tokenizer_origin(data)
    if origin == "train":
        return differences + setting_differences({"tokenizer": have}, {"tokenizer": {"origin": "train"}})
    if origin == "file":
        fingerprint = file_fingerprint(data.tokenizer, known=have["fingerprint"])
    elif origin == have["origin"] and revision in (None, have["revision"]):
        fingerprint = have["fingerprint"]
    elif fetch:
        fingerprint = hashlib.sha256(download_tokenizer(origin, revision)[0]).hexdigest()
    else:
        wanted = {"origin": origin, "revision": revision}
        return differences + setting_differences({"tokenizer": have}, {"tokenizer": wanted})
    if fingerprint is None:
        return differences
    return differences + setting_differences({"tokenizer": have}, {"tokenizer": {"fingerprint": fingerprint}})


def file_differences(
    cache: TokenCache, files_of: Callable[[str], list[SourceFile] | None], *, hashed: bool = True
) -> list[str]:
    """What tells the files that a cache was made of from those that the source finds now: names, sizes, content.

    A cache of a part of its corpus may be followed by more files; in one of the whole corpus more files would have
    taken part in the shuffle.

    Args:
        cache: The cache.
        files_of: Finds the files of a split.
        hashed: Whether to read and hash those that were written since then, as far as they were read to their end.
    """
    differences, first = dict[str, str](), cache.path / TOKENIZER  # one for both splits where they share their files
    begun = first.stat().st_mtime_ns if first.exists() else 0  # it was written before any text was encoded
    for split in ("train", "validation"):
        files = files_of(split)
        if files is None:
            continue
        record = cache.manifest["splits"][split]
        if not record["files"]:
            record = {**record, "files": read_provenance(cache.path).get("dataset_files", {}).get(split, [])}
        have = [(file["name"], file["bytes"]) for file in record["files"]]
        files = files if record["complete"] else files[: len(have)]
        now = [(file.name, file.num_bytes) for file in files]
        if have != now:
            gone, new = ([file for file in a if file not in b] for a, b in ((have, set(now)), (now, set(have))))
            differences.setdefault(f"{_listed(gone)} in the cache, {_listed(new)} found now", split)
            continue
        hashes = [file["sha256"] if hashed else None for file in record["files"]]
        places = zip(now, files, hashes, strict=True)
        edited = [file for file, found, sha256 in places if sha256 and _is_edited(found.path, sha256, begun)]
        if edited:
            differences.setdefault(f"{_listed(edited)} with another text than in the cache", split)
    return [f"{split} files: {difference}" for difference, split in differences.items()]


def _is_edited(path: Path | None, sha256: str, since: int) -> bool:
    """Whether a file was written since a time, in nanoseconds, and has another content now."""
    if path is None or max((stat := path.stat()).st_mtime_ns, stat.st_ctime_ns) < since:
        return False
    with readable(path), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() != sha256


def _listed(files: list[tuple[str, int]]) -> str:
    named = [f"{name} ({size} bytes)" for name, size in files]
    return ", ".join(named if len(named) <= 4 else [*named[:2], "…", named[-1]]) or "none"


def is_enough(split: TokenSplit, target: int | None) -> bool:
    """Whether a split holds the tokens asked for (None: all that there are), or all that there are."""
    return split.complete or (target is not None and split.num_tokens >= target)


def capacity_fault(
    cache: TokenCache,
    data: DataConfig,
    *,
    needed_blocks: int,
    context_length: int,
    num_workers: int = 1,
    budget: str = "training.total_tokens",
    budget_times: Fraction | int = 1,
    command: Callable[[Mapping[str, Any]], str] | None = None,
) -> str | None:
    """Why a cache cannot feed a run, with the command that would prepare enough; None if it can.

    Args:
        cache: The cache.
        data: The configuration of the data: loader, groups, source.
        needed_blocks: Blocks of the whole run.
        context_length: T, targets of a block.
        num_workers: Among which the blocks are dealt out, so a smaller budget is a multiple of it.
        budget: What sets a budget in targets, for the message; with `KEY=null` before it where that was typed.
        budget_times: How often a typed budget counts, other than once under a control.
        command: Gives the preparation of this configuration, with some keys changed, as the user would type it.
    Returns:
        The message for a DataError.
    """
    if data.fixed_tokens is not None:
        needed_blocks = data.fixed_tokens // context_length
    in_one_pass = _blocks_of_a_pass(cache, data, context_length)
    usable = usable_blocks(cache, data, context_length)
    if needed_blocks <= usable:
        return None
    command = command or (lambda changes: " ".join(["llama-c4 prepare …", *(f"{k}={v}" for k, v in changes.items())]))
    needed = tokens_needed(data, total_blocks=needed_blocks, context_length=context_length)
    fault = (
        f"data.cache_dir={cache.path}: the run takes {needed_blocks} blocks of {context_length} targets, but its "
        f"{cache.train.num_tokens} training tokens give {usable}"
    )
    if data.passes > 1:
        fault += f" in data.passes={data.passes}"
    shared = usable - usable % num_workers
    fewer = f"set {budget}={math.floor(shared * context_length / budget_times)}"
    if data.fixed_tokens is not None:
        fewer = f"set data.fixed_tokens={shared * context_length}"
    or_fewer = f", or {fewer}" if shared else ""
    if not usable and cache.train.num_blocks(context_length) >= needed_blocks:
        or_fewer = ", or choose loader=v1, which needs no whole group of shards"
    if isinstance(data, MarkovConfig):
        another = {"data.train_tokens": needed, "data.cache_dir": f"{cache.path}-{needed}"}
        return f"{fault}; prepare a larger one: `{command(another)}`{or_fewer}"
    if cache.train.complete:
        passes = f"set data.passes={-(-needed_blocks // in_one_pass)} to train on all of it as often, or "
        again = passes if in_one_pass and data.fixed_tokens is None else ""
        return f"{fault}, and its corpus holds no more (no document is trained on twice unasked); {again}{fewer}"
    by_budget = isinstance(data, C4Config | HubConfig | TokenFilesConfig) and data.train_tokens is None
    more = command({} if by_budget else {"data.train_tokens": needed})
    return f"{fault}; prepare more: `{more}`{or_fewer}"


def usable_blocks(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    """The blocks of `context_length` targets that a run may draw, in all its passes."""
    return _blocks_of_a_pass(cache, data, context_length) * (data.passes if data.fixed_tokens is None else 1)


def _blocks_of_a_pass(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    if data.fixed_tokens is not None or data.loader == "v1" or data.shuffle_group_size is None:
        return cache.train.num_blocks(context_length)
    order = GroupOrder(
        [shard.num_tokens for shard in cache.train.shards],
        group_size=data.shuffle_group_size,
        context_length=context_length,
        seed=None,
        complete=cache.train.complete,
        distance=cache.train.distance(context_length),
    )
    return order.capacity
