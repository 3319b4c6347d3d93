"""A run's version, settings and recorded code decide whether an earlier version may have trained it wrongly."""

import pytest

from llama_c4.runtime.legacy_runs import list_legacy_doubts
from llama_c4.runtime.user_code.record import add_versions
from llama_c4.runtime.user_code.snapshot import Snapshot

OPTIMIZER = {"optim.class_path": "mars.MARS"}
MODEL = {"model.class_path": "staged.Frozen"}


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        (OPTIMIZER, "mars.MARS"),
        ({"optim.groups.matrix.class_path": "my_code.flat"}, "my_code.flat"),
        (MODEL | {"callbacks.thaw.affects_training": True}, "thaw"),
        (MODEL | {"callbacks.watch.affects_training": False}, None),
        ({"callbacks.previous.affects_training": True}, "previous"),
        ({"optim.class_path": "torch.optim.NAdam", "optim.groups.matrix.class_path": None}, None),
    ],
)
def test_only_runs_with_affected_kinds_of_code_are_doubted(settings, named, tmp_path):
    doubts = list_legacy_doubts(settings, [{"code_version": "0.12.0 (808044a6d1c2)"}], tmp_path)
    assert [named in doubt for doubt in doubts] == ([True] if named else [])


@pytest.mark.parametrize(
    ("attempts", "is_doubted"),
    [
        ([("0.9.0", None)], True),
        ([("0.13.0", None)], False),
        ([("1.0.0", None)], False),
        ([("0.12.0", None), ("0.13.0", "rescue/a.pt")], True),
        ([("0.12.0", None), ("0.13.0", None)], False),
    ],
)
def test_only_attempts_that_contributed_to_the_weights_count(attempts, is_doubted, tmp_path):
    lineage = [{"code_version": version, "resumed_from": checkpoint} for version, checkpoint in attempts]
    assert bool(list_legacy_doubts(OPTIMIZER, lineage, tmp_path)) == is_doubted


SOURCE = b"""
from helpers import warm_up as schedule

class Direct:
    def on_update_end(self, run): run.optimizer.param_groups[0]["momentum"] = 0.9
class Imported:
    def on_update_end(self, run): schedule(run.optimizer)
class Inherited(Direct): ...
class Generic:
    def on_update_end(self, run): run.optimizer.param_groups[0][self.key] = 0.9
class Decay:
    def on_update_end(self, run): run.optimizer.param_groups[0]["weight_decay"] = 0.9
class Rate:
    def on_before_optimizer_step(self, run): run.optimizer.param_groups[0]["lr"] /= 2
class Kind:
    def on_update_end(self, run): [g for g in run.optimizer.param_groups if g.get("kind") == "muon"]
class Reset:
    def on_update_end(self, run): run.optimizer.state.clear()
class Hook:
    def on_train_start(self, run): run.optimizer.register_step_pre_hook(print)
class Stop:
    "Stops a run whose momentum is too high."
    def on_validation_end(self, run): run.should_stop = True  # momentum
    def load_state_dict(self, state): ...
"""
HELPERS = b"def warm_up(optimizer): optimizer.param_groups[0].update(ns_steps=3)"
NEW = [{"code_version": "0.20.0", "resumed_from": None, "sequences": 0}]
RESUMED = [*NEW, {"code_version": "0.21.0", "resumed_from": "rescue/a.pt", "sequences": 8}]
SECOND = {"optim.groups.matrix.class_path": "torch.optim.Muon"}


def list_callback_doubts(folder, name, optimizer, lineage=NEW, settings=None, **options):
    source = SOURCE if name == "Imported" else SOURCE.replace(b"from helpers", b"#")
    sources = {"mine.py": source, "helpers.py": HELPERS}
    snapshot = Snapshot(target=f"mine.{name}", files=dict.fromkeys(sources, "hash"), libraries={}, sources=sources)
    add_versions(folder, {"callbacks.c": snapshot})
    callback = {"callbacks.c.class_path": snapshot.target, "callbacks.c.affects_training": True}
    return list_legacy_doubts({"optim.name": optimizer, **callback, **(settings or {})}, lineage, folder, **options)


@pytest.mark.parametrize(
    ("name", "optimizer", "lineage", "settings", "expected"),
    [
        *(("Direct", name, NEW, {}, "momentum") for name in ("sgd", "muon", "normuon", "anvil", "speedrun")),
        ("Direct", "adamw", NEW, {}, None),
        ("Direct", "nesterov", NEW, {}, None),
        ("Direct", "nesterov", RESUMED, {}, "momentum"),
        ("Direct", "muon", [{"code_version": "0.21.0", "resumed_from": None}], {}, None),
        ("Direct", "muon", NEW, {"callbacks.c.affects_training": False}, None),
        ("Imported", "muon", NEW, {}, "ns_steps"),
        ("Inherited", "muon", NEW, {}, "momentum"),
        ("Generic", "anvil", NEW, {"callbacks.c.init_args.key": "slow_beta"}, "slow_beta"),
        ("Generic", "muon", NEW, {"callbacks.c.init_args.options.momentum": 0.9}, "momentum"),
        ("Generic", "muon", NEW, {"callbacks.c.init_args.key": "weight_decay"}, None),
        ("Decay", "adamw", NEW, {}, None),
        ("Decay", "adamw", RESUMED, {}, "weight_decay"),
        ("Rate", "muon", RESUMED, {}, None),
        ("Kind", "muon", NEW, {}, "kind"),
        ("Reset", "adamw", NEW, {}, None),
        ("Reset", "adamw", NEW, SECOND, "optimizer.state"),
        ("Reset", "custom", NEW, {"optim.class_path": "torch.optim.Muon"}, "optimizer.state"),
        ("Reset", "custom", NEW, {"optim.class_path": "torch.optim.SGD"}, None),
        ("Hook", "adamw", NEW, {}, "pre-hook"),
        ("Stop", "muon", RESUMED, SECOND, None),
    ],
)
def test_a_callback_is_doubted_only_if_it_names_a_lost_change(tmp_path, name, optimizer, lineage, settings, expected):
    doubts = list_callback_doubts(tmp_path, name, optimizer, lineage, settings)
    assert [expected in doubt for doubt in doubts] == ([True] if expected else [])


def test_a_run_that_is_about_to_resume_counts_as_resumed(tmp_path):
    (doubt,) = list_callback_doubts(tmp_path, "Decay", "adamw", continues=True)
    assert "weight_decay" in doubt
