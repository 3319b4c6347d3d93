"""Run `llama-c4 train OVERRIDES` on the null device, and print its exit code, output and peak memory as JSON."""

import io
import json
import sys
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

import torch

from llama_c4.commands.main import main

if __name__ == "__main__":
    output = io.StringIO()
    # No kernel runs, so losses and target counts are arbitrary: replace what the host reads of a validation.
    with (
        redirect_stdout(output),
        redirect_stderr(output),
        patch(
            "llama_c4.runtime.distributed.Ranks.all_reduce",
            lambda _, sums: sums[0].copy_(torch.tensor([[20.0], [1.0]]).expand_as(sums[0])),
        ),
    ):
        code = main(["prepare", *sys.argv[1:]]) or main(["train", *sys.argv[1:]])
    print(json.dumps({"code": code, "output": output.getvalue(), "reserved_bytes": torch.cuda.memory_reserved()}))
