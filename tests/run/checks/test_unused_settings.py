"""A setting of the user's that parameter groups or the data order replace is an error."""

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.run.compose import compose_config

pytestmark = pytest.mark.slow

MUON = "optim=muon optim.embedding.beta2=0.95"
ALL = "optim.groups.all.pattern=* optim.groups.all"


def list_unused(overrides):
    """Read a sweep, and list the assignments that it is refused for."""
    try:
        read_sweep(overrides)
    except ConfigError as error:
        assert all("has no effect" in message for message in error.messages)
        return [message.split()[0] for message in error.messages]
    return []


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
        (f"optim.eps=0.1,0.2 runtime.seed=1,2 {ALL}.eps=0.3", "optim.eps=0.1"),
        (f"optim.eps=0.1,0.2 {ALL}.eps=0.1", "optim.eps=0.2"),
        (f"optim.eps=0.1,0.2 {ALL}.eps='${{calc:2*${{optim.eps}}}}'", ""),
        (f"optim.eps=0.1,0.2 {ALL}.eps='${{calc:2*${{...eps}}}}'", ""),
        (f"optim.eps=0.1,0.2 {ALL}.eps=0.3 run.name=eps-${{optim.eps}}", "optim.eps=0.1"),
        ("data.shuffle_blocks=true,false runtime.data_seed=1", ""),
        ("data.shuffle_blocks=true,false runtime.data_seed=1,2", "runtime.data_seed=1"),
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
def test_sweep_is_refused_for_a_replaced_value(command, unused):
    assert list_unused(command.split()) == unused.split()


def test_setting_in_a_users_file_counts(tmp_path):
    (tmp_path / "optim").mkdir()
    text = "{defaults: [muon, _self_], norms: {eps: 0.1}, groups: {norm: {eps: 0.2, beta2: 0.5}}}"
    (tmp_path / "optim/mine.yaml").write_text(text)
    assert list_unused([f"--config-dir={tmp_path}", "optim=mine"]) == ["optim.norms.eps=0.1"]


def test_printed_command_of_a_built_in_recipe_is_accepted():
    assert list_unused(to_overrides(compose_config(["recipe=modern"]))) == []
