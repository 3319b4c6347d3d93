"""On GPUs, an edited `model/llama.py` trains like a subclass with the same change on a CPU."""

import pytest

from tests.emulated_gpu.comparison import LLAMA, TOLERANCES, assert_exit, measure_difference, train, train_on_gpus
from tests.model.source_edits import SQUARED_RELU, edit_llama

pytestmark = pytest.mark.slow


def train_edited(config):
    with pytest.MonkeyPatch.context() as patch:
        edit_llama(patch, *SQUARED_RELU)
        return train(config)


@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.release)])
def test_losses_match_the_subclass(size, gpus, toy, reference, tmp_path):
    assert_exit(train_on_gpus(gpus(size), size, [*toy, *LLAMA], function=train_edited))
    subclass = reference(*LLAMA, "model._target_=examples.squared_relu.SquaredReLU")
    assert measure_difference(tmp_path / "run", subclass) <= TOLERANCES["float32"]
