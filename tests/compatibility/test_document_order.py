"""A layout keeps its order, because a cache is resumed, extended and rebuilt by reading its corpus again."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.compatibility.ordered_corpora import CORPORA, PREPARED_CORPORA, hash_splits
from tests.data.mixed_cache import interrupt, prepare_cache, read_source, use_folder
from tests.data.sorted_corpus import read_texts
from tests.data.sources.hub_server import connect

HASHES = yaml.safe_load(Path(__file__).with_name("document_order.yaml").read_text())


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    use_folder(tmp_path, monkeypatch)
    with connect(tmp_path / "in"):
        yield


@pytest.mark.parametrize("name", CORPORA)
def test_each_layout_keeps_the_order_of_its_documents(name: str) -> None:
    data = CORPORA[name].write()
    expected = HASHES["sources"][name]
    expected = {4: expected[3]} | expected  # only an uneven corpus has another order in layout 4
    hashes = {}
    for layout in expected:
        hashes[layout] = hash_splits([read_source(data, split, layout) for split in ("train", "validation")])
    assert hashes == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", PREPARED_CORPORA)
def test_cache_of_layout_2_is_resumed_and_extended_with_the_same_tokens(name: str) -> None:
    data = CORPORA[name].write()
    interrupt(data, layout=2, train_tokens=30_000)
    resumed = prepare_cache(data, train_tokens=30_000)
    assert resumed.layout == 2
    first_texts, _ = read_texts(resumed)

    extended = prepare_cache(data)
    train, validation = read_texts(extended)
    assert extended.layout == 2
    assert hash_splits([train, validation]) == HASHES["caches"][name][2]
    assert len(first_texts) < len(train) and train[: len(first_texts)] == first_texts
