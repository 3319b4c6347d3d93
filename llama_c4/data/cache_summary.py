"""Report what each split of a cache contains and what was dropped, and warn if the split looks wrong."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from llama_c4.config.formatting import format_count
from llama_c4.data.cache import TokenCache, is_legacy, read_provenance
from llama_c4.data.preparation.overlap import Overlap, measure_overlap
from llama_c4.data.sources.dataset_folder import AMBIGUOUS_NAME, infer_split
from llama_c4.data.sources.json_rows import describe_skipped_rows
from llama_c4.data.sources.text_files import strip_compression_suffix

_MAX_LISTED_FILES = 6
_OVERLAP_WARNING_THRESHOLD = 0.01


def summarize(
    cache: TokenCache, *, holdout: str | None = None, skipped_hint: str | None = None
) -> tuple[list[str], list[str]]:
    """Return the report lines and the warnings about a cache.

    Args:
        cache: The token cache.
        holdout: A line that describes how validation documents were held out from the training files.
        skipped_hint: A line to follow the list of skipped files, if there are any.
    """
    provenance, lines, warnings = read_provenance(cache.path), list[str](), list_split_warnings(cache)
    if not cache.train.num_tokens:
        files = _format_files([file["name"] for file in cache.manifest["splits"]["validation"]["files"]])
        lines = [f"validation: {format_count(cache.validation.num_documents, 'document')} from {files}"]
        return [*lines, *filter(None, [describe_skipped_rows(cache.manifest)])], warnings
    if "overlap" in provenance:
        overlap = Overlap(**provenance["overlap"])
    else:
        train, validation = ([shard.path for shard in split.shards] for split in (cache.train, cache.validation))
        overlap = measure_overlap(train, validation, cache.eos_id, cache.train.dtype)
    for split, num_scanned_documents in (cache.train, overlap.train), (cache.validation, overlap.validation):
        files = provenance.get("dataset_files", {}).get(split.name) or cache.manifest["splits"][split.name]["files"]
        line = (
            "one token stream"
            if cache.eos_id is None
            else format_count(split.num_documents or num_scanned_documents, "document")
        )
        line += f" from {_format_files([file['name'] for file in files])}" if files else ""
        lines.append(f"{split.name}: {line}" + ("" if split.complete else "; stopped at the requested token count"))
    if holdout is not None:
        lines.append(holdout)
    skipped = defaultdict(list)
    for name, reason in provenance.get("skipped_files", {}).items():
        skipped[reason].append(name)
    lines += [f"skipped, {reason}: {_format_files(names)}" for reason, names in skipped.items()]
    if skipped and skipped_hint is not None:
        lines.append(skipped_hint)
    if AMBIGUOUS_NAME in skipped:
        warnings.append(
            f"{_format_files(skipped[AMBIGUOUS_NAME])} may be held-out data and were not used. "
            f"Select validation data with "
            "data.validation_files, or treat all files as one corpus with data.split_by_name=false."
        )
    if skipped_rows := describe_skipped_rows(cache.manifest):
        lines.append(skipped_rows)
    if (packing := provenance.get("packing")) and (dropped := packing["read"] - packing["kept"]) > 0:
        lines.append(
            f"sequence packing dropped {dropped:,} of {packing['read']:,} tokens read "
            f"({dropped / packing['read']:.1%}); data.longest_document=null keeps all of them"
        )
    if cache.eos_id is None and not overlap.duplicates:
        lines.append("duplicates: not counted, because data.document_begin=null")
    else:
        lines.append(f"duplicates: {overlap.describe()}")
    if overlap.share > _OVERLAP_WARNING_THRESHOLD:
        warnings.append(
            f"{overlap.share:.1%} of the validation tokens are in documents that also occur in the training split, so "
            "the validation loss will be too low."
        )
    names = {file["name"] for file in cache.manifest["splits"]["train"]["files"]}
    if compressed_copies := sorted(
        name for name in names if name != strip_compression_suffix(name) and strip_compression_suffix(name) in names
    ):
        warnings.append(
            f"{_format_files(compressed_copies)} were also read in uncompressed form. Select one copy with a glob."
        )
    return lines, warnings


def list_split_warnings(cache: TokenCache) -> list[str]:
    """Return a warning if a cache built by an older llama_c4 version uses validation or test files for training."""
    splits = {file["name"]: infer_split(file["name"]) for file in cache.manifest["splits"]["train"]["files"]}
    held_out = [name for name, split in splits.items() if split in ("validation", "test")]
    if not held_out or len(set(splits.values())) == 1 or not is_legacy(cache.path):
        return []
    message = (
        f"data.cache_dir={cache.path}: the training split includes {_format_files(held_out)} named as validation "
        "or test data. The cache is used unchanged. Prepare a new data.cache_dir to split by file name."
    )
    return [message]


def _format_files(names: Sequence[str]) -> str:
    listed = names if len(names) <= _MAX_LISTED_FILES else [*names[: _MAX_LISTED_FILES - 1], "…", names[-1]]
    return f"{format_count(len(names), 'file')} ({', '.join(listed)})"
