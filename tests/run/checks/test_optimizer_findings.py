"""A new run is refused if its custom optimizer does not apply the schedule, a rate or a decay. Correct uses pass."""

from pathlib import Path

import pytest
from torch.optim.lr_scheduler import LambdaLR

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.run.checks import optimizer_findings
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.compose import compose_config
from llama_c4.runtime.seeding import get_rng_state
from tests.end_to_end.runs import assert_same
from tests.launch.lab_files import write_config
from tests.micro_run import SHAPE

BUDGET = ["data=markov", "training.batch_tokens=32", "training.micro_batch_size=2", "training.total_updates=30"]
CONSTANT = "lr_schedule=constant lr_schedule.warmup_steps=0"
CALLBACK = "+callbacks.own._target_=builtins.object +callbacks.own.affects_training=true"
REST = "optim.groups.rest.role=[embedding,norm] optim.groups.rest._target_=torch.optim.AdamW"


def compose(use):
    """Compose the run of a class's name or path, followed by overrides."""
    name, *overrides = use.split()
    target = name if "." in name else f"tests.optim.classes.{name}"
    overrides = [*SHAPE, *BUDGET, f"optim._target_={target}", "optim.weight_decay=0", *overrides]
    return compose_config(overrides), overrides


def check(use):
    config, overrides = compose(use)
    check_new_runs([config], [True], [overrides])


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("use", "pattern"),
    [
        ("HidesAdamW", r"schedule to embedding\.weight, layers\.0\.attention_norm.*run\.accept_unscheduled=true"),
        (f"HidesAdamW {CALLBACK}", r"schedule to embedding\.weight"),
        ("ClipsAndHidesAdamW", r"schedule to embedding\.weight"),
        ("Relative optim.lr=0.1", r"^optim\.lr=0\.1 has no effect"),
        ("IgnoresDecay optim.weight_decay=0.1", r"^optim\.weight_decay=0\.1 has no effect.*optim\.weight_decay=0\.$"),
        ("AdaptsLrWithoutState", r"adapts group.*the schedule resets it"),
        ("LimitsRate optim.lr=0.5", r"at most 0\.1"),
        ("HidesSlowAdamW", r"schedule to embedding\.weight"),
        ("LimitsRateAndHidesAdamW", r"schedule to embedding\.weight"),
        ("NeverClears", r"keeps gradients in p\.grad"),
        (f"HidesKeptGradients {CONSTANT}", r"keeps gradients in p\.grad.* embedding\.weight"),
        ("HidesAdamW optim.weight_decay=0.1", r"schedule to embedding\.weight"),
        slow("HidesAdamW lr_schedule=constant", r"schedule to embedding\.weight"),  # it has a warm-up
        slow("torch.optim.Rprop", r"schedule to any of its parameters"),
        ("WarmsUp training.total_updates=15", r"schedule to any of its parameters"),
        ("AdaptsLrWithoutState run.accept_unscheduled=true", r"adapts group"),
        (f"AdaptsLrWithoutState {CONSTANT} {CALLBACK}", r"adapts group.*callback"),
        ("Relative lr_schedule=wsd", r"^lr_schedule\.name=wsd has no effect"),
        slow("Relative lr_schedule.warmup_steps=3", r"^lr_schedule\.warmup_steps=3 has no effect"),
        (f"StartsLate optim.lr=0.1 {CONSTANT}", r"^optim\.lr=0\.1 has no effect"),
        ("RejectsRate optim.lr=0.1", r"^optim\.lr=0\.1 has no effect"),
        (f"Relative optim.lr=0.1 {REST} optim.groups.rest.lr=0.01", r"^optim\.lr=0\.1 has no effect"),
        slow("flatten_with_fixed_lr optim.lr=0.01", r"^optim\.lr=0\.01 has no effect"),
        slow("flatten optim.groups.norm.lr=0.5", r"^optim\.groups\.norm\.lr=0\.5 has no effect"),
        ("flatten optim.groups.norm.lr=0", r"^optim\.groups\.norm\.lr=0 has no effect"),
        ("flatten optim.groups.norm.lr_ratio=2", r"^optim\.groups\.norm\.lr_ratio=2 has no effect"),
        ("flatten optim.groups.norm.weight_decay=0.2", r"^optim\.groups\.norm\.weight_decay=0\.2 has no effect"),
        ("flatten optim.weight_decay=0.1 optim.groups.norm.weight_decay=0", r"also applies .*0\.1 to layers"),
        slow("flatten_without_decay optim.weight_decay=0.1", r"^optim\.weight_decay=0\.1 has no effect"),
        ("DecaysLater optim.weight_decay=0.1 training.total_updates=15", r"^optim\.weight_decay=0\.1 has no"),
        (
            "torch.optim.AdamW optim.weight_decay=0.1 optim.groups.matrix._target_=tests.optim.classes.IgnoresDecay",
            r"Set optim\.groups\.matrix\.weight_decay=0\.$",
        ),
        ("KeepsSparseState model.hidden_size=64", r"state cannot be checkpointed"),
    ],
)
def test_setting_that_the_class_does_not_apply_is_refused(use, pattern):
    with pytest.raises(ConfigError, match=pattern):
        check(use)


