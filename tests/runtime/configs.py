"""Build the runtime section of a config without composing it."""

from typing import Any

from llama_c4.config.schema import RuntimeConfig


def config(**changes: Any) -> RuntimeConfig:
    values: dict[str, Any] = {
        "seed": 42, "data_seed": None, "precision": "auto", "deterministic": False, "device": "cpu", "compile": "auto",
        "compile_mode": "default", "attention": "auto", "loss": "auto", "optimizer_kernel": "auto", "threads": 1,
        "batch_workers": "auto", "allocator": "default", "processes": 1, "tuned_for": None,
        "cuda_graph": False, "recompute": False, "fit_micro_batch": False,
    }  # fmt: skip
    return RuntimeConfig(**(values | changes))
