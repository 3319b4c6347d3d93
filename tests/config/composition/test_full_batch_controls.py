"""Controls of a full-batch run: derived from its settings, whatever they are."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from llama_c4.config.compose import compose_config, load_config, to_yaml
from llama_c4.config.composition.full_batch_controls import apply_control
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import plan_sweep
from llama_c4.config.validation.rules import measured_dynamics
from llama_c4.training_plan import build_plan

# Another set and length than the experiment's: 50 updates over 65,536 targets, evaluated after every fifth.
RUN = ["experiment=full_batch", "data.fixed_tokens=65536", "training.total_updates=50"]
FULL, SMALL, UPDATES = 65_536, 8192, 50
# name: targets of the fixed set, of an update, updates
EXPECTED = {
    "none": (FULL, FULL, UPDATES),
    "compute_matched": (FULL, SMALL, UPDATES * FULL // SMALL),
    "step_matched": (FULL, SMALL, UPDATES),
    "fresh": (None, FULL, UPDATES),
    "fresh_1x": (None, SMALL, UPDATES),
    "fresh_3x": (None, SMALL, 3 * UPDATES),
    "fresh_10x": (None, SMALL, 10 * UPDATES),
}


def sizes(config: RunConfig) -> tuple[int | None, int, int]:
    plan = build_plan(config.training, num_parameters=1, context_length=config.model.context_length)
    assert plan.num_epochs == 10  # all are evaluated as often
    return config.data.fixed_tokens, config.training.batch_tokens, plan.num_updates


@pytest.mark.parametrize("name", group_choices()["control"])
def test_a_control_follows_from_the_full_batch_run_that_is_typed(name: str) -> None:
    config = compose_config([*RUN, f"control={name}"])
    run = compose_config(RUN)
    assert sizes(config) == EXPECTED[name]
    assert config.trainer.name == ("full_batch" if name == "none" else "stochastic")
    assert (config.optim, config.lr_schedule, config.model) == (run.optim, run.lr_schedule, run.model)
    assert config.evaluation.sampled_train_tokens == FULL  # the same sample for all


def test_a_control_of_a_run_with_a_budget_in_targets_is_the_same() -> None:
    targets = ["training.total_updates=null", f"training.total_tokens={UPDATES * FULL}"]
    for name in ("compute_matched", "step_matched", "fresh_3x"):
        assert sizes(compose_config([*RUN, *targets, f"control={name}"])) == EXPECTED[name]


def test_a_control_has_as_many_records_and_no_losses_of_a_set_that_it_does_not_read() -> None:
    words = ["experiment=full_batch", "dynamics=archive", "training.batch_tokens=4096"]
    matched, fresh = (compose_config([*words, f"control={name}"]) for name in ("compute_matched", "fresh"))
    assert (matched.logging.log_every, matched.dynamics.token_losses) == (8, 10)
    assert (fresh.logging.log_every, fresh.dynamics.token_losses) == (1, None)


def test_a_typed_batch_is_that_of_the_control() -> None:
    ladder = plan_sweep([*RUN, "control=compute_matched", "training.batch_tokens=2048,4096,16384"])
    assert [sizes(job.config) for job in ladder] == [(FULL, b, UPDATES * FULL // b) for b in (2048, 4096, 16384)]


def test_a_control_is_saved_as_an_ordinary_run(tmp_path: Path) -> None:
    config = compose_config([*RUN, "control=fresh"])
    (tmp_path / "config.yaml").write_text(to_yaml(config))
    assert load_config(tmp_path) == config
    assert "control" not in to_yaml(config)


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        (["control=fresh"], "control=fresh stands beside a run on a fixed set"),
        ([*RUN, "control=frehs"], "did you mean control=fresh"),
        ([*RUN, "control.budget=3"], "choose control=NAME"),
        ([*RUN, "control=fresh", "data.fixed_tokens=many"], "data.fixed_tokens=many is not a whole number"),
    ],
)
def test_a_wrong_control_is_told_with_the_way_out(typed: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        compose_config(typed)


def test_a_control_file_with_a_wrong_key_is_named() -> None:
    tree = {"data": {"fixed_tokens": 8}, "training": {"batch_tokens": 8}}
    faults = apply_control("mine", {"data": "old", "batch_tokens": None, "match": "updates", "budget": 1}, tree, ())
    assert faults == ["conf/control/mine.yaml: data: Input should be 'fixed' or 'fresh'"]


@pytest.mark.parametrize(
    ("overrides", "measured", "policy"),
    [
        ([], [], "final"),
        (["control=fresh_10x"], [], "final"),
        (["dynamics.gradients=1"], ["gradients"], "final"),
        (["dynamics=basic"], ["norms", "noise", "line"], "final"),
        (["training.checkpoint_every_epochs=20"], [], "interval"),
        (["training.checkpoint_policy=interval"], [], "interval"),
        (["training.checkpoint_policy=none"], [], "none"),
    ],
)
def test_controls_of_the_archived_run_record_only_metrics_unless_asked(overrides, measured, policy) -> None:
    config = compose_config(["experiment=speedrun_full_batch", "control=step_matched", *overrides])
    assert (measured_dynamics(config.dynamics), config.training.checkpoint_policy) == (measured, policy)


@pytest.mark.parametrize("overrides", [["control=none"], ["control=step_matched", "dynamics=archive"]])
def test_the_archive_remains_for_the_run_itself_and_on_request(overrides) -> None:
    assert compose_config(["experiment=speedrun_full_batch", *overrides]).dynamics.gradients == 1
