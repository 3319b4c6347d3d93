"""Backward passes leave no work on another thread that could abort the process at exit."""

import threading

import pytest
import torch

from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.process_state import restore_process_state
from tests.emulated_gpu.machine import EmulatedGpus

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def check_backward_thread() -> None:
    config, threads = compose_config(["model=tiny", "data=markov", "runtime=gpu", "runtime.compile=false"]), []
    with restore_process_state():
        build_runtime(config.runtime)
        x = torch.ones(8, device="cuda", requires_grad=True)
        x.register_hook(lambda _: threads.append(threading.current_thread()))
        torch.autograd.grad(x.sum(), x)
    assert threads == [threading.main_thread()] and torch.autograd.is_multithreading_enabled()


def test_backward_runs_on_the_calling_thread_and_the_api_restores_the_default(emulated: EmulatedGpus) -> None:
    emulated.call(check_backward_thread)
