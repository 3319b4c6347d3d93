"""A setting of the user's that parameter groups or the data order replace causes a warning."""

import pytest

from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.log import log_once
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep

pytestmark = pytest.mark.slow

MUON = "optim=muon optim.embedding.beta2=0.95"
ALL = "optim.groups.all.pattern=* optim.groups.all"


@pytest.fixture
def list_unused(caplog):
    """Plan a sweep, and list the assignments that it warns about."""

    def plan(overrides):
        log_once.cache_clear()
        plan_sweep(overrides, check=check_config)
        return [message.split()[0] for message in caplog.messages if "no effect" in message]

    return plan


@pytest.mark.parametrize(
    ("command", "unused"),
    [
        (f"{MUON} optim.groups.embedding.beta2=0.9", "optim.embedding.beta2=0.95"),
        (f"{MUON} optim.groups.e.pattern=*embed* optim.groups.e.betas=[0.5,0.9]", "optim.embedding.beta2=0.95"),
        (f"{MUON} optim.groups.embedding.beta2=0.9 model.tie_embeddings=false", ""),
        (f"{MUON} optim.groups.embedding.beta1=0.9", ""),
        ("optim=muon optim.ns_steps=3 optim.lr=0.1 optim.groups.matrix._target_=torch.optim.SGD", "optim.ns_steps=3"),
        ("optim=muon optim.weight_decay=0.5 optim.groups.matrix.weight_decay=0", "optim.weight_decay=0.5"),
        ("optim.weight_decay=0.5 optim.groups.matrix.weight_decay=0", ""),
        (f"optim.eps=0.1,0.2 runtime.seed=1,2 {ALL}.eps=0.3", "optim.eps=0.1 optim.eps=0.2"),
        (f"optim.eps=0.1 {ALL}.eps=${{optim.eps}}", ""),
        (f"optim.beta2=0.9 {ALL}.betas=[0.5,0.9]", ""),
        (f"optim._target_=torch.optim.Adam optim.eps=0.1 {ALL}.eps=0.2", "optim.eps=0.1"),
        ("recipe=modern optim.embedding.lr_ratio=3", "optim.embedding.lr_ratio=3.0"),
        ("recipe=modern optim.embedding.lr_ratio=3 optim.groups.head=null", ""),
        ("recipe=modern optim.lr=0.1", ""),
        ("experiment=full_batch runtime.data_seed=1", "runtime.data_seed=1"),
        ("experiment=full_batch data.shuffle_blocks=false", "data.shuffle_blocks=false"),
        ("data.shuffle_blocks=false runtime.data_seed=1", "runtime.data_seed=1"),
        ("runtime.data_seed=1", ""),
    ],
)
def test_sweep_warns_once_about_each_replaced_value(list_unused, command, unused):
    assert list_unused(command.split()) == unused.split()


def test_setting_in_a_users_file_counts(list_unused, tmp_path):
    (tmp_path / "optim").mkdir()
    text = "{defaults: [muon, _self_], norms: {eps: 0.1}, groups: {norm: {eps: 0.2, beta2: 0.5}}}"
    (tmp_path / "optim/mine.yaml").write_text(text)
    assert list_unused([f"--config-dir={tmp_path}", "optim=mine"]) == ["optim.norms.eps=0.1"]


def test_printed_command_of_a_built_in_recipe_does_not_warn(list_unused):
    assert list_unused(to_overrides(compose_config(["recipe=modern"]))) == []
