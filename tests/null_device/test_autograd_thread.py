"""Backward passes leave no work on another thread that could abort the process at exit."""

import pytest

pytestmark = [pytest.mark.null_device, pytest.mark.slow]

PROGRAM = """
import threading
import torch
from llama_c4.config.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.process_state import restore_process_state

def print_backward_thread():
    x = torch.ones(8, device="cuda", requires_grad=True)
    x.register_hook(lambda _: print("main" if threading.current_thread() is threading.main_thread() else "worker"))
    torch.autograd.grad(x.sum(), x)

config = compose_config(["model=tiny", "data=markov", "runtime=gpu", "runtime.compile=false"])
with restore_process_state():
    build_runtime(config.runtime)
    print_backward_thread()
print(torch.autograd.is_multithreading_enabled())
"""


def test_backward_runs_on_the_calling_thread_and_the_api_restores_the_default(device):
    assert device("-c", PROGRAM).split() == ["main", "True"]
