import dataclasses

import pytest

from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.run.compose import compose_config

COMMANDS = [
    [],
    ["model=50m", "optim=adamw_b2_099", "optim.lr=1e-3"],
    ["experiment=demo"],
    ["model=tiny", "model.num_layers=1"],
    ["experiment=demo", "model.vocab_size=512", "optim=accum_adamw", "optim.window=4", "optim.grad_clip=null"],
    ["loader=v1", "lr_schedule=cosine_5pct", "runtime=deterministic"],
    ["data=c4_files", "data.files=/some/where/c4 train*.gz", "training.checkpoint_policy=explicit",
     "training.checkpoint_epochs=[1,7]", "training.checkpoint_every_epochs=null"],
    ["data=markov", "model=tiny", "data.train_tokens=100000", "training.tokens_per_parameter=null",
     "training.total_tokens=8192", "training.epoch_tokens_per_parameter=null", "training.epoch_tokens=8192"],
    ["topology=packed4_awc"],
    ["trainer=full_batch", "data.fixed_tokens=4096", "trainer.accumulator=int64"],
    ["topology=packed8_awc", "topology.name=complete", "optim.beta1=[0,0.1,0.2,0.3,0.4,0.5,0.6,0.7]"],
    ["topology=packed4_atc", "topology.num_workers=2", "training.micro_batch_size=64", "evaluation.per_worker=true"],
    ["topology=adaptive_consensus", "topology.adaptive_consensus.p=0"],
    ["topology=diloco", "topology.outer=null"],
    ["topology=identity", "topology.scheme=atc", "topology.outer={lr:1,momentum:0.5}"],
    ["topology=packed8_awc", "topology.scheme=atc", "topology.outer.lr=1", "topology.outer.momentum=0"],
    ["topology=packed4_atc", "topology.adaptive_consensus={start_frac:0,p:2}", "optim.grad_clip=[1,null,1,1]"],
    ["topology=packed4_awc", "topology.name=matrix", "topology.matrix_file=some/w.json"],
    ["topology=identity", "topology.streams=separate", "runtime.seed=[1,2,3,4]", "optim=accum_adamw"],
    ["experiment=demo_packed", "topology.name=identity"],
    ["logging.wandb.group=1E234", "logging.wandb.tags=[a,null_,12e4567]", "logging.wandb.mode=offline"],
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: " ".join(command) or "defaults")
def test_overrides_round_trip_to_the_same_config(command: list[str]) -> None:
    config = compose_config([*command, "run.name=here", "run.output_dir=there"])
    again = compose_config(to_overrides(config))
    assert dataclasses.replace(again, run=config.run) == config


@pytest.mark.slow
def test_model_size_defaults_are_omitted() -> None:
    assert to_overrides(compose_config(["model=50m"])) == [
        *("model=50m", "optim=adamw", "lr_schedule=cosine", "data=c4", "loader=v2", "trainer=stochastic"),
        "topology=sync",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology", ["packed4_awc", "packed4_atc", "packed8_awc", "adaptive_consensus", "identity", "diloco"]
)
def test_topology_defaults_are_omitted(topology: str) -> None:
    overrides = to_overrides(compose_config([f"topology={topology}"]))
    assert overrides[-1] == f"topology={topology}"


def test_changed_values_keep_full_precision() -> None:
    assert "optim.beta2=0.99943234" in to_overrides(compose_config(["optim.beta2=0.99943234"]))


@pytest.mark.parametrize("name", ["it's", 'a "b"', "a,b", "[x]", "a b", "null", "1e5", "$HOME", "a=b", "ü~"])
def test_any_string_round_trips(name: str) -> None:
    config = compose_config([])
    wandb = dataclasses.replace(config.logging.wandb, project=name)
    config = dataclasses.replace(config, logging=dataclasses.replace(config.logging, wandb=wandb))
    assert compose_config(to_overrides(config)).logging.wandb.project == name
