"""A run's version and settings decide whether an earlier version may have trained it wrongly."""

import pytest

from llama_c4.runtime.legacy_runs import list_legacy_doubts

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
def test_only_runs_with_affected_kinds_of_code_are_doubted(settings, named):
    doubts = list_legacy_doubts(settings, [{"code_version": "0.12.0 (808044a6d1c2)"}])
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
def test_only_attempts_that_contributed_to_the_weights_count(attempts, is_doubted):
    lineage = [{"code_version": version, "resumed_from": checkpoint} for version, checkpoint in attempts]
    assert bool(list_legacy_doubts(OPTIMIZER, lineage)) == is_doubted
