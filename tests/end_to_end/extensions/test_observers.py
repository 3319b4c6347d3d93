"""An observer cannot change the loss, and its checks cost little."""

import json
from pathlib import Path

import pytest
from torch.utils._python_dispatch import TorchDispatchMode

from llama_c4.config.errors import TrainingError
from llama_c4.run import checkpointing
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.trainer.callbacks.runner import CallbackRunner
from tests.end_to_end.extensions import observers
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=768", "training.epoch_tokens=768", "logging.log_every=1", "logging.progress=off"]
SHORT += ["evaluation.batch_size=128", "evaluation.samples=0", "optim.lr=0.01"]
SAMPLED_UPDATE = 5
"""One of the six updates in which only a sample of the values is compared."""
DECLARE = r"callbacks\.c\.affects_training=true"


def callback(target, **arguments):
    settings = {"_target_": f"{observers.__name__}.{target}", **arguments}
    return [f"+callbacks.c.{key}={json.dumps(value)}" for key, value in settings.items()]


def read_warnings(folder):
    return [line for line in (folder / "run.log").read_text().splitlines() if "warning:" in line]


def assert_same_weights(first, second):
    assert_same(final_parts(first)["engine"]["model"], final_parts(second)["engine"]["model"])


@pytest.fixture
def compose(micro):
    yield lambda *overrides, name="run": compose_config([*micro, *SHORT, f"run.name={name}", *overrides])
    while observers.HANDLES:
        observers.HANDLES.pop().remove()


@pytest.fixture
def run(compose):
    def train(*overrides, name="run"):
        config = compose(*overrides, name=name)
        assert run_training(config) == 0
        return Path(config.run.output_dir) / name

    return train


@pytest.mark.parametrize(
    ("event", "code", "part"),
    [
        ("on_update_end", "weight.data.mul_(0.5)", "weights"),
        ("on_micro_batch_start", "weight.data.neg_()", "weights"),
        ("on_micro_batch_start", "run.targets.numpy().fill(0)", "batch"),
        ("on_micro_batch_end", "weight.grad.data.mul_(0.5)", "gradients"),
        ("on_update_end", "state.clear()", "optimizer's state"),
        ("on_update_end", "state[weight]['exp_avg'].data.mul_(0.5)", "optimizer's state"),
        ("on_update_end", "state[weight].update(previous=weight.clone())", "optimizer's state"),
        ("on_update_end", "groups[0].update(betas=[0.5, 0.5])", "optimizer's hyperparameters"),
    ],
)
def test_a_method_that_changes_the_training_fails_in_any_update(run, event, code, part):
    with pytest.raises(TrainingError, match=f"{event} changed the {part}.*{DECLARE}"):
        run(*callback("Method", code=code, event=event, step=SAMPLED_UPDATE))


@pytest.mark.parametrize("step", [3, 6])
def test_a_write_to_one_element_fails_in_the_first_updates_and_before_a_validation(run, step):
    with pytest.raises(TrainingError, match="weights"):
        run(*callback("Method", code="weight.data[0, 1].add_(1)", step=step))


@pytest.mark.parametrize(
    ("kind", "code", "problem"),
    [
        ("forward", "[args[-1].detach().abs_(), None][1]", "changed the arguments"),
        ("forward", "[args[-1].data.mul_(0.5), None][1]", "changed the arguments"),
        ("forward", "[args[-1].detach_(), None][1]", "changed the requires_grad"),
        ("forward", "[args[0].eval(), None][1]", "changed the modules' attributes"),
        ("forward", "groups[0].update(eps=1.0)", "changed the optimizer's hyperparameters"),
        ("forward", "-args[-1]", "returned"),
        ("forward", "args[1][0]", "returned"),
        ("global_forward", "2 * args[-1] if args[0] is run.model.norm else None", "returned"),
        ("pre_forward", "[args[0].weight.data.mul_(0.5), None][1]", "changed the weights"),
        ("pre_forward", "-args[1][0]", "returned"),
        ("pre_forward_kwargs", "(-args[1][0],), args[2]", "returned"),
        ("backward", "args[2]", "returned"),
        ("backward", "[args[1][0].neg_(), None][1]", "changed the arguments"),
        ("pre_backward", "(-args[1][0],)", "returned"),
        ("weight", "args[0].neg_()", "changed the arguments"),
        ("accumulated", "[args[0].grad.data.mul_(0.5), None][1]", "changed the gradients"),
        ("activation", "-args[0]", "returned"),
        ("pre_step", "groups[0].update(lr=0.0)", "changed the optimizer's hyperparameters"),
        ("post_step", "weight.data.mul_(0.5)", "changed the weights"),
        ("global_pre_step", "[weight.grad.zero_(), None][1]", "changed the gradients"),
        ("global_post_step", "state.clear()", "changed the optimizer's state"),
    ],
)
def test_a_hook_that_changes_the_training_fails_in_any_update(run, kind, code, problem):
    with pytest.raises(TrainingError, match=f"its hook .* {problem}.*{DECLARE}"):
        run(*callback("Hook", kind=kind, code=code, step=SAMPLED_UPDATE))


