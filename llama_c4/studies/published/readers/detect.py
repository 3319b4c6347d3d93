"""Recognize the format of another program's run folder by its keys."""

from __future__ import annotations

from llama_c4.studies.published.readers import generic, nanogpt_fullbatch, tiny_llm
from llama_c4.studies.published.readers.files import RunFiles
from llama_c4.studies.published.readers.foreign_run import ForeignRun


def read_foreign_run(files: RunFiles) -> ForeignRun:
    """Translate a run with the reader for its format. Corrupt input is skipped and listed in `files.errors`."""
    if nanogpt_fullbatch.matches(files):
        return nanogpt_fullbatch.read(files)
    if tiny_llm.matches(files):
        return tiny_llm.read(files)
    return generic.read(files)
