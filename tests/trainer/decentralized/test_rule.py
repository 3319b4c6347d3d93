"""A custom rule's traffic, metrics and state, and the mistakes that are rejected before training."""

import math
import random
import re
from pathlib import Path

import pytest
import torch

from llama_c4 import Workers
from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.compose import compose_config
from llama_c4.tools.profiling.packed_workers import replace_num_workers
from tests.trainer.decentralized.toy_runs import ATC, ToyRun, assert_same_training, compose_toy, select_rule

GLOBALS = {}
GENERATOR = random.Random(0)


def select(name: str, **arguments: object) -> str:
    return select_rule(f"{__name__}.{name}", **arguments)


def send(workers: Workers, columns: int | None = None, message_bytes: int | None = None) -> None:
    workers.mix(workers.params[:, :columns].float(), message_bytes)


def perturb(workers: Workers) -> None:
    workers.params += 0.01 * random.random() * torch.randn_like(workers.params)
    if workers.step == 2:
        workers.metrics["number"] = torch.tensor(2.5)
        workers.state["number"] = 1


def needs_many_columns(workers: Workers) -> None:
    workers.params.topk(50_000)


def diverges(workers: Workers) -> None:
    assert workers.grads.isfinite().all()
    workers.params[1] = math.nan


def resets_a_global(workers: Workers) -> None:
    GLOBALS["count"] = 0 if workers.step == 1 else GLOBALS["count"] + 1
    workers.params += GLOBALS["count"]


def keeps_global_weights(workers: Workers) -> None:
    workers.params.lerp_(GLOBALS.setdefault("initial", workers.params.clone()), 0.1)


def draws_after_a_round(workers: Workers) -> None:
    if workers.ends_round:
        workers.moments["exp_avg"] += GENERATOR.random()


def aliases_its_state(workers: Workers) -> None:
    if not workers.state:
        workers.state["sum"] = torch.zeros_like(workers.params)
        workers.state["row"] = workers.state["sum"][0]
    workers.state["sum"] += workers.grads
    workers.params -= workers.state["row"]


def stores_a_view(workers: Workers) -> None:
    workers.state["old"] = [workers.grads[0]]


def stores_an_object(workers: Workers) -> None:
    workers.state["outer"] = torch.optim.SGD([workers.params.clone()])


def stores_a_function(workers: Workers) -> None:
    workers.state["step"] = workers.local_step


def sets_an_attribute(workers: Workers) -> None:
    workers.anchor = 1


def replaces_params(workers: Workers) -> None:
    workers.params = workers.mix(workers.params)


def replaces_a_moment(workers: Workers) -> None:
    workers.moments["exp_avg"] = workers.mix(workers.moments["exp_avg"])


def reads_an_unknown_moment(workers: Workers) -> None:
    workers.moments["velocity"].zero_()


def returns_params(workers: Workers) -> torch.Tensor:
    return workers.mix(workers.params)


def mixes_one_row(workers: Workers) -> None:
    workers.mix(workers.params[0])


def logs_a_vector(workers: Workers) -> None:
    workers.metrics["norms"] = workers.params.norm(dim=1)


def assigns_data(workers: Workers) -> None:
    workers.moments["exp_avg"].data = workers.mix(workers.moments["exp_avg"])


def assigns_data_of_views(workers: Workers) -> None:
    for view in workers.split(workers.params).values():
        view.data = workers.mix(view)


def assigns_rates(workers: Workers) -> None:
    workers.lrs = [0.1 * lr for lr in workers.lrs]


def keeps_the_peak_rate(workers: Workers) -> None:
    GLOBALS["peak"] = max(GLOBALS.get("peak", 0), workers.lrs[0])
    workers.params *= GLOBALS["peak"]


def keeps_state_in_an_argument(workers: Workers, counter) -> None:
    counter["calls"] += 1
    workers.params += counter["calls"]


def build_counter() -> dict[str, int]:
    return {"calls": 0}


def mixes_every_second_update(workers: Workers) -> None:
    workers.local_step()
    if workers.step % 2 == 0:
        workers.params.copy_(workers.mix(workers.params))


def mixes_all_moments(workers: Workers) -> None:
    for moment in workers.moments.values():
        moment.copy_(workers.mix(moment))


