"""When and how the loss is split into chunks and attention into blocks. Does not import torch."""

from typing import Literal

CHUNK_ROWS = {"cpu": 512, "cuda": 8192}
"""Number of tokens (rows of the logit matrix) that the chunked loss processes at a time, by device type."""
SOFTMAX_ROWS = {"cpu": 64, "cuda": 8192}
"""Fewest rows per softmax call within a chunk. The CPU value is small, to keep them in cache between operations."""
CPU_SOFTMAX_LOGITS = 2**18
"""Logits per softmax call on a CPU, 1 MiB in float32. With far fewer, the overhead of the calls dominates."""
MAX_PLAIN_LOGIT_BYTES = 2**30
"""On CUDA, `runtime.loss=auto` selects the plain (unchunked) loss if the full float32 logits fit in this many bytes."""
BLOCK_SIZE = 128
"""Queries per block of blocked attention, but at most half a sequence."""
MIN_BLOCKED_LENGTH = {2: 128, 4: 256, 8: 256}
"""Shortest sequence for blocked attention, by bytes per value. torch's kernel is especially slow in bfloat16."""
MIN_BLOCKED_SCORES, MAX_BLOCKED_SCORES = 2**19, 2**26
"""Range of sequences × heads × length² for blocked attention. torch's kernel is faster below, and leaner above."""


def choose_loss(
    *, device_type: str, micro_batch_size: int, context_length: int, vocab_size: int
) -> Literal["plain", "chunked"]:
    """Choose the cross-entropy implementation for `runtime.loss=auto`.

    On CPU, the chunked loss is used whenever there is more than one chunk. If the allocator keeps freed memory instead
    of returning it to the OS, the chunked loss is as fast as the plain loss and halves the peak memory of the 20m
    preset. On other devices, the plain loss is used if the full logits fit in 1 GiB. That rule is based only on memory;
    speed was not measured.
    """
    rows = micro_batch_size * context_length
    if device_type == "cpu":
        return "chunked" if rows > CHUNK_ROWS["cpu"] else "plain"
    return "chunked" if rows * vocab_size * 4 > MAX_PLAIN_LOGIT_BYTES else "plain"
