"""The compile workers of an affected torch start with blocked stop signals. `emulated_gpu` tests real workers."""

import signal
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.torch_version import TorchVersion

from llama_c4.runtime import compilation
from llama_c4.runtime.compilation import start_compile_workers


@pytest.mark.parametrize(("version", "expected"), [("2.10.0", [True]), ("2.13.0+cu130", [True]), ("2.14.0+cu130", [])])
def test_signals_are_blocked_only_while_the_workers_start_even_if_that_fails(monkeypatch, version, expected):
    def is_blocked():
        return signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])

    def start():
        starts.append(is_blocked())
        raise OSError("cannot fork")

    starts = []
    monkeypatch.setattr(torch, "__version__", TorchVersion(version))
    monkeypatch.setitem(sys.modules, "torch._inductor.async_compile", SimpleNamespace(maybe_warm_pool=start))
    start_compile_workers()
    assert starts == expected and not is_blocked()


@pytest.mark.parametrize(("compiler", "has_hint"), [("nvc", True), ("/opt/gcc/nvc", True), ("/usr/bin/gcc-12", False)])
def test_a_failed_compilation_names_another_compiler_in_cc(monkeypatch, caplog, compiler, has_hint):
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setattr(compilation, "compile_static", Mock(side_effect=RuntimeError("unknown switch")))
    monkeypatch.setattr(compilation, "clear_shared_cache", Mock())
    assert not compilation.can_compile.__wrapped__(torch.device("cpu"))
    assert ("export CC=gcc" in caplog.text) == has_hint
