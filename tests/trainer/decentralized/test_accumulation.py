"""The micro-batch size of workers changes neither their results nor the run's identity."""

import pytest

from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.run.compose import compose_config
from tests.trainer.decentralized.toy_runs import ATC, assert_same_training


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 64])  # a worker has three sequences
def test_any_micro_batch_size_matches_the_default(size: int) -> None:
    assert_same_training(f"{ATC} training.micro_batch_size={size}", ATC)


def test_micro_batch_size_is_not_part_of_the_identity() -> None:
    accumulating = compose_config([ATC, "training.micro_batch_size=8"])
    assert recipe_identity(accumulating) == recipe_identity(compose_config([ATC]))


@pytest.mark.slow
def test_overrides_keep_a_size_that_equals_the_preset() -> None:
    config = compose_config([ATC, "training.batch_tokens=262144", "training.micro_batch_size=32"])
    assert "training.micro_batch_size=32" in to_overrides(config)
