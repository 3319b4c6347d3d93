"""Pinned modules behave as the originals did, whatever happens to the files."""

import importlib
import inspect
import pickle
import shutil
import sys

import pytest

from llama_c4.runtime.user_code.pinned import PinnedCode
from llama_c4.runtime.user_code.snapshot import collect_modules, take_snapshot

MODEL = """
from importlib import import_module
from pathlib import Path

class Net:
    def scale(self, kind="gate"):
        from .lazy import SCALE

        return SCALE * import_module(f"pin_space.blocks.{kind}").GAIN

    def table(self):
        return Path(__file__).with_name("table.txt").read_text()
"""
TARGET = "pin_space.model.Net"


@pytest.fixture
def snapshot(project):
    project.write("pin_space/model.py", MODEL)  # in a namespace package
    project.write("pin_space/lazy.py", "SCALE = 2")
    project.write("pin_space/blocks/__init__.py", "")
    project.write("pin_space/blocks/gate.py", "GAIN = 3")
    project.write("pin_space/table.txt", "data")
    yield take_snapshot(TARGET)
    for name in [name for name in sys.modules if name.startswith("pin_space")]:
        del sys.modules[name]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["edited", "deleted"])
def test_pinned_modules_keep_their_behaviour_names_source_and_record(project, snapshot, change):
    if change == "edited":
        for name in ("model", "lazy", "blocks/gate", "blocks/next_idea"):
            project.write(f"pin_space/{name}.py", "half a thought (")
    else:
        shutil.rmtree("pin_space")
    finders = list(sys.meta_path)
    with PinnedCode(collect_modules([snapshot])):
        assert take_snapshot(TARGET) == snapshot
        net = importlib.import_module("pin_space.model").Net()
        assert net.scale() == 6 and (change == "deleted" or net.table() == "data")
        assert b"pin_space.model" in pickle.dumps(net)
        assert inspect.getsource(type(net)) == MODEL[MODEL.index("class Net") :]
        assert take_snapshot(TARGET) == snapshot and take_snapshot(TARGET).sources == snapshot.sources
    assert sys.meta_path == finders


def test_pinning_leaves_no_bytecode_for_the_edited_file(project, snapshot, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    project.write("pin_space/lazy.py", "SCALE = 5")
    with PinnedCode(collect_modules([snapshot])):
        assert (lazy := importlib.import_module("pin_space.lazy")).SCALE == 2
    assert importlib.reload(lazy).SCALE == 5


@pytest.mark.parametrize("call", ["import_module(name)", "runpy.run_path(name)"])
def test_nothing_is_pinned_if_an_import_could_bypass_the_copy(project, snapshot, call):
    project.write("pin_any.py", f"def build(name):\n    return {call}\n")
    assert collect_modules([snapshot, take_snapshot("pin_any.build")]) == {}
