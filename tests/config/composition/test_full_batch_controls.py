"""Control runs derive their settings from the full-batch run."""

import re
from pathlib import Path

import pytest

from llama_c4.config.composition.full_batch_controls import apply_control
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.config.validation.rules import list_measured_dynamics
from llama_c4.log import log_once
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from llama_c4.training_plan import build_plan

# Differs from the experiment's defaults: 50 updates over 65,536 targets, evaluated every 5 updates.
RUN = ["experiment=full_batch", "data.fixed_tokens=65536", "training.total_updates=50"]
FULL, SMALL, UPDATES = 65_536, 8192, 50
# control: (fixed set size, batch size, number of updates)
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
    assert plan.num_epochs == 10  # every control has the same number of evaluations
    return config.data.fixed_tokens, config.training.batch_tokens, plan.num_updates


@pytest.mark.slow
@pytest.mark.parametrize("name", group_choices()["control"])
def test_control_is_derived_from_the_overridden_full_batch_run(name: str) -> None:
    config = compose_config([*RUN, f"control={name}"])
    run = compose_config(RUN)
    assert sizes(config) == EXPECTED[name]
    assert config.trainer.name == ("full_batch" if name == "none" else "stochastic")
    assert (config.optim, config.lr_schedule, config.model) == (run.optim, run.lr_schedule, run.model)
    assert config.evaluation.sampled_train_tokens == FULL  # the same sample for all


@pytest.mark.slow
def test_control_is_the_same_with_a_budget_in_targets() -> None:
    targets = ["training.total_updates=null", f"training.total_tokens={UPDATES * FULL}"]
    for name in ("compute_matched", "step_matched", "fresh_3x"):
        assert sizes(compose_config([*RUN, *targets, f"control={name}"])) == EXPECTED[name]


@pytest.mark.slow
def test_control_scales_logging_and_drops_token_losses_on_fresh_data() -> None:
    overrides = ["experiment=full_batch", "dynamics=archive", "training.batch_tokens=4096"]
    matched, fresh = (compose_config([*overrides, f"control={name}"]) for name in ("compute_matched", "fresh"))
    assert (matched.logging.log_every, matched.dynamics.token_losses) == (8, 10)
    assert (fresh.logging.log_every, fresh.dynamics.token_losses) == (1, None)


@pytest.mark.slow
def test_batch_size_override_applies_to_the_control() -> None:
    ladder = plan_sweep([*RUN, "control=compute_matched", "training.batch_tokens=2048,4096,16384"])
    assert [sizes(job.config) for job in ladder] == [(FULL, b, UPDATES * FULL // b) for b in (2048, 4096, 16384)]


@pytest.mark.slow
def test_a_control_is_saved_as_an_ordinary_run(tmp_path: Path) -> None:
    config = compose_config([*RUN, "control=fresh"])
    (tmp_path / "config.yaml").write_text(to_yaml(config))
    assert load_config(tmp_path) == config
    assert "control:" not in to_yaml(config)  # it remains only as a name in run.choices


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["control=fresh"], "data.fixed_tokens=NUMBER"),
        ([*RUN, "control=frehs"], "did you mean control=fresh"),
        ([*RUN, "control.budget=3"], "control=NAME"),
        ([*RUN, "control=fresh", "data.fixed_tokens=many"], "data.fixed_tokens=many: expected an integer"),
    ],
)
def test_invalid_control_suggests_a_fix(overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        compose_config(overrides)


def test_invalid_control_file_names_the_file_and_each_key() -> None:
    tree = {"data": {"fixed_tokens": 8}, "training": {"batch_tokens": 8}}
    settings = {"data": "old", "batch_tokens": None, "match": "updates", "bugdet": 1}
    invalid, missing, unknown = apply_control("mine", settings, tree, ())
    assert invalid.startswith("conf/control/mine.yaml: data=old") and "fixed, fresh" in invalid
    assert "budget=VALUE" in missing and "bugdet: unknown" in unknown


@pytest.mark.slow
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
    assert (list_measured_dynamics(config.dynamics), config.training.checkpoint_policy) == (measured, policy)


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [["control=none"], ["control=step_matched", "dynamics=archive"]])
def test_the_archive_remains_for_the_run_itself_and_on_request(overrides) -> None:
    assert compose_config(["experiment=speedrun_full_batch", *overrides]).dynamics.gradients == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "warns"),
    [
        ("control=compute_matched", True),
        ("control=step_matched data.fixed_tokens=16384 training.batch_tokens=16384", True),
        ("control=compute_matched training.batch_tokens=4096", False),
        ("control=fresh", False),
        ("control=none", False),
    ],
)
def test_a_minibatch_control_warns_if_its_batch_is_the_fixed_set(overrides, warns, caplog):
    log_once.cache_clear()
    check_config(compose_config(["experiment=full_batch", f"data.fixed_tokens={SMALL}", *overrides.split()]))
    assert ("smaller training.batch_tokens" in caplog.text) == warns