@pytest.mark.parametrize(
    ("use", "warning"),
    [
        ("ListsAdamW optim.groups.norm.lr=0", None),
        (f"HidesAdamW {CONSTANT}", None),
        ("HidesAdamW run.accept_unscheduled=true", "schedule to embedding.weight"),
        ("Relative", "the same steps at any optim.lr"),
        ("PublishesRate", None),
        ("LimitsRateAndListsAdamW", None),
        ("ClearsInPlace", None),
        ("RejectsRate", "the same steps with any schedule"),
        slow(f"Relative {CONSTANT}", "the same steps at any optim.lr"),
        (f"Relative optim.lr=0.1 lr_schedule=wsd {REST}", "the same steps at any optim.lr"),
        slow("MultipliesOwnRate optim.lr=1", None),
        ("HasFloor optim.lr=0.01", None),
        (f"StartsLateWithFixedVectors optim.lr=0.01 {CONSTANT}", None),
        ("WarmsUp optim.lr=0.01", "warm-up of its own"),
        ("DecaysLater optim.weight_decay=0.1", None),
        (f"AdaptsLrWithoutState {CONSTANT}", None),
        slow(f"torch.optim.Rprop optim.lr=0.01 {CONSTANT}", None),
        ("torch.optim.AdamW optim.lr=1e-9 optim.weight_decay=1e-9", None),
        ("torch.optim.AdamW optim.lr=1000 optim.weight_decay=10", None),
        ("torch.optim.AdamW optim.lr=0 optim.groups.norm.lr=0.1 optim.weight_decay=0.1", None),
        slow("torch.optim.Muon optim.lr=0.02 optim.weight_decay=0.1 optim.groups.norm.lr_ratio=0.1", None),
        slow("TensorRate model.parametrization=mup model.base_width=8", None),
        ("NeedsLargeTensors model.hidden_size=64", None),
        ("TakesSecondGradient optim.lr=0.01", None),
        slow("Noisy optim.lr=0.01", None),
        ("flatten optim.weight_decay=0.1", "also applies optim.weight_decay=0.1 to layers.0.attention_norm"),
        slow("DecaysEverything optim.weight_decay=0.1", "also applies"),
        ("HidesAdamW run.debug=true", None),
    ],
)
def test_correct_use_passes(use, warning, monkeypatch):
    warnings = []
    monkeypatch.setattr("llama_c4.run.checks.new_runs.warn_once", warnings.append)
    check(use)
    assert warning in "\n".join(warnings) if warning else not warnings


def test_rate_in_a_file_of_the_user_counts_as_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_config("experiment/rate", "# @package _global_\noptim: {lr: 0.1}\n")
    with pytest.raises(ConfigError, match=r"^optim\.lr=0\.1 has no effect"):
        check("Relative --config-dir=lab experiment=rate")


def test_rate_that_only_the_built_in_optimizer_applies_passes():
    group = "optim.groups.norm._target_=tests.optim.classes.Relative"
    overrides = [*SHAPE, *BUDGET, "optim=adamw", "optim.lr=0.01", "optim.weight_decay=0", group]
    check_new_runs([compose_config(overrides)], [True], [overrides])


def test_stored_run_is_not_refused():
    stored, stored_overrides = compose("HidesAdamW")
    new, new_overrides = compose("ListsAdamW")
    check_new_runs([stored, new], [False, True], [stored_overrides, new_overrides])
    with pytest.raises(ConfigError):
        check_new_runs([stored, new], [True, False], [stored_overrides, new_overrides])


def test_runs_share_a_test_only_if_their_numbers_are_similar(monkeypatch):
    tested = []

    def record(config, folder):
        tested.append(config)
        return optimizer_findings.Findings()

    monkeypatch.setattr(optimizer_findings, "examine_run", record)
    config, _ = compose("Base optim.lr=0.002")
    similar = [{"optim.lr": 0.008}, {"runtime.seed": 7}]
    different = [{"optim.lr": 0.02}, {"optim.weight_decay": 0.1}, {"lr_schedule.warmup_steps": 0}]
    different += [{"optim.init_args": {"relative_step": True}}, {"run.accept_unscheduled": True}]
    configs = [apply_settings(config, settings) for settings in ({}, *similar, *different)]
    optimizer_findings.examine_new_runs(configs, [True] * len(configs))
    assert tested == [configs[0], *configs[1 + len(similar) :]]


def test_examination_keeps_the_global_generators():
    config, _ = compose("Noisy")
    before = get_rng_state()
    optimizer_findings.examine_run(config, Path())
    assert_same(get_rng_state(), before)


def decay_to_floor(optimizer, floor, total_steps):
    peak = optimizer.defaults["lr"]
    if floor >= peak:
        raise ValueError("the floor must be below the rate")
    return LambdaLR(optimizer, lambda step: 1 - (1 - floor / peak) * step / total_steps)


def test_schedule_that_is_invalid_at_half_the_rate_passes():
    schedule = [f"lr_schedule._target_={__name__}.decay_to_floor", "lr_schedule.floor=0.0015"]
    overrides = [*SHAPE, *BUDGET, *schedule, "optim.lr=0.002"]
    check_new_runs([compose_config(overrides)], [True], [overrides])


@pytest.mark.parametrize("setting", ["optim.lr=0.1", "lr_schedule.warmup_steps=3"])
def test_study_may_compare_a_class_without_a_rate(setting):
    config, overrides = compose(f"Relative {setting}")
    check_new_runs([config], [True], [overrides], searched=["optim.weight_decay"])
