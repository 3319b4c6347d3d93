"""Parameter roles in whole runs: their log, their assignment, and the rules that an existing run keeps."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from llama_c4.run.final_loss import read_loss
from llama_c4.run.train import run_training
from tests.end_to_end.extensions.lab import Lab, open_lab
from tests.end_to_end.runs import StopAt

pytestmark = pytest.mark.slow

STACKED = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self, vocab_size):
        super().__init__()
        self.embed, self.mix = nn.Embedding(vocab_size, 8), nn.Linear(8, 8, bias=False)
        self.layers = nn.Parameter(0.1 * torch.randn(7, 8, 8))

    def forward(self, tokens):
        x = self.mix(self.embed(tokens))
        for weight in self.layers:
            x = x + torch.tanh(x @ weight.T)
        return x @ self.embed.weight.T
"""


@pytest.fixture
def lab(tmp_path: Path, micro_cache: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    with open_lab(tmp_path, micro_cache, request) as opened:
        opened.write("lab_stacked.py", STACKED)
        opened.base += ["model._target_=lab_stacked.Net", "optim=muon", "logging.progress=plain"]
        yield opened


def test_a_run_of_an_earlier_version_and_its_branch_keep_their_roles(lab: Lab) -> None:
    assert "layers, mix.weight (50% of the parameters; matrix)" in lab.train("run.name=new")
    lab.train("run.name=assigned", "model.param_roles.scalar=layers")
    assert run_training(compose_config([*lab.base, "run.name=old", "model.param_roles_version=1"]), stop=StopAt(2))
    file = Path("outputs/old/config.yaml")
    file.write_text(re.sub(r"  param_roles.*\n", "", file.read_text()))
    lab.train("run.name=branch", "training.branch_from=outputs/old")
    lab.train("run.name=init", "training.init_from=outputs/old")
    assert load_config("outputs/init").model.param_roles_version == 2
    lab.train("run.name=old")
    old, branch, assigned, new = (read_loss(Path("outputs", name)) for name in ("old", "branch", "assigned", "new"))
    assert old == branch == assigned != new
    assert recipe_identity(load_config("outputs/old")) == recipe_identity(load_config("outputs/new"))
    assert read_run(Path("outputs/old")).recipe == read_run(Path("outputs/new")).recipe
    assert "model.param_roles_version" not in read_run(Path("outputs/new")).settings  # or tables would list it
    lab.run("compare", "outputs/old", "outputs/assigned")
    assert "model.param_roles_version=1" in lab.output


def test_assigned_roles_are_part_of_the_recipe_and_are_checked(lab: Lab) -> None:
    config = compose_config([*lab.base, "model.param_roles.scalar=[lay*,mix.weight]"])
    assert recipe_identity(compose_config(to_overrides(config))) == recipe_identity(config)
    assert recipe_identity(config) != recipe_identity(compose_config(lab.base))
    for override in (
        "model.param_roles.matrices=layers",
        "model.param_roles.matrix=blocks",
        "model.param_roles.head=1",
    ):
        lab.train(override, code=2)
        assert "model.param_roles" in lab.output
    assert not Path("outputs").exists()


def test_a_muon_class_leaves_stacked_matrices_to_adam_with_a_warning(lab: Lab) -> None:
    lab.train("optim=custom", "optim._target_=torch.optim.Muon", "optim.weight_decay=0")
    assert "Adam updates the stacked matrices layers" in lab.output
