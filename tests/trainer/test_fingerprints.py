"""A checksum reveals a change of a whole tensor."""

import pytest
import torch

from llama_c4.trainer.fingerprints import read_checksums


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("factor", [-1, 0.5])
def test_a_checksum_reveals_a_factor_that_a_wrapping_sum_would_miss(dtype, factor):
    tensor = torch.ones(64, 64, dtype=dtype)
    before = read_checksums([tensor])
    tensor.mul_(factor)
    assert read_checksums([tensor]) != before
