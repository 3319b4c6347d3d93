"""A minimal data preparation benchmark: all candidates do the same work."""

from pathlib import Path

import pytest

from llama_c4.tools.benchmark import preparation
from tests.data.small_corpus import write_corpus
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_all_candidates_give_the_same_number_of_tokens(compare: Compare, tmp_path: Path) -> None:
    data = write_corpus(tmp_path)
    args = f"--files {data.files} --tokenizer {data.tokenizer} --processes 1 --rounds 1"
    lines, record = compare(preparation, args)
    ours, _, theirs, uncached = record["results"].values()
    assert ours["tokens"] == theirs["tokens"] == uncached["tokens"] and ours["tokens"][0] > 1000
    assert min(*ours["cpu_seconds"], *theirs["cpu_seconds"]) > 0
    assert "1.00x" in lines[1]
