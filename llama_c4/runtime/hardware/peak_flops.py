"""The peak FLOP/s of GPUs, by which model FLOPs utilization (MFU) divides."""

import re

BFLOAT16_TFLOPS = {
    "GB200": 2500,
    "B200": 2250,
    "GH200": 989,
    "H200 NVL": 835,
    "H200": 989,
    "H100 NVL": 835,
    "H100 PCIe": 756,
    "H100": 989,
    "A100": 312,
    "L40S": 362,
    "A40": 149.7,
}
"""Parts of a GPU's name → TFLOP/s of dense bfloat16 matmuls. The first match counts.

These are NVIDIA's figures without sparsity, half of the headline in data sheets such as
https://www.nvidia.com/en-us/data-center/h100/. `get_peak_flops` in torchtitan (tools/utils.py, with a link to each
sheet) and in nanochat (common.py) lists them too.
"""


def find_peak_flops(gpu_name: str, precision: str) -> float | None:
    """Return a GPU's peak FLOP/s, or None if it is unknown.

    It is unknown for a MIG partition, and in other precisions than bfloat16: in float32 it depends on whether the
    user's code enables TF32.
    """
    name_parts = set(re.split(r"[ -]", gpu_name.upper()))
    if precision != "bfloat16" or "MIG" in name_parts:
        return None
    for model, tflops in BFLOAT16_TFLOPS.items():
        if name_parts.issuperset(model.upper().split()):
            return tflops * 1e12
    return None