LONG_ROUNDS = "topology.local_steps=500 training.total_updates=1000"
MISTAKES = {
    select("assigns_data"): "copy_()",
    select("assigns_data_of_views"): "from split()",
    select("assigns_rates"): "workers.lrs",
    select("keeps_the_peak_rate"): "would differ",
    select("keeps_state_in_an_argument") + f" topology.rule.counter._target_={__name__}.build_counter": "would differ",
    select("resets_a_global"): "would differ",
    select("keeps_global_weights"): "global variables",
    select("draws_after_a_round") + f" {LONG_ROUNDS}": "would differ",
    select("aliases_its_state"): "would differ",
    select("stores_a_view"): "workers.state['old']",
    select("stores_an_object"): "workers.state.outer",
    select("stores_a_function"): "workers.state.step",
    select("sets_an_attribute"): "anchor",
    select("replaces_params"): "copy_()",
    select("replaces_a_moment"): "copy_()",
    select("reads_an_unknown_moment"): "exp_avg, exp_avg_sq",
    select("returns_params"): "return value",
    select("mixes_one_row"): "test_rule.py, line",
    select("logs_a_vector"): "workers.metrics",
    select("send", message_bytes=-1): "workers.bytes_sent",
    select("send", colums=1): "topology.rule.columns",
    select("needs_many_column"): ": needs_many_columns.",
    select("ToyRun"): "expected a function",
    select("send") + " topology=sync": "topology=custom",
    select("send") + " runtime.processes=2": "runtime.processes=1",
    select("send") + " runtime.cuda_graph=true": "runtime.cuda_graph=false",
    select_rule("null", columns=1): "topology.rule.columns",
    f"{ATC} topology.rule=rules.send": "topology.rule._target_",
}


@pytest.mark.parametrize("overrides", MISTAKES, ids=lambda text: text.rpartition(f"{__name__}.")[2])
def test_mistake_is_rejected_before_training(overrides: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(MISTAKES[overrides])):
        check_config(compose_toy(overrides))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["perturb", "needs_many_columns"])
def test_trial_accepts_a_rule_without_changing_the_global_generator(name: str) -> None:
    before = torch.get_rng_state()
    check_config(compose_toy(select(name)))
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "arguments", "expected"),
    [
        ("complete", {}, 1.5 * 800 * 4),  # a ring all-reduce of the 800 parameters, without padding
        ("complete", {"message_bytes": 10}, 3 * 10),  # an all-gather
        ("static_ring", {"columns": 5}, 2 * 5 * 4),
        ("one_peer_ring", {"message_bytes": 10}, 10),
    ],
)
def test_mix_counts_the_bytes_per_worker(graph: str, arguments: dict[str, int], expected: float) -> None:
    run = ToyRun(f"{select('send', **arguments)} topology.name={graph}").train()
    assert {outcome.communication.bytes_sent for outcome in run.outcomes} == {expected}


@pytest.fixture(scope="module")
def perturbed() -> ToyRun:
    return ToyRun(select("perturb")).train()


@pytest.mark.slow
def test_records_have_the_latest_metrics(perturbed: ToyRun) -> None:
    assert perturbed.outcomes[-1].details()["rule_number"] == 2.5


@pytest.mark.slow
def test_rule_with_its_own_period_meets_all_peers() -> None:
    length = "training.total_updates=6 training.epoch_updates=6"
    assert_same_training(f"{select('mixes_every_second_update')} {length}", f"{ATC} topology.local_steps=2 {length}")


@pytest.mark.slow
def test_trial_warns_of_what_had_no_effect(caplog) -> None:
    check_config(compose_toy(f"{select('mixes_all_moments')} optim._target_=torch.optim.AdamW topology.local_steps=2"))
    assert "sent no bytes" in caplog.text
    assert "mixes no moments" in caplog.text
    assert "topology.local_steps=2 had no effect" in caplog.text


def test_padding_stays_zero(perturbed: ToyRun) -> None:
    assert perturbed.engine.arena.parameters.count_nonzero() == 4 * 800


def test_another_rule_starts_with_an_empty_state(perturbed: ToyRun) -> None:
    engine = ToyRun(select("send")).engine
    engine.load_state_dict(perturbed.engine.state_dict())
    assert engine.state_dict()["rule"]["state"] == {}


def test_diverged_gradients_never_reach_the_rule() -> None:
    with pytest.raises(DivergedError):
        ToyRun(select("diverges")).train()


def test_identity_depends_on_the_rule_and_its_arguments() -> None:
    commands = [ATC, select("perturb"), select("send"), select("send", columns=1)]
    assert len({recipe_identity(compose_toy(command)) for command in commands}) == 4


def test_null_target_selects_the_built_in_update() -> None:
    assert recipe_identity(compose_toy(select_rule("null"))) == recipe_identity(compose_toy(ATC))


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [{}, {"columns": 1}])
def test_overrides_reproduce_a_rule(arguments: dict[str, int]) -> None:
    config = compose_toy(select("send", **arguments))
    assert compose_config(to_overrides(config)).topology == config.topology


@pytest.mark.slow
def test_file_may_give_the_rule_in_its_stored_form(tmp_path: Path) -> None:
    (tmp_path / "experiment").mkdir()
    text = "# @package _global_\ntopology: {rule: {class_path: my.rule, init_args: {rate: 2}}}"
    (tmp_path / "experiment" / "best.yaml").write_text(text)
    stored = compose_toy(f"--config-dir={tmp_path} topology=custom experiment=best")
    assert stored.topology.rule == compose_toy(select_rule("my.rule", rate=2)).topology.rule


def test_packed_benchmark_rejects_a_rule() -> None:
    with pytest.raises(ConfigError, match=r"topology\.rule\._target_"):
        replace_num_workers(compose_toy(select("send")), 2)
