"""The loading benchmark on 60 blocks: all loaders yield the same tokens, and missing libraries are reported."""

import importlib.util

import pytest

from llama_c4.tools.benchmark import loading
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_candidates_deliver_the_same_tokens_and_are_measured(compare: Compare) -> None:
    names = ["llama_c4", "datasets (Arrow), own loop", "litdata TokensLoader"]
    args = "--rows 60 --context-length 16 --batch-size 7 --shard-tokens 240 --rounds 1 --candidates"
    lines, record = compare(loading, args, *names)
    ours, arrow, litdata = (record["results"][name] for name in names)
    assert ours["status"] == arrow["status"] == "measured" and min(*ours["cpu_seconds"], *arrow["cpu_seconds"]) > 0
    assert lines[1].startswith("llama_c4 ") and "1.00x" in lines[1]
    if importlib.util.find_spec("litdata") is None:
        assert litdata == {"status": "missing", "reason": "No module named 'litdata'"}


def test_loader_that_drops_a_block_is_rejected() -> None:
    checked = {"whole": {"status": "measured", "sums": [960, 5, 7]}, "missing": {"status": "missing", "reason": ""}}
    loading.check_checksums(checked, [960, 5, 7])
    with pytest.raises(SystemExit, match=r"lossy .*944.*960"):
        loading.check_checksums(checked | {"lossy": {"status": "measured", "sums": [944, 5, 7]}}, [960, 5, 7])


def test_missing_interpreter_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        loading.main(["--litdata-python", "no/python"])
    assert "--litdata-python: [Errno 2] No such file or directory: 'no/python'" in capsys.readouterr().err
