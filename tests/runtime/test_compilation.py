"""The advice after a failed compilation."""

from unittest.mock import Mock

import pytest
import torch

from llama_c4.runtime import compilation


@pytest.mark.parametrize(("compiler", "has_hint"), [("nvc", True), ("/opt/gcc/nvc", True), ("/usr/bin/gcc-12", False)])
def test_a_failed_compilation_names_another_compiler_in_cc(monkeypatch, caplog, compiler, has_hint):
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setattr(compilation, "compile_static", Mock(side_effect=RuntimeError("unknown switch")))
    monkeypatch.setattr(compilation, "clear_shared_cache", Mock())
    assert not compilation.can_compile.__wrapped__(torch.device("cpu"))
    assert ("export CC=gcc" in caplog.text) == has_hint
