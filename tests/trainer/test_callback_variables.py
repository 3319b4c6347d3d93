"""A module's variables return to their earlier values after a job, and its imports and caches keep working."""

import importlib
import sys

import pytest

from llama_c4.trainer.callbacks.variables import preserve_variables

SOURCE = """
import functools, itertools, threading
import numpy as np, torch

REGISTRY = {}
totals = {"tensor": torch.zeros(2), "array": np.zeros(2), "seen": {1}}
rng = np.random.default_rng(0)
lock = threading.Lock()
ids = itertools.count()

@functools.cache
def load():
    return object()

class Best:
    loss = None

def work():
    global added, json
    import json
    import job_plugin
    added = 1
    totals["tensor"] += 1
    totals["array"] += 1
    totals["seen"].add(2)
    Best.loss = (Best.loss or 0) + 1
    with lock:
        return rng.random(), Best.loss, list(REGISTRY), load(), json.dumps(totals["tensor"].tolist())
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    (tmp_path / "job_module.py").write_text(SOURCE)
    (tmp_path / "job_plugin.py").write_text("from job_module import REGISTRY\nREGISTRY['plugin'] = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("job_module")
    for name in ("job_module", "job_plugin"):
        sys.modules.pop(name, None)


def test_each_job_gets_the_result_of_the_first(module):
    results = []
    for _ in range(2):
        with preserve_variables(["job_module"]):
            results.append(module.work())
    assert results[0] == results[1]
    assert results[1][1:3] == (1, ["plugin"])


def test_data_is_reset_in_place_and_an_import_stays(module):
    tensor = module.totals["tensor"]
    with preserve_variables(["job_module"]):
        module.work()
    assert module.totals["tensor"] is tensor and not tensor.any()
    assert not module.totals["array"].any() and module.totals["seen"] == {1}
    assert hasattr(module, "json") and not hasattr(module, "added")
