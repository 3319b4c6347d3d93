"""An arm removes a key that the study's experiment sets for the baseline's optimizer."""

import pytest

from tests.launch.lab_files import write_config


@pytest.mark.release
def test_an_arm_removes_a_key_of_the_baselines_experiment(lab):
    write_config("experiment/mine", "optim: {beta2: 0.97}")
    arms = ["--arm", "base=", "--arm", "muon=optim=muon ~optim.beta2"]
    assert lab.start("--config-dir=lab", "experiment=mine", *arms) == 0
    optimizers = {(config.optim.name, getattr(config.optim, "beta2", None)) for config in lab.trained}
    assert optimizers == {("adamw", 0.97), ("muon", None)}
    assert lab.grow() == []
