"""One run's patch of Llama's files never changes another run of its process unnoticed."""

import importlib.util
import sys
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import import_target
from llama_c4.config.patch_record import find_llama_patches, note_target_import
from llama_c4.log import log_once
from llama_c4.model import llama
from llama_c4.run.checks.llama_patches import check_llama_patches
from llama_c4.run.compose import compose_config
from llama_c4.run.loading.inference import open_run
from tests.command_line import quiet_environment
from tests.end_to_end.extensions.lab import BUDGET, read_loss
from tests.micro_run import DATA, SHAPE
from tests.package_state import forget_served_runs
from tests.tiny_llama import tiny_llama
from tests.tuning.study_folder import read_rows

PATCHING_MODULE = """
from llama_c4.model import llama

llama.apply_rope = lambda x, rope: x

class NoPositions(llama.Llama):
    pass
"""
PATCHING_CALLBACKS = """
from llama_c4.model import llama

class Early:
    def __init__(self, on):
        if on:
            llama.apply_rope = lambda x, rope: x

    def on_update_end(self, run):
        pass

class Late:
    def on_train_start(self, run):
        llama.apply_rope = lambda x, rope: x
"""
TIDY_MODULE = """
from unittest import mock

from llama_c4.model import llama

class Squared(llama.SwiGLU):
    def forward(self, x):
        return self.w_down(self.w_up(x).relu().square())

class Tidy(llama.Llama):
    def __init__(self, config, **kwargs):
        with mock.patch.object(llama, "SwiGLU", Squared):
            super().__init__(config, **kwargs)
"""
NOPE = "model._target_=nope.NoPositions"
STUDY = ["runtime.seed=1,2", "--search", "optim.lr=0.02:0.04", "--no-speedup", "--folder", "study"]
LOCAL = "hydra/launcher=submitit_local"
ORIGINAL_ROPE = llama.apply_rope


@pytest.fixture
def lab(lab, micro_cache, monkeypatch):
    """A project whose base is the built-in Llama. Its patches end with the test."""
    monkeypatch.setattr(llama, "apply_rope", ORIGINAL_ROPE)
    lab.write("nope.py", PATCHING_MODULE)
    lab.write("patching.py", PATCHING_CALLBACKS)
    lab.write("tidy.py", TIDY_MODULE)
    lab.base = [*SHAPE, *DATA, *BUDGET, f"data.cache_dir={micro_cache}", "lr_schedule.warmup_steps=1", "runtime=cpu"]
    lab.base += ["evaluation.subset_blocks=4", "logging.progress=off", "optim.lr=0.02", "model.init_std=0.3"]
    return lab


def restart(lab):
    """Undo the patches and imports, as a new process would."""
    llama.apply_rope = ORIGINAL_ROPE
    lab.forget()
    forget_served_runs()


def list_losses(folder="outputs"):
    return sorted(read_loss(file.parent) for file in Path(folder).rglob("result.json"))


def test_a_study_stops_before_an_arms_patch_trains_the_baseline(lab):
    lab.run("tune", *lab.base, "model._target_=null,nope.NoPositions", *STUDY, code=2)
    assert "apply_rope" in lab.output and LOCAL in lab.output and not Path("study").exists()


def test_a_sweep_stops_if_another_argument_of_the_same_class_has_patched(lab):
    callback = ["+callbacks.c._target_=patching.Early", "+callbacks.c.affects_training=true"]
    lab.train("-m", *callback, "+callbacks.c.on=false,true", code=1)  # the checks construct both before training
    assert "apply_rope" in lab.output and list_losses() == []


def test_only_rebound_names_and_new_methods_are_patches(monkeypatch):
    torch.compile(tiny_llama().layers[0].ffn.forward, backend="eager")(torch.ones(8, dtype=torch.float64))
    assert find_llama_patches() == {}  # the compiler has added globals
    monkeypatch.setattr(llama.Block, "forward", lambda self, x, rope, mask: x)
    monkeypatch.setattr(llama.Llama, "logits", lambda self, tokens: tokens)  # an inherited method
    monkeypatch.setattr("llama_c4.model.rope.MAX_ROPE_POSITIONS", 4)
    assert find_llama_patches().keys() == {"Block.forward", "Llama.logits", "MAX_ROPE_POSITIONS"}


def test_a_cache_in_an_edited_file_is_not_a_patch(tmp_path, monkeypatch):
    edited = tmp_path / "rope.py"
    edited.write_text("MASK = SCALE = None\n\ndef fill():\n    global LENGTH, MASK\n    MASK = 1\n")
    spec = importlib.util.spec_from_file_location("llama_c4.model.rope", edited)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, spec.name, module)
    monkeypatch.setattr("llama_c4.config.patch_record._originals", {spec.name: dict(vars(module))})
    module.fill()
    module.SCALE = 2
    assert find_llama_patches() == {"SCALE": 2}


@pytest.mark.slow
def test_seeds_and_rates_of_one_patching_class_train_and_load(lab):
    lab.train("-m", NOPE, "runtime.seed=1,2", "optim.lr=0.02,0.04")
    assert len(set(list_losses())) == 4 and "Llama's files" not in lab.output
    restart(lab)
    Path("nope.py").unlink()
    lab.run("evaluate", "outputs", "--trust-code")
    assert all(f"{loss:.4f}"[:-1] in lab.output for loss in list_losses())


