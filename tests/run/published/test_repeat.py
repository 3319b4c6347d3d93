"""An exported config prepares the validation split of its run."""

from types import SimpleNamespace

import pytest

from llama_c4.run.published.repeat import set_split_sizes


@pytest.mark.parametrize(
    ("requests", "partial_splits", "expected"),
    [([4000], {}, 4000), ([4000], {"validation": 4100}, 4000), ([40, 80], {"validation": 90}, 89), ([], {}, None)],
)
def test_validation_size_is_the_request_that_chose_the_holdout(requests, partial_splits, expected):
    sizes = [{"train_tokens": None, "validation_tokens": tokens} for tokens in requests]
    run = SimpleNamespace(environment={"cache_sizes": sizes, "partial_splits": partial_splits})
    data = {"name": "files", "passes": 1}
    set_split_sizes(data, run)
    assert data["validation_tokens"] == expected
