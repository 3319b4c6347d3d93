"""An observer cannot change the loss."""

import json
from pathlib import Path

import pytest

from llama_c4.config.errors import TrainingError
from llama_c4.log import log_once
from llama_c4.run import checkpointing
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.trainer.callback_runner import CallbackRunner
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

pytestmark = pytest.mark.slow

EDITS = "tests.end_to_end.extensions.edits"
SHORT = ["training.total_tokens=512", "training.epoch_tokens=256", "logging.log_every=1", "logging.progress=off"]
SHORT += ["evaluation.batch_size=128", "evaluation.samples=0", "optim.lr=0.01"]
STEP = "on_before_optimizer_step"
SECOND_OPTIMIZER = "optim.groups.matrix._target_=torch.optim.Muon"
CUSTOM = ["optim._target_=torch.optim.Adam", "optim.weight_decay=0.1"]
MOMENTUM_SGD = ["optim._target_=torch.optim.SGD", "optim.momentum=0.9", "optim.weight_decay=0"]
AFTER_TWO_UPDATES = 9
"""The number of polls after which a run has stopped within its third update."""


def callback(target, *, affects=True, **arguments):
    settings = {"_target_": f"{EDITS}.{target}", "affects_training": affects, **arguments}
    return [f"+callbacks.c.{key}={json.dumps(value)}" for key, value in settings.items()]


def execute(code, **options):
    return callback("Execute", code=code, **options)


def read_warnings(folder):
    return [line for line in (folder / "run.log").read_text().splitlines() if "warning:" in line]


def read_column(folder, kind, key):
    return [row[key] for row in records(folder) if row["kind"] == kind]


def assert_same_weights(first, second):
    assert_same(final_parts(first)["engine"]["model"], final_parts(second)["engine"]["model"])


@pytest.fixture
def compose(micro):
    log_once.cache_clear()

    def build(name, *overrides):
        has_scheduler = any(override.startswith("lr_schedule._target_") for override in overrides)
        base = [override for override in micro if not (has_scheduler and override.startswith("lr_schedule"))]
        return compose_config([*base, *SHORT, f"run.name={name}", *overrides])

    return build


@pytest.fixture
def run(compose):
    def train(name, *overrides, stop_after=None):
        config = compose(name, *overrides)
        if stop_after is not None:
            assert run_training(config, stop=StopAt(stop_after)) == 75
        assert run_training(config) == 0
        return Path(config.run.output_dir) / name

    return train


def start_as_earlier_version(config, stop_after):
    state_dict = CallbackRunner.state_dict

    def save_earlier_state(runner):
        state = state_dict(runner)
        del state["own_state_keys"], state["tolerates_observers"]
        return state

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CallbackRunner, "state_dict", save_earlier_state)
        patch.setattr(checkpointing, "__version__", "0.20.0")
        run_training(config, stop=StopAt(stop_after))


# --- observers ---

OBSERVER_CHANGES = [
    "state.clear()",
    "state[groups[0]['params'][0]]['exp_avg'].data.zero_()",
    "state[groups[0]['params'][0]].pop('step')",
    "groups[0]['betas'] = [0.5, 0.5]",
    "[entry.update(exp_avg=-entry['exp_avg']) for entry in state.values()]",
]


@pytest.mark.parametrize("code", OBSERVER_CHANGES)
def test_an_observer_that_changes_the_optimizer_fails_also_after_a_resume(run, code):
    with pytest.raises(TrainingError, match=r"optimizer's .*callbacks\.c\.affects_training=true"):
        run("micro", *execute(code, step=3, affects=False), stop_after=AFTER_TWO_UPDATES)


def test_such_an_observer_only_warns_in_a_run_that_an_earlier_version_started(run, compose):
    observer = execute("state.clear()", step=3, affects=False)
    start_as_earlier_version(compose("micro", *observer), AFTER_TWO_UPDATES)
    (warning,) = read_warnings(run("micro", *observer))
    assert "callbacks.c.affects_training=true" in warning
    with pytest.raises(TrainingError, match="affects_training"):
        run("micro", *observer, "run.on_finished=restart")


@pytest.mark.parametrize("optimizer", [[], CUSTOM], ids=["adamw", "custom"])
def test_an_observers_own_entries_get_no_message_also_after_a_resume(run, optimizer):
    observed = run("observed", *optimizer, *callback("StepSize", affects=False), stop_after=AFTER_TWO_UPDATES)
    assert not read_warnings(observed)
    assert_same_weights(observed, run("plain", *optimizer))


@pytest.mark.parametrize(
    "code",
    [
        "import copy; run.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))",
        "import copy; saved = copy.deepcopy(run.optimizer.state_dict()); "
        "[entry['momentum_buffer'].zero_() for entry in state.values()]; run.optimizer.load_state_dict(saved)",
        "state[groups[0]['params'][0]]['step'] = run.step",
    ],
)
def test_an_observer_may_reload_the_state_or_use_a_name_that_the_optimizer_does_not(run, code):
    assert not read_warnings(run("micro", *MOMENTUM_SGD, *execute(code, affects=False)))


def test_a_key_belongs_to_the_optimizer_even_if_an_observer_has_written_it_first(run):
    code = "p = groups[0]['params'][0]; state[p]['momentum_buffer'] = torch.zeros_like(p)"
    with pytest.raises(TrainingError, match="optimizer's state"):
        run("micro", *MOMENTUM_SGD, *execute(code, event="on_update_start", affects=False))


def test_an_observers_own_group_keys_get_no_message(run):
    labels = execute("groups[0].update(index=run.step, name='matrices', kind='mine')", affects=False)
    assert not read_warnings(run("micro", "optim=muon", *labels))


@pytest.mark.parametrize("key", ["optimizer", "model", "config", "total_steps"])
def test_a_replaced_attribute_warns_once(run, key):
    (warning,) = read_warnings(run("micro", *execute(f"run.{key} = 1000", step=2)))
    assert f"run.{key} has no effect" in warning