@pytest.mark.slow
def test_a_patch_that_is_undone_leaves_the_baseline_as_it_is(lab):
    lab.train("run.output_dir=alone")
    lab.train("-m", "model._target_=tidy.Tidy,null")
    assert len(set(list_losses())) == 2 and set(list_losses("alone")) < set(list_losses())


@pytest.mark.slow
def test_a_scripts_patch_applies_to_all_runs_with_a_warning(lab):
    llama_c4.log.log_once.cache_clear()
    llama.apply_rope = lambda x, rope: x
    lab.train("-m", "model._target_=tidy.Tidy,null")
    assert len(list_losses()) == 2 and lab.output.count("apply_rope in Llama's files") == 1


@pytest.mark.slow
def test_a_targets_patch_is_not_the_scripts_because_the_script_has_imported_it(lab):
    importlib.import_module("nope")
    lab.train("-m", "model._target_=null,nope.NoPositions", code=1)
    assert list_losses() == []


@pytest.mark.slow
def test_a_baseline_is_not_loaded_or_analysed_with_another_runs_patch(lab):
    lab.train("run.name=base")
    restart(lab)
    lab.train(NOPE, "run.name=nope")
    with pytest.raises(ConfigError, match="apply_rope"):
        llama_c4.load("outputs/base")
    for command in ("evaluate", "analyse"):
        lab.run(command, "outputs/base", code=2)
        assert "apply_rope" in lab.output
    assert not Path("outputs/base/evaluations.jsonl").exists()


@pytest.mark.slow
def test_the_hinted_launcher_completes_and_evaluates_a_stopped_study(lab, warm, warm_jobs):
    def run(*args):
        return warm.start(["llama-c4", *args], cwd=lab.path, environment=quiet_environment()).completed()

    late = "late=+callbacks.c._target_=patching.Late +callbacks.c.affects_training=true"
    stopped = run("tune", *lab.base, "--arm", "base=", "--arm", late, *STUDY)
    assert stopped.returncode == 1 and LOCAL in stopped.stderr, stopped.stderr
    completed = run("tune", "--arm", f"nope={NOPE}", "--folder", "study", LOCAL)
    assert completed.returncode == 0, completed.stderr
    evaluated = run("evaluate", "study", LOCAL)
    assert evaluated.returncode == 0, evaluated.stderr

    assert run("tune", *lab.base, *STUDY[:-1], "alone").returncode == 0
    base, late_row, nope = read_rows()
    assert base["loss"] == read_rows("alone")[0]["loss"] != late_row["loss"]
    assert nope["loss"] == pytest.approx(late_row["loss"], abs=1e-5)


def compose(*overrides):
    return compose_config([*SHAPE, "data=markov", *overrides])


def test_a_targets_patch_is_accepted_until_the_process_imports_another_target(lab):
    configs = [compose(NOPE, f"runtime.seed={seed}", f"optim.lr={seed / 100}") for seed in (1, 2)]
    import_target("model", "nope.NoPositions")
    for config in configs:
        check_llama_patches(config)
    import_target("model", "tidy.Tidy")
    with pytest.raises(ConfigError, match="apply_rope"):
        check_llama_patches(configs[0])


@pytest.mark.parametrize("target", [None, "tidy.Tidy", "__main__.Net"])
def test_a_scripts_patch_gets_a_warning_until_a_run_replaces_it(lab, target, caplog):
    log_once.cache_clear()
    llama.apply_rope = eval("lambda x, rope: x", {"__name__": "__main__"})
    if target:
        note_target_import(target)
    check_llama_patches(compose())
    assert "apply_rope in Llama's files" in caplog.text
    import_target("model", "nope.NoPositions")
    note_target_import("tidy.Tidy")
    with pytest.raises(ConfigError, match="apply_rope"):
        check_llama_patches(compose())


def test_a_patch_from_a_targets_module_is_refused_although_it_precedes_all_targets(lab):
    importlib.import_module("nope")
    import_target("model", "nope.NoPositions")
    with pytest.raises(ConfigError, match="apply_rope"):
        check_llama_patches(compose())


def test_another_runs_patch_stops_each_use_of_a_model_except_the_check_for_a_job(lab):
    lab.train("run.name=base")
    import_target("model", "nope.NoPositions")
    open_run(Path("outputs/base"), [], for_job=True)
    with pytest.raises(ConfigError, match="apply_rope"):
        llama_c4.load("outputs/base")
    lab.run("analyse", "outputs/base", code=2)
    assert "apply_rope" in lab.output
    lab.train("-m", "runtime.seed=1,2", "hydra/launcher=packed", code=1)
    assert "apply_rope" in lab.output and len(list_losses()) == 1


def test_a_reload_is_not_a_patch(monkeypatch):
    spec = importlib.util.spec_from_file_location("llama_c4.model.rope", sys.modules["llama_c4.model.rope"].__file__)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, spec.name, module)
    assert find_llama_patches() == {}
