"""An arm removes a key that the study's experiment sets for the baseline's optimizer."""

import pytest

from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.tuning.changes.growth import Growth
from llama_c4.tuning.request import StudyRequest
from tests.launch.lab_files import write_config


@pytest.mark.release
def test_an_arm_removes_a_key_of_the_baselines_experiment(lab):
    write_config("experiment/mine", "optim: {beta2: 0.97}")
    arms = ["--arm", "base=", "--arm", "muon=optim=muon ~optim.beta2"]
    assert lab.start("--config-dir=lab", "experiment=mine", *arms) == 0
    optimizers = {(config.optim.name, getattr(config.optim, "beta2", None)) for config in lab.trained}
    assert optimizers == {("adamw", 0.97), ("muon", None)}
    assert lab.grow() == []


def test_a_removed_key_is_not_listed_as_a_start():
    arms = {"base": ["optim.beta2=0.9"], "muon": ["optim=muon", "~optim.beta2"]}
    tree = {"name": "study", "seeds": [42], "arms": arms, "stages": {"size-1": {}}}
    stored = parse_definition(tree | {"search": {"keys": ["optim.lr", "optim.beta2"]}}, source="test")
    request = StudyRequest(name="study", overrides=[], stages={}, arms={}, search={})
    (note,) = Growth(stored, request, []).notes
    assert note.startswith("keeps the starts optim.beta2=0.9 for base. ")