def test_a_hook_that_writes_to_another_module_fails_before_a_validation(run):
    with pytest.raises(TrainingError, match="changed the weights"):
        run(*callback("Hook", kind="forward", code="[run.model.embedding.weight.data.mul_(0.5), None][1]", step=6))


def test_a_hook_that_changes_only_the_validation_fails(run):
    with pytest.raises(TrainingError, match="changed the arguments"):
        run(*callback("Hook", kind="forward", code="None if torch.is_grad_enabled() else args[-1].abs_()"))


def test_a_hook_from_the_constructor_is_checked(run):
    with pytest.raises(TrainingError, match="hyperparameters"):
        run(*callback("ConstructorHook"))


@pytest.mark.release
def test_a_hook_is_checked_in_a_compiled_run(run):
    with pytest.raises(TrainingError, match="returned"):
        run(*callback("Hook", kind="forward", code="-args[-1]"), "runtime.compile=true")


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("global_forward", "args[-1]"),
        ("pre_forward", "args[1][0]"),
        ("pre_forward_kwargs", "args[1:]"),
        ("backward", "args[1]"),
        ("activation", "args[0]"),
        ("accumulated", "None"),
        ("pre_step", "args[1:]"),
        ("post_step", "weight.norm()"),
    ],
)
def test_a_hook_may_return_what_changes_nothing(run, kind, code):
    folder = run(*callback("Hook", kind=kind, code=code))
    assert [row["update"] for row in records(folder) if row["kind"] == "c"][:6] == [1, 2, 3, 4, 5, 6]
    assert not read_warnings(folder)


def test_a_hook_may_change_a_pass_of_its_observer(run):
    folder = run(*callback("Ablation"))
    assert {row["largest"] for row in records(folder) if row["kind"] == "c"} == {0}


def test_an_observer_works_with_a_step_under_inference_mode(run):
    optimizer = [f"optim._target_={observers.__name__}.InferenceMomentum", "optim.weight_decay=0"]
    observed = run(*optimizer, *callback("Method", code="run.log('norm', weight.norm())"))
    assert_same_weights(observed, run(*optimizer, name="plain"))


def test_the_metrics_are_a_dict(run):
    folder = run(*callback("Method", code="run.log(run.metrics | {'is_dict': type(run.metrics) is dict})"))
    logged = [(row["loss"], row["is_dict"]) for row in records(folder) if row["kind"] == "c"]
    assert logged == [(pytest.approx(row["loss"]), 1) for row in records(folder) if row["kind"] == "train"]


