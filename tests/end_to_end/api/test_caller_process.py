"""The Python API works with its caller's streams, and leaves its caller's process unchanged."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import llama_c4
from tests.micro_run import micro_overrides

SCRIPT = """
import gc, os, pickle, random, signal, sys, warnings
import llama_c4
from llama_c4.runtime.hardware import cpu_tuning

cpu_tuning._retain_pages = lambda: sys.exit("mallopt was called")
packed = llama_c4.compose(*sys.argv[1:], "topology=identity", "topology.num_workers=2", "run.name=packed")
spin_count, frozen = os.environ.get("GOMP_SPINCOUNT"), gc.get_freeze_count()
llama_c4.prepare(packed)
llama_c4.train(packed)  # imports torch
assert (os.environ.get("GOMP_SPINCOUNT"), gc.get_freeze_count()) == (spin_count, frozen)
assert "gradient layout" not in str(warnings.filters)

import numpy, torch

def snapshot():
    return {
        "deterministic": torch.get_deterministic_debug_mode(),
        "benchmark": torch.backends.cudnn.benchmark,
        "threads": torch.get_num_threads(),
        "modes": (torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.get_float32_matmul_precision()),
        "rng": (random.getstate(), pickle.dumps(numpy.random.get_state()), torch.get_rng_state().tolist()),
        "signals": [signal.getsignal(number) for number in signal.Signals],
        "environment": dict(os.environ),
        "warnings": list(warnings.filters),
        "path": list(sys.path),
    }

def checked(function, *args):
    before, result, after = snapshot(), function(*args), snapshot()
    assert before == after, (function, [key for key in before if before[key] != after[key]])
    return result

torch.use_deterministic_algorithms(True, warn_only=True)
torch.backends.cudnn.benchmark = True
torch.set_num_threads(3)
custom = ["optim=custom", "optim.lr=0.01", "optim.class_path=my_optimizer.Mine", "runtime.deterministic=true"]
config = checked(llama_c4.compose, *sys.argv[1:], *custom, "runtime.precision=bfloat16", "data.cache_dir=other")
checked(llama_c4.prepare, config)
run = checked(llama_c4.load, checked(llama_c4.train, config))
checked(run.loss, "the state")
checked(run.generate, "the")
checked(next, run.stream("the"))
"""


@pytest.mark.slow
def test_no_call_changes_the_process(texts: list[str], tmp_path: Path) -> None:
    (tmp_path / "my_optimizer.py").write_text("import torch\nclass Mine(torch.optim.SGD): pass\n")
    command = [sys.executable, "-P", "-c", SCRIPT, *texts, "runtime.threads=1"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "forces_color"), [("off", False), ("plain", False), ("bar", False), ("auto", True)])
def test_the_streams_need_only_write_and_flush(mode, forces_color, tmp_path, monkeypatch):
    written = []
    stream = SimpleNamespace(write=written.append, flush=lambda: None)
    monkeypatch.setattr(sys, "stdout", stream)
    monkeypatch.setattr(sys, "stderr", stream)
    monkeypatch.setenv("TERM", "xterm")
    if forces_color:
        monkeypatch.setenv("FORCE_COLOR", "1")

    config = llama_c4.compose(*micro_overrides(tmp_path / "cache", tmp_path / "runs"), f"logging.progress={mode}")
    llama_c4.prepare(config)
    folder = llama_c4.train(config)
    assert (folder / "result.json").is_file()
    assert ("validation after update" in "".join(written)) == (mode != "off")
