"""Prepare Hub datasets with the real clients, against a local server that implements the Hub's read API."""

import json

import pytest

from llama_c4.data.cache import TokenCache
from tests.data.sorted_corpus import LETTERS, draw_texts, measure_shares, read_texts, write_file
from tests.data.sources.hub_layouts import LAYOUTS, VALIDATION_DOCUMENTS
from tests.data.sources.hub_server import Hub, prepare_remote
from tests.tiers import release_after_first_case

REMOTE = ("data=hub", "data.dataset=owner/name", "data.shuffle_documents=1")
# Counts the files that are open through the Hub's client, and prints the waits instead of sleeping.
OBSERVE = """
import atexit, gc, time, weakref
from huggingface_hub import HfFileSystem
files, counts, open_file = weakref.WeakSet(), [], HfFileSystem._open
def count_open(*args, **options):
    file = open_file(*args, **options)
    gc.collect()  # a finished gzip file leaves its source to the garbage collector
    files.add(file)
    counts.append(len({other.path for other in files if not other.closed}))
    return file
HfFileSystem._open = count_open
time.sleep = lambda seconds: print("slept", int(seconds))
atexit.register(lambda: print("most open files:", max(counts)))
"""


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_remote_dataset_gets_the_splits_of_its_local_copy(name, tmp_path, warm_python):
    LAYOUTS[name](tmp_path / "repository")
    prepare_remote(tmp_path / "repository", warm_python, f"data={name}", f"data.cache_dir={tmp_path / 'cache'}")
    splits = json.loads((tmp_path / "cache/manifest.json").read_text())["splits"]
    assert splits["train"]["documents"] + splits["validation"]["documents"] == 150
    tolerance = 0 if name == "tinystories" else 3  # each lane holds out by itself, and ends within a group of 20
    assert splits["validation"]["documents"] == pytest.approx(VALIDATION_DOCUMENTS[name], abs=tolerance)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "open_files"), [("parquet", [1]), ("jsonl.gz", [1]), ("csv", range(2, 17))])
def test_remote_shards_are_mixed_with_few_open_files_despite_a_rate_limit(suffix, open_files, tmp_path, warm_python):
    class LimitedHub(Hub):
        refusals = 12  # more than the clients retry by themselves

        def do_GET(self):
            if "/resolve/" in self.path and "train-07" in self.path and LimitedHub.refusals:
                LimitedHub.refusals -= 1
                self.reply(429, b"", {"RateLimit": '"resolvers";r=0;t=41'})
            else:
                super().do_GET()

    texts = []
    for shard in range(48):
        shard_texts = draw_texts(shard, LETTERS[shard // 12], count=50, words=20)
        write_file(tmp_path / f"repository/train-{shard:02}.{suffix}", shard_texts)
        texts += shard_texts
    overrides = [*REMOTE, f"data.cache_dir={tmp_path / 'cache'}"]
    result = prepare_remote(tmp_path / "repository", warm_python, *overrides, handler=LimitedHub, prelude=OBSERVE)
    assert "slept 42" in result.stdout and not LimitedHub.refusals
    assert int(result.stdout.split("most open files:")[1]) in open_files

    train, validation = read_texts(TokenCache.open(tmp_path / "cache"))
    assert sorted(train + validation) == sorted(texts)
    for sample in (train[:200], train[-200:], validation):
        assert measure_shares(sample) == pytest.approx([0.25] * 4, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["parquet", "jsonl.gz"])
def test_remote_files_that_compress_differently_end_together(suffix, tmp_path, warm_python):
    varied = draw_texts(0, LETTERS[0], count=400, words=20)
    repetitive = [" ".join([text] * 4) for text in draw_texts(1, LETTERS[1], count=400, words=5)]
    for index, texts in enumerate([varied, repetitive]):
        write_file(tmp_path / f"repository/train-{index}.{suffix}", texts)
    prepare_remote(tmp_path / "repository", warm_python, *REMOTE, f"data.cache_dir={tmp_path / 'cache'}")
    train, _ = read_texts(TokenCache.open(tmp_path / "cache"))
    for sample in (train[:80], train[-80:]):
        assert measure_shares(sample) == pytest.approx([0.5, 0.5, 0, 0], abs=0.1)


@pytest.mark.slow
def test_remote_text_keeps_its_line_breaks(tmp_path, warm_python):
    (tmp_path / "repository").mkdir()
    poems = {"train": "One line,\nanother.\n\nA second verse.\n" * 30, "validation": "Held\nout.\n" * 30}
    for split, poem in poems.items():
        (tmp_path / f"repository/{split}.txt").write_text(poem)
    prepare_remote(tmp_path / "repository", warm_python, *REMOTE, f"data.cache_dir={tmp_path / 'cache'}")
    assert read_texts(TokenCache.open(tmp_path / "cache")) == [[poem.rstrip()] for poem in poems.values()]


@pytest.mark.slow
def test_an_expired_token_is_named(tmp_path, warm_python):
    class ExpiredTokenHub(Hub):
        def do_GET(self):
            self.reply(401, b"", {"X-Error-Message": "User Access Token is expired"})

        do_HEAD = do_GET

    overrides = [*REMOTE, f"data.cache_dir={tmp_path / 'cache'}"]
    result = prepare_remote(tmp_path / "repository", warm_python, *overrides, handler=ExpiredTokenHub, exit_code=2)
    assert "is expired" in result.stderr and "unset HF_TOKEN" in result.stderr
