"""Labels name a `_target_` by its setting and its class."""

import pytest

from llama_c4.results.runs.labels import build_run_labels
from llama_c4.results.runs.setting_values import Settings


def custom(group: str, target: str) -> Settings:
    return {f"{group}.name": "custom", f"{group}.class_path": target}


@pytest.mark.parametrize(
    ("runs", "labels"),
    [
        (
            [{"model.init_args.activation._target_": f"torch.nn.{name}"} for name in ("Tanh", "GELU")],
            ["activation=Tanh", "activation=GELU"],
        ),
        (
            [{"optim.name": "adamw"}, custom("optim", "lion_pytorch.Lion"), custom("optim", "torch.optim.AdamW")],
            ["adamw", "optim=Lion", "optim=AdamW"],
        ),
        (
            [custom("model", "transformers.GPTNeoXJapaneseForCausalLM"), custom("model", "nano.GPT2")],
            ["model=GPTNeoXJapaneseForCausalLM", "model=GPT2"],
        ),
        (
            [custom("model", "src.old.Net"), custom("model", "src.new.Net"), custom("model", "Net")],
            ["model=old.Net", "model=new.Net", "model=Net"],
        ),
        (
            [{"aux_losses.z.class_path": "a.ZLoss", "aux_losses.z.init_args.norm._target_": "a.L2"}, {}],
            ["z=ZLoss z.norm=L2", "z=– z.norm=–"],
        ),
        ([custom("optim", "a.Lion") | {"optim.lr": lr} for lr in (1, 2)], ["lr=1", "lr=2"]),
    ],
)
def test_a_target_is_labelled_by_its_setting_and_shortest_distinct_name(
    runs: list[Settings], labels: list[str]
) -> None:
    assert build_run_labels(runs) == labels


def test_label_shows_local_steps_and_distinguishes_the_outer_learning_rate() -> None:
    gossip = {"topology.name": "static_ring", "topology.num_workers": 8, "topology.scheme": "awc"}
    diloco = {"topology.name": "complete", "topology.num_workers": 4, "topology.scheme": "atc"}
    diloco |= {"topology.local_steps": 30, "topology.outer.lr": 0.7}
    assert build_run_labels([gossip, diloco]) == ["static_ring", "complete local_steps=30 outer.lr=0.7"]


def test_label_hides_only_the_rounding_error_of_a_computed_value() -> None:
    runs = [{"optim.lr": lr} for lr in (0.15 / 3, 0.05000000000001, 1 / 3)]
    assert build_run_labels(runs) == ["lr=0.05", "lr=0.05000000000001", "lr=0.3333333333333333"]
