"""A snapshot holds the user's code that a target runs, and the versions of the libraries that it uses."""

import ast
import hashlib
import importlib
import json
import os
import sys
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import Any
from zipfile import ZipFile

import pytest

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.run.compose import compose_config
from llama_c4.runtime.user_code import record
from llama_c4.runtime.user_code.record import add_versions, find_changes, read_code_files, read_versions
from llama_c4.runtime.user_code.running_source import describe_bytecode
from llama_c4.runtime.user_code.snapshot import Snapshot, list_targets, take_snapshot
from llama_c4.runtime.user_code.syntax import hash_source
from tests.user_project import Project


def snapshot(target: str) -> Snapshot:
    result = take_snapshot(target)
    assert result is not None
    return result


@pytest.mark.slow
def test_targets_of_all_sections_are_listed() -> None:
    overrides = ["model._target_=a.Model", "+model.block._target_=a.Block", "optim._target_=b.Optimizer"]
    overrides += ["+optim.groups.head._target_=b.Second", "+aux_losses.z._target_=c.Loss"]
    overrides += ["+callbacks.watch._target_=d.Watch", "lr_schedule._target_=e.schedule", "data._target_=f.Texts"]
    assert set(list_targets(compose_config(overrides, runs_user_code=False))) == {
        ("model", "a.Model", True),
        ("model.block", "a.Block", True),
        ("optim", "b.Optimizer", True),
        ("optim.groups.head", "b.Second", True),
        ("aux_losses.z", "c.Loss", True),
        ("callbacks.watch", "d.Watch", False),
        ("lr_schedule", "e.schedule", True),
        ("data", "f.Texts", True),
    }


@pytest.mark.slow
def test_imports_are_followed_without_running_them(project: Project) -> None:
    project.write("lab/__init__.py", "raise SystemExit")
    project.write("lab/net.py", "import json, yaml, llama_c4\nfrom .parts import block\ndef f():\n    import lazy")
    project.write("lab/parts/block.py", "from ..net import f\nimport absent")  # a namespace package, and a cycle
    project.write("lazy.py", "")
    project.write("lab/unused.py", "")
    taken = snapshot("lab.net.Model")
    assert list(taken.files) == ["lab/__init__.py", "lab/net.py", "lab/parts/block.py", "lazy.py"]
    assert taken.libraries == {"PyYAML": metadata.version("PyYAML")} and taken.provider is None
    project.write("lab/unused.py", "x = 1")
    assert snapshot("lab.net.Model").digest == taken.digest
    project.write("lazy.py", "x = 1")
    assert taken.list_changes(snapshot("lab.net.Model")) == ["lazy.py"]
    assert take_snapshot("absent.Model") is None


def test_modules_in_a_zip_archive_are_read(project: Project) -> None:
    with ZipFile(project.path / "bundle.zip", "w") as archive:
        archive.writestr("zipped/__init__.py", "")
        archive.writestr("zipped/net.py", "x = 1")
    sys.path.append(str(project.path / "bundle.zip"))
    assert snapshot("zipped.net.Model").sources == {"zipped/__init__.py": b"", "zipped/net.py": b"x = 1"}


def test_torch_classes_have_a_version_but_no_digest() -> None:
    taken = snapshot("torch.optim.Adagrad")
    assert (taken.digest, taken.files, taken.libraries) == ("", {}, {"torch": metadata.version("torch")})


@pytest.mark.parametrize("origin", [None, {"dir_info": {}}])
def test_installed_code_is_identified_by_its_version_unless_it_came_from_a_local_folder(
    project: Project, origin: dict[str, Any] | None
) -> None:
    project.write("fancy/__init__.py", "class Optimizer: ...")
    project.write("fancy_dist-1.2.dist-info/METADATA", "Name: fancy-dist\nVersion: 1.2\n")
    project.write("fancy_dist-1.2.dist-info/RECORD", "fancy/__init__.py,,\n")
    if origin:
        project.write("fancy_dist-1.2.dist-info/direct_url.json", json.dumps(origin))
    taken = snapshot("fancy.Optimizer")
    expected = (["fancy/__init__.py"], None, {}) if origin else ([], "fancy-dist", {"fancy-dist": "1.2"})
    assert (list(taken.files), taken.provider, taken.libraries) == expected and taken.digest


