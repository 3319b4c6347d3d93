"""Train on the null device and print its counters per update as JSON: `updates.py NUM_UPDATES OVERRIDE…`."""

from __future__ import annotations

import ctypes
import json
import sys

import torch
from torch._dynamo.utils import counters

from llama_c4.config.compose import compose_config
from llama_c4.profiling.timed_run import train_briefly
from llama_c4.run.estimate import estimate_run_memory
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.training_plan import Update

COUNTED = ("launches", "waits", "replays", "faults")


def main() -> None:
    num_updates, *overrides = sys.argv[1:]
    config = compose_config(["data=markov", "runtime=gpu", *overrides])
    device = ctypes.CDLL("libcuda.so.1")  # torch has loaded it
    counts = {name: ctypes.c_long.in_dll(device, f"null_{name}") for name in COUNTED}
    updates: list[dict[str, int]] = []

    def after(update: Update) -> None:
        updates.append({name: count.value for name, count in counts.items()})
        updates[-1]["graphs"] = counters["stats"]["unique_graphs"]
        for count in counts.values():
            count.value = 0

    train_briefly(config, build_runtime(config.runtime), int(num_updates), after)
    result = {
        "updates": updates,
        "graph_breaks": sum(counters["graph_break"].values()),
        "peak_bytes": torch.cuda.max_memory_allocated(),
        "estimated_bytes": estimate_run_memory(config, "cuda"),
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
