"""A GPU's peak is found by the name that its driver reports."""

import pytest

from llama_c4.runtime.hardware.peak_flops import find_peak_flops


@pytest.mark.parametrize(
    ("name", "peak"),
    [
        ("NVIDIA H100 80GB HBM3", 989e12),
        ("NVIDIA H100 PCIe", 756e12),
        ("NVIDIA H200 NVL", 835e12),
        ("NVIDIA GH200 480GB", 989e12),
        ("NVIDIA A100-SXM4-80GB", 312e12),
        ("NVIDIA GB200", 2500e12),
        ("NVIDIA A100-SXM4-40GB MIG 1g.5gb", None),
        ("NVIDIA RTX A4000", None),
        ("NVIDIA RTX A1000", None),
    ],
)
def test_only_a_whole_known_gpu_in_bfloat16_has_a_peak(name: str, peak: float | None) -> None:
    assert find_peak_flops(name, "bfloat16") == peak
    assert find_peak_flops(name, "float32") is None