def test_an_imported_module_is_described_as_imported_until_it_is_reloaded(project: Project) -> None:
    project.write("live.py", "SCALE = 1")
    module = importlib.import_module("live")
    imported = snapshot("live.Model")
    project.write("live.py", "SCALE = 2")
    assert snapshot("live.Model").sources == imported.sources
    importlib.reload(module)
    assert snapshot("live.Model").sources == {"live.py": b"SCALE = 2"}


def test_a_function_that_autoreload_has_patched_counts_as_reloaded(project: Project) -> None:
    project.write("live.py", "def f():\n    return 1")
    module, patched = importlib.import_module("live"), dict[str, Any]()
    snapshot("live.f")
    exec(project.write("live.py", "def f():\n    return 2").read_text(), patched)
    module.f.__code__ = patched["f"].__code__
    assert snapshot("live.f").sources["live.py"].endswith(b"2")


@pytest.mark.parametrize("source", ["SCALE = 1", "class Model:\n    def f(self):\n        return 1"])
def test_an_edit_between_import_and_first_snapshot_is_an_error(
    project: Project, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", "class" in source)  # functions are compared without the cache
    file = project.write("live.py", source)
    module = importlib.import_module("live")
    file.write_text(source.replace("1", "22"))
    with pytest.raises(ConfigError, match=r"live\.py.*importlib\.reload\(live\)"):
        snapshot("live.Model")
    importlib.reload(module)
    assert b"22" in snapshot("live.Model").sources["live.py"]


SCRIPT = """
import json, helper
import plots
WIDTH = int("8")
OPTIONS = {"a": 1}
OPTIONS["b"] = 2
def scale(x):
    return helper.FACTOR * x * WIDTH * OPTIONS["b"]
class Model:
    def forward(self, seed):
        return scale(seed)
def main():
    return 1
if __name__ == "__main__":
    for seed in (1, 2):
        main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_notebook", [False, True])
def test_a_class_in_a_script_or_notebook_includes_only_what_it_uses(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_notebook: bool
) -> None:
    project.write("helper.py", "FACTOR = 3")
    project.write("plots.py", "")

    def run(source: str) -> Snapshot:
        main, file = ModuleType("__main__"), project.write(f"script{len(os.listdir())}.py", source)  # noqa: PTH208
        vars(main).update({"_ih": ["class Model: ...", source]} if is_notebook else {"__file__": str(file)})
        exec(compile(source, file, "exec"), vars(main))
        monkeypatch.setitem(sys.modules, "__main__", main)
        return snapshot("__main__.Model")

    original = run(SCRIPT)
    assert list(original.files) == ["__main__.py", "helper.py"]
    extracted: dict[str, Any] = {}
    exec(original.sources["__main__.py"], extracted)
    assert extracted["Model"]().forward(1) == 48
    for old, new in (("return 1", "return 2"), ("(1, 2)", "(3,)"), ("json, ", "os, "), ('int("8")', "2 * 4")):
        assert run(SCRIPT.replace(old, new)).digest == original.digest
    for old, new in (('"8"', '"9"'), ("* x", "+ x"), ("] = 2", "] = 3"), ("scale(seed)", "scale(-seed)")):
        assert run(SCRIPT.replace(old, new)).digest != original.digest


def run_script(project: Project, monkeypatch: pytest.MonkeyPatch, source: str, is_notebook: bool) -> list[str]:
    """Run a script or a cell, and return the digest of its `Model` at each call of `train()`."""
    main, file, digests = ModuleType("__main__"), project.write("script.py", source), list[str]()
    vars(main).update({"_ih": [source]} if is_notebook else {"__file__": str(file)})
    vars(main)["train"] = lambda: digests.append(snapshot("__main__.Model").digest)
    monkeypatch.setitem(sys.modules, "__main__", main)
    exec(compile(source, file, "exec"), vars(main))
    return digests


STATEFUL_SCRIPT = """
CFG = {"gain": 1.0, "seed": 0}
WIDTHS, CACHE, HISTORY, ANNEALED, CALLS = [8, (1, 2)], {0: 0}, [], {"t": 1}, 0
SHARED = []
class Anneal:
    def step(self):
        ANNEALED["t"] /= 2
class Model:
    def forward(self, x):
        global CALLS
        CALLS += 1
        CACHE[x] = self.shared = x
        HISTORY.append(x)
        self.shared = SHARED
        self.shared.append(x)
        return x * CFG["gain"] * len(WIDTHS) * ANNEALED["t"]
def configure(gain):
    CFG["gain"] = gain
train()
"""


@pytest.mark.parametrize("is_notebook", [False, True])
@pytest.mark.parametrize(
    ("statement", "is_edit"),
    [
        ("CFG['gain'] = 5.0", True),
        ("configure(5.0)", True),
        ("WIDTHS.append(3)", True),
        ("Model.forward = lambda self, x: 7", True),
        ("class Model: ...", True),
        ("CFG['gain'] = 5.0; CFG['gain'] = 1.0", False),
        ("CFG['seed'] = 1", False),
        ("Model().forward(3); Anneal().step()", False),
    ],
)
def test_changes_between_two_runs_of_a_script_count_unless_training_makes_them(
    project: Project, monkeypatch: pytest.MonkeyPatch, statement: str, is_edit: bool, is_notebook: bool
) -> None:
    before, after = run_script(project, monkeypatch, f"{STATEFUL_SCRIPT}{statement}\ntrain()", is_notebook)
    assert (before != after) == is_edit


@pytest.mark.parametrize("is_notebook", [False, True])
def test_a_frozendict_is_recorded_by_the_values_that_are_read(project, monkeypatch, is_notebook):
    source = """
class Model:
    def forward(self): return SETTINGS["gain"]
def configure(**settings):
    global SETTINGS
    SETTINGS = frozendict(settings)
for gain, seed in [(1, 1), (1, 2), (2, 2)]:
    configure(gain=gain, seed=seed)
    train()
"""
    first, other_seed, other_gain = run_script(project, monkeypatch, source, is_notebook)
    assert first == other_seed != other_gain


@pytest.mark.parametrize("is_notebook", [False, True])
def test_the_first_use_of_a_lazy_name_changes_no_digest(project, monkeypatch, is_notebook):
    project.write("helper.py", "GAIN = 1")
    source = """
lazy from helper import GAIN
lazy import absent_library
class Model:
    def forward(self): return GAIN or absent_library
train()
Model().forward()
train()
"""
    before, after = run_script(project, monkeypatch, source, is_notebook)
    assert before == after
    assert b"lazy import absent_library" in snapshot("__main__.Model").sources["__main__.py"]


CELL = """
import math
def scale(x):
    return math.sqrt(x)
class Model:
    gain = 1
    def forward(self, x, shift=2):
        def double(y: float):
            return y * 3
        return scale(double(x)) + shift
"""


def run_cells(monkeypatch: pytest.MonkeyPatch, *cells: tuple[str, str]) -> Snapshot:
    """Run (history entry, code) pairs statement by statement, as IPython does, and take the snapshot of `Model`."""
    main = ModuleType("__main__")
    vars(main)["_ih"] = [entry for entry, _ in cells]
    for _, source in cells:
        for statement in ast.parse(source).body:
            exec(compile(ast.Module([statement], []), "<cell>", "exec"), vars(main))
    monkeypatch.setitem(sys.modules, "__main__", main)
    return snapshot("__main__.Model")


def time_cell(source: str) -> tuple[str, str]:
    text = f"!nvidia-smi\n{source}"
    return f"get_ipython().run_cell_magic('time', '', {text!r})", source


@pytest.mark.parametrize(("old", "new"), [("+ shift", "- shift"), ("sqrt", "exp"), ("=2", "=4"), ("= 1", "= 5")])
def test_a_class_that_a_magic_redefines_is_not_recorded_with_its_earlier_source(
    monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    original = run_cells(monkeypatch, (CELL, CELL))
    assert old.encode() in original.sources["__main__.py"]
    assert run_cells(monkeypatch, (CELL, CELL), time_cell(CELL)) == original

    edited = CELL.replace(old, new)
    timed = run_cells(monkeypatch, (CELL, CELL), time_cell(edited))
    assert timed.digest != original.digest and old.encode() not in timed.sources["__main__.py"]
    assert run_cells(monkeypatch, (CELL, CELL), time_cell(edited), (CELL, CELL)) == original


def test_a_class_is_not_recorded_with_a_source_that_it_does_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    edited = CELL.replace("+ shift", "- shift")
    from_file = run_cells(monkeypatch, (CELL, CELL), ("get_ipython().run_line_magic('run', 'model.py')", edited))
    assert b"+ shift" not in from_file.sources["__main__.py"]
    after_failed_cell = run_cells(monkeypatch, (edited, edited), (CELL, ""))
    assert after_failed_cell == from_file


def run_file(source: str) -> tuple[str, str]:
    return "get_ipython().run_line_magic('run', 'model.py')", source


def capture_run_file(source: str) -> tuple[str, str]:
    return "get_ipython().run_cell_magic('capture', '', '%run model.py')", source


@pytest.mark.parametrize("redefine", [run_file, capture_run_file, time_cell])
@pytest.mark.parametrize(
    ("old", "new"),
    [("+ shift", "+ {} * shift"), ("=2", "={}"), ("=2", "=2, *, b=(0, {})"), ("= 1", "= {}"), ("gain = 1", "a = {}")],
)
def test_each_redefinition_has_its_own_digest(
    monkeypatch: pytest.MonkeyPatch, redefine: Any, old: str, new: str
) -> None:
    history = [(CELL, CELL), time_cell(CELL)]
    original = run_cells(monkeypatch, *history)
    assert run_cells(monkeypatch, *history, redefine(CELL)) == original
    first, second = (run_cells(monkeypatch, *history, redefine(CELL.replace(old, new.format(n)))) for n in (5, 6))
    assert b"class Model" not in first.sources["__main__.py"]
    assert find_changes({"model": [original]}, {"model": first}) and find_changes({"model": [first]}, {"model": second})


def test_a_class_without_methods_is_hashed_by_its_text_under_a_magic(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (run_cells(monkeypatch, time_cell(f"class Model:\n    widths = [{n}]")) for n in (5, 6))
    assert first.digest != second.digest


COUNTING_CELL = """
class Model:
    calls, steps = 0, 0
    total = 0
    history = []
    rate = 0.5
    def forward(self, seen={}):
        Model.calls += 1
        type(self).total = self.calls
        setattr(Model, "steps", self.calls)
        self.history.append(1)
        seen[self.calls] = self.rate = 1
        self.rate *= 2
    def reset(self, rate):
        self.rate = rate
"""


@pytest.mark.parametrize("define", [lambda source: (source, source), run_file, time_cell])
def test_a_class_that_modifies_its_attributes_is_not_edited(monkeypatch: pytest.MonkeyPatch, define: Any) -> None:
    cells = [define(COUNTING_CELL), run_file("")]
    before = run_cells(monkeypatch, *cells)
    assert run_cells(monkeypatch, *cells, ("Model().forward()", "Model().forward()")) == before
    assert run_cells(monkeypatch, *cells, run_file(COUNTING_CELL.replace("0.5", "0.7"))) != before


def test_an_attribute_that_a_cell_sets_is_recorded_by_its_source(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = run_cells(monkeypatch, (CELL, CELL), run_file(""), ("Model.gain = 3", "Model.gain = 3"))
    assert b"Model.gain = 3" in recorded.sources["__main__.py"]


def test_the_bytecode_hash_of_an_earlier_version_matches_until_the_run_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    current = run_cells(monkeypatch, time_cell(CELL))
    bytecode = describe_bytecode((sys.modules["__main__"].Model.forward.__code__,))
    source = f"Model = '{hashlib.sha256(bytecode.encode()).hexdigest()}'"
    stored = Snapshot(target=current.target, files={"__main__.py": hash_source(source.encode())}, libraries={})
    assert not find_changes({"model": [stored]}, {"model": current})

    other_body = run_cells(monkeypatch, time_cell(CELL.replace("+ shift", "- shift")))
    assert find_changes({"model": [stored]}, {"model": other_body})
    other_default = run_cells(monkeypatch, time_cell(CELL.replace("=2", "=4")))
    assert find_changes({"model": [stored, current]}, {"model": other_default})


def test_a_container_that_contains_itself_is_given_by_its_source(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_script(project, monkeypatch, "LOOP = [1]\nLOOP.append(LOOP)\nclass Model:\n    size = len(LOOP)", False)
    assert b"LOOP = [1]\n" in snapshot("__main__.Model").sources["__main__.py"]


BLOCKS = {"lab/blocks/gate.py", "lab/blocks/moe/top.py"}


@pytest.mark.parametrize(
    ("body", "files", "is_bounded"),
    [
        ("importlib.import_module('lab.blocks.gate')", {"lab/blocks/gate.py"}, True),
        ("import_module(f'lab.blocks.{kind}')", BLOCKS, True),
        ("import_module('lab.blocks.g' + kind)", {"lab/blocks/gate.py"}, True),
        ("import_module('.%s' % kind, package='lab.blocks')", BLOCKS, True),
        ("import_module(f'..blocks.{kind}', __package__)", BLOCKS, True),
        ("path = 'lab.blocks.{}'.format(kind); __import__(path)", BLOCKS, True),
        ("import_module(f'{__package__}.{kind}')", {"lab/models/other.py"}, True),
        ("import hydra; hydra.utils.get_class(f'lab.blocks.{kind}.Block')", BLOCKS, True),
        ("import_module(f'torch.nn.{kind}'); self.get_class(kind)", set(), True),
        ("import_module({'a': 'lab.blocks.gate'}[kind])", {"lab/blocks/gate.py"}, False),
        ("import_module(kind)", {"lab/models/other.py"}, False),
    ],
)
def test_a_computed_import_includes_the_modules_that_it_can_name(
    project: Project, body: str, files: set[str], is_bounded: bool
) -> None:
    for name in (*BLOCKS, "lab/blocks/gate-copy.py", "lab/models/other.py", "lab/plots.py"):
        project.write(name, "")
    project.write("lab/models/net.py", f"def build(self, kind):\n    {body}")
    taken = snapshot("lab.models.net.build")
    assert set(taken.files) == {"lab/models/net.py", *files}
    assert taken.unbounded_importers == (() if is_bounded else ("lab/models/net.py",))


def test_the_copy_is_bounded_but_every_file_is_hashed(
    project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "MAX_COPY_BYTES", 50)
    project.write("small.py", "import large")
    project.write("large.py", f"TABLE = {[*range(50)]}")
    taken = snapshot("small.Model")
    add_versions(tmp_path, {"model": taken})
    assert read_versions(tmp_path) == {"model": [taken]} and len(taken.files) == 2
    assert set(read_code_files(tmp_path)) == {"code/versions.json", f"code/{taken.digest}/small.py"}


@pytest.mark.parametrize("name", ["../../secret.py", "/tmp/secret.py", "a/../b.py"])
def test_a_record_cannot_name_files_outside_its_copy(project: Project, tmp_path: Path, name: str) -> None:
    project.write("small.py", "")
    add_versions(tmp_path, {"model": snapshot("small.Model")})
    path = tmp_path / "code" / "versions.json"
    path.write_text(path.read_text().replace("small.py", name))
    with pytest.raises(CheckpointError, match=r"versions\.json"):
        read_code_files(tmp_path)


def test_a_link_in_the_copy_is_not_followed(project: Project, tmp_path: Path) -> None:
    project.write("small.py", "")
    add_versions(tmp_path, {"model": (taken := snapshot("small.Model"))})
    (copy := tmp_path / "code" / taken.digest / "small.py").unlink()
    copy.symlink_to(project.write("private.txt", "private"))
    assert set(read_code_files(tmp_path)) == {"code/versions.json"}