def test_the_check_of_an_update_runs_fewer_operations_than_there_are_tensors(run):
    class CountOperations(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            self.count += not operator.is_view
            return operator(*args, **(kwargs or {}))

    counts = {}
    for num_updates in (6, 7):
        budget = [f"training.{key}_tokens={128 * num_updates}" for key in ("total", "epoch")]
        for name, overrides in (("plain", []), ("observed", callback("Method", code="None"))):
            with CountOperations() as counter:
                folder = run(*budget, *overrides, name=f"{name}{num_updates}")
            counts[name, num_updates] = counter.count
    added = counts["observed", 7] - counts["observed", 6] - (counts["plain", 7] - counts["plain", 6])
    num_tensors = 4 * len(final_parts(folder)["engine"]["model"])  # weights, moments and step counters
    assert 0 < added < num_tensors


@pytest.mark.parametrize("key", ["optimizer", "model", "config", "total_steps"])
@pytest.mark.parametrize("affects_training", [False, True])
def test_a_replaced_attribute_fails(run, key, affects_training):
    with pytest.raises(TrainingError, match=rf"run\.{key}"):
        run(*callback("Method", code=f"setattr(run, '{key}', 1000)", affects_training=affects_training))


@pytest.mark.parametrize("arguments", [{}, {"kind": "post_step"}], ids=["method", "hook"])
def test_an_observer_that_stops_the_run_fails(run, arguments):
    target = "Hook" if arguments else "Method"
    with pytest.raises(TrainingError, match=f"should_stop.*{DECLARE}"):
        run(*callback(target, code="setattr(run, 'should_stop', True)", **arguments))


@pytest.mark.parametrize(
    "observer",
    [
        callback("Hook", kind="forward", code="args[-1].abs_() + 1", step=3),
        callback("Method", code="state.clear(), setattr(run, 'should_stop', True)", step=3),
        callback("Method", code="setattr(run, 'total_steps', 1000)", step=3),
    ],
    ids=["hook", "method", "attribute"],
)
def test_a_run_of_an_earlier_version_resumes_with_one_warning(compose, run, observer):
    state_dict = CallbackRunner.state_dict

    def save_as_version_0_21(runner):
        state = state_dict(runner)
        callbacks = {"c": state["callbacks"]["c"] | {"options": []}}
        return {"callbacks": callbacks, "started_update": state["started_update"], "own_state_keys": []}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CallbackRunner, "state_dict", save_as_version_0_21)
        patch.setattr(checkpointing, "__version__", "0.21.0")
        assert run_training(compose(*observer), stop=StopAt(5)) == 75
    assert run_training(compose(*observer), stop=StopAt(1)) == 75  # the new checkpoint must keep the exemption
    (warning,) = [line for line in read_warnings(run(*observer)) if "callbacks.c" in line]
    assert "earlier version" in warning
    with pytest.raises(TrainingError, match=r"callbacks\.c"):
        run(*observer, "run.on_finished=restart")


def read_observations(folder):
    return [(row["count"], row["distance"], row["lr"]) for row in records(folder) if row["kind"] == "c"]


@pytest.mark.parametrize("optimizer", [[], ["optim=schedule_free"]], ids=["adamw", "schedule_free"])
def test_an_observer_continues_in_an_extended_run(run, optimizer):
    settings = [*optimizer, "lr_schedule=constant", "training.epoch_tokens=384", *callback("Distance")]
    longer = [*settings, "training.total_tokens=1152"]
    run(*settings)
    extended = run(*longer, "training.extend=true")
    whole = run(*longer, name="whole")
    assert read_observations(extended) == read_observations(whole)
    assert_same_weights(extended, whole)


@pytest.mark.parametrize("trouble", ["unreadable", "state_dict", "changed"])
def test_an_observer_gets_none_of_its_memory_if_a_part_fails(compose, run, trouble):
    observer = callback("Troubled", trouble=trouble)
    assert run_training(compose(*observer), stop=StopAt(9)) == 75
    folder = run(*observer)
    assert [count for count, _, _ in read_observations(folder)] == [1, 2, 1, 2, 3, 4]
    assert "callbacks.c: starts afresh" in (folder / "run.log").read_text()


def test_an_observers_class_does_not_block_a_training_callback_of_its_module(compose, run):
    training = f"+callbacks.d={{_target_:{observers.__name__}.Distance,affects_training:true}}"
    overrides = [*callback("ClassIterator"), training]
    assert run_training(compose(*overrides), stop=StopAt(9)) == 75
    assert not read_warnings(run(*overrides))
    observers.ClassIterator.steps = None


def test_a_new_run_fails_also_after_a_resume(compose, run):
    observer = callback("Method", code="state.clear()", step=3)
    assert run_training(compose(*observer), stop=StopAt(5)) == 75
    with pytest.raises(TrainingError, match=DECLARE):
        run(*observer)
