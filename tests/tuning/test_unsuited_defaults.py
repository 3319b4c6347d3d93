"""A new arm is not crippled by the baseline's weight decay or rate, or by the default warm-up."""

import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.tuning.arms import StageComposer
from llama_c4.tuning.changes.growth import Growth
from llama_c4.tuning.configure import configure_study
from llama_c4.tuning.request import parse_request
from tests.micro_run import DATA, SHAPE

BASE = [*SHAPE, *DATA, "training.batch_tokens=128", "lr_schedule.warmup_steps=2"]
RATE = "optim.lr=0.007:0.01"
DECAY = "optim.weight_decay=0.07:0.1"
RMSPROP = "optim._target_=torch.optim.RMSprop"
ADADELTA = "optim._target_=torch.optim.Adadelta"
ADAGRAD = "optim._target_=torch.optim.Adagrad"
MOMENTUM = "optim._target_=torch.optim.SGD optim.momentum=0.9"
NOVOGRAD = f"optim._target_={__name__}.NovoGrad"
SLOW_START = f"optim._target_={__name__}.SlowStart"


class NovoGrad(torch.optim.Optimizer):
    """Adds the decay to the normalized gradient. That is no L2 penalty, but the momentum accumulates it."""

    def __init__(self, params, lr=1e-3, weight_decay=0.0):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                direction = weight.grad / weight.grad.norm() + group["weight_decay"] * weight
                momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
                momentum.mul_(0.95).add_(direction)
                weight.sub_(momentum, alpha=group["lr"])


class SlowStart(torch.optim.Optimizer):
    """Scales the rate by a step size of its own, which starts tiny. Its decay therefore seems weak in a short test."""

    def __init__(self, params, lr=1e-3, weight_decay=0.0):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "step_size": 1e-3})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            lr = group["lr"] * group["step_size"]
            for weight in group["params"]:
                weight.mul_(1 - lr * group["weight_decay"])
                weight.sub_(weight.grad.sign(), alpha=lr)
            group["step_size"] = min(1.0, 1.1 * group["step_size"])


def compose_arms(baseline, arm, *, shared=(), search="optim.lr"):
    """Compose only the two arms of a new study, which is much faster than all its runs. Return their `optim`."""
    request = parse_request([*BASE, *shared], keys=[search], named_arms=[f"base={baseline}", f"own={arm}"])
    definition = Growth(None, request, request.overrides).definition
    composer = StageComposer(definition, Path("study"), next(iter(definition.stages)), ())
    baseline_run = composer.compose_arm("base", None, None)
    run = composer.compose_arm("own", baseline_run, None)
    return baseline_run.config.optim, run.config.optim


@pytest.fixture
def configure(tmp_path):
    def configure(arm, *, baseline="", shared=("optim.lr=0.01",), search=(RATE,)):
        arms = [f"base={baseline}", f"own={arm}"]
        request = parse_request([*BASE, *shared], keys=search, named_arms=arms, options={"seeds": [1, 2]})
        return configure_study(request, tmp_path / "study").study.templates["size-1", "own"].start.optim

    return configure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arm", "baseline"),
    [
        (RMSPROP, ""),
        ("optim._target_=torch.optim.SGD optim.momentum=0.9", ""),
        ("optim._target_=torch.optim.Adam optim.decoupled_weight_decay=false", ""),
        ("optim._target_=torch.optim.Adam", "optim._target_=torch.optim.AdamW optim.weight_decay=0.1"),
        ("optim._target_=torch.optim.AdamW optim.groups.matrix._target_=torch.optim.RMSprop", ""),
    ],
)
def test_arm_that_would_inherit_an_l2_penalty_is_refused(configure, arm, baseline):
    with pytest.raises(ConfigError, match=r"own.*optim\.weight_decay is not set.* 0\.1\."):
        configure(arm, baseline=baseline)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arm", "options", "decay"),
    [
        (f"{RMSPROP} optim.weight_decay=0", {}, 0),
        (f"{RMSPROP} optim.weight_decay=0.1", {}, 0.1),
        (RMSPROP, {"shared": ["optim.lr=0.01", "optim.weight_decay=0.1"]}, 0.1),
        (RMSPROP, {"search": [RATE, DECAY]}, 0.1),
        (RMSPROP, {"baseline": "optim.weight_decay=0"}, 0),
        (f"{NOVOGRAD} optim.weight_decay=0.1", {}, 0.1),
        (NOVOGRAD, {"search": [RATE, DECAY]}, 0.1),
        (f"{RMSPROP} optim.groups.all.pattern=* optim.groups.all.weight_decay=0", {}, 0.1),
        ("optim._target_=torch.optim.Adam", {}, 0.1),  # the study sets its switch
        ("optim._target_=torch.optim.SGD", {}, 0.1),  # without momentum, both kinds of decay are the same
        ("optim._target_=torch.optim.Muon", {}, 0.1),
    ],
)
def test_named_searched_or_decoupled_decay_passes(configure, arm, options, decay):
    assert configure(arm, **options).weight_decay == decay


@pytest.mark.parametrize(
    ("baseline", "arm"),
    [
        (MOMENTUM, f"{MOMENTUM} optim.nesterov=true"),
        ("optim._target_=torch.optim.SGD", MOMENTUM),
        (ADAGRAD, RMSPROP),
        (NOVOGRAD, f"{NOVOGRAD} optim.grad_clip=0.5"),
        (RMSPROP, "optim._target_=torch.optim.AdamW"),
    ],
)
def test_arm_inherits_a_decay_that_the_baseline_applies_as_strongly(baseline, arm):
    _, optim = compose_arms(f"{baseline} optim.weight_decay=1e-4", arm)
    assert optim.weight_decay == 1e-4


def test_decoupled_decay_is_inherited_from_a_baseline_whose_steps_start_tiny():
    _, optim = compose_arms(f"{SLOW_START} optim.weight_decay=1e-4", "optim._target_=torch.optim.AdamW")
    assert optim.weight_decay == 1e-4


def test_l2_penalty_is_refused_only_if_it_is_inherited_and_not_searched():
    with pytest.raises(ConfigError, match=r"optim\.weight_decay is not set.*RMSprop"):
        compose_arms("", RMSPROP)
    assert compose_arms("", RMSPROP, search=DECAY)[1].weight_decay == 0.1
    assert compose_arms("", f"{RMSPROP} optim.weight_decay=0.1")[1].weight_decay == 0.1


def test_arm_whose_momentum_accumulates_the_decay_is_refused():
    with pytest.raises(ConfigError, match=r"optim\.weight_decay is not set.* 0\.1\..*NovoGrad"):
        compose_arms("", NOVOGRAD)


@pytest.mark.slow
def test_decay_of_a_public_class_is_tested_with_the_arms_arguments(configure):
    pytest.importorskip("pytorch_optimizer")
    arm = "optim._target_=pytorch_optimizer.AdEMAMix"
    with pytest.raises(ConfigError, match="L2 penalty"):
        configure(arm)
    assert configure(f"{arm} optim.weight_decouple=true").weight_decay == 0.1


@pytest.mark.slow
def test_both_fixes_of_an_l2_penalty_work(lab, capsys):
    classes = "optim._target_=null,torch.optim.RMSprop"
    assert lab.tune(*lab.base, classes, "--dry-run") == 2
    message = capsys.readouterr().err
    search = message.partition("Tune it with ")[2].split()[:2]
    assert lab.tune(*lab.base, classes, *search, "--dry-run") == 0

    lab.best_rates["custom"] = 0.01
    assert lab.start(*shlex.split(message.rpartition(" list with ")[2]), "--no-speedup") == 0
    assert {(config.optim.name, config.optim.weight_decay) for config in lab.trained} == {("adamw", 0.1), ("custom", 0)}


@pytest.mark.slow
def test_stored_arm_with_an_l2_penalty_continues_but_a_new_one_is_refused(lab):
    lab.best_rates["custom"] = 0.01
    arguments = ["--arm=base=", f"--arm=own={RMSPROP}", "--no-speedup"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.tuning.arms.find_stronger_decay", lambda config, baseline: None)
        assert lab.start(*arguments) == 0
    assert lab.start(*arguments) == 0
    assert lab.grow("runtime.seed=1,2,3")
    assert lab.tune("--arm=new=optim._target_=torch.optim.Adagrad") == 2


@pytest.mark.slow
def test_class_with_a_relative_rate_needs_a_rate_unless_the_study_searches_it(configure):
    with pytest.raises(ConfigError, match=r"own.*optim\.lr is not set"):
        configure(ADADELTA, baseline="optim.lr=0.02", shared=[], search=[DECAY])
    assert configure(f"{ADADELTA} optim.lr=1", shared=[], search=[DECAY]).lr == 1
    assert configure(ADADELTA, search=[DECAY]).lr == 0.01
    assert configure(f"{ADADELTA} optim.weight_decay=0", shared=[], search=["optim.lr=0.003:0.006"]).lr == 0.006


@pytest.mark.parametrize(
    ("baseline", "arm", "rates"),
    [
        ("optim.weight_decay=0", ADADELTA, (0.004, 1)),
        (ADADELTA, ADAGRAD, (1, 0.004)),
        (f"{ADADELTA} optim.lr=0.7", ADAGRAD, (0.7, 0.004)),
        (f"{ADADELTA} optim.lr=0.7", f"{ADADELTA} optim.rho=0.8", (0.7, 0.7)),
        ("optim.weight_decay=0", f"{ADADELTA} optim.lr=0.3", (0.004, 0.3)),
        ("optim.weight_decay=0 optim.lr=0.02", ADAGRAD, (0.02, 0.02)),
    ],
)
def test_class_whose_default_rate_is_1_starts_there_and_shares_it_with_no_other_class(baseline, arm, rates):
    assert tuple(optim.lr for optim in compose_arms(baseline, arm)) == rates


@pytest.mark.parametrize(("bounds", "start"), [("0.003:0.006", 0.006), ("2:8", 2)])
def test_class_whose_default_rate_is_1_starts_at_the_nearest_bound(bounds, start):
    _, optim = compose_arms("optim.weight_decay=0", ADADELTA, search=f"optim.lr={bounds}")
    assert optim.lr == start


@pytest.mark.parametrize(("stored_class", "rate"), [("torch.optim.Adadelta", 0.02), ("torch.optim.Adagrad", 1)])
def test_stored_arm_keeps_its_start_unless_its_class_changes(stored_class, rate):
    request = parse_request(BASE, keys=["optim.lr"], named_arms=[f"own={ADADELTA} optim.weight_decay=0"])
    definition = Growth(None, request, request.overrides).definition
    composer = StageComposer(definition, Path("study"), next(iter(definition.stages)), ())
    start = SimpleNamespace(optim=SimpleNamespace(custom_class=stored_class))
    stored = SimpleNamespace(start=start, overrides=["optim.lr=0.02"])
    assert composer.compose_arm("own", None, stored).config.optim.lr == rate


def test_search_of_the_batch_size_needs_a_chosen_warmup(tmp_path):
    overrides = [*omit(BASE, "lr_schedule."), "training.total_tokens=2048"]
    request = parse_request(overrides, keys=["training.batch_tokens=64:256"], named_arms=[], options={"seeds": [1, 2]})
    with pytest.raises(ConfigError, match=r"lr_schedule\.warmup_steps=312"):
        configure_study(request, tmp_path / "study")


@pytest.mark.slow
def test_class_in_a_group_needs_its_rate_in_its_arm(configure):
    arm = "optim.groups.matrix._target_=torch.optim.Adadelta"
    with pytest.raises(ConfigError, match=r"own.*Add optim\.groups\.matrix\.lr=1.*--arm"):
        configure(arm, shared=[], search=["optim.lr=0.003:0.006"])
    optim = configure(f"{arm} optim.groups.matrix.lr=1", shared=[], search=["optim.lr=0.003:0.006"])
    assert optim.groups["matrix"].lr == 1


def write_preset(rate):
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/mine.yaml").write_text(f"preset: {{lr: {rate}}}")


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.5, 1])
def test_arm_starts_at_the_rate_of_the_users_preset_and_notes_it_unless_it_is_1(lab, capsys, rate):
    write_preset(rate)
    lab.best_rates["custom"] = rate
    arms = ["--arm=base=optim.lr=0.01", f"--arm=own={ADADELTA} experiment=mine optim.weight_decay=0"]
    trained = lab.grow(*omit(lab.base, "optim.lr"), "--config-dir=conf", *arms, "--no-speedup")
    assert {config.optim.lr for config in trained if config.optim.custom_class} == {rate / 2, rate, 2 * rate}
    assert ("although its class's default is 1" in capsys.readouterr().out) == (rate != 1)


def omit(overrides, key):
    return [text for text in overrides if not text.startswith(key)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("baseline", "arm", "shared"),
    [
        ("optim.lr=0.02", ADADELTA, []),
        ("optim.lr=0.02", ADADELTA, ["--config-dir=conf", "experiment=mine"]),
        (ADADELTA, ADAGRAD, []),
        (f"{ADADELTA} optim.lr=0.02", ADAGRAD, []),
    ],
)
def test_stored_arms_keep_their_starts_and_grow(lab, baseline, arm, shared):
    write_preset(0.01)
    lab.best_rates["custom"] = 0.01
    arguments = [*omit(lab.base, "optim.lr"), *shared, "optim.weight_decay=0", "--search=optim.lr=0.002:2"]
    arguments += [f"--arm=base={baseline}", f"--arm=own={arm}", "--no-speedup"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.tuning.arms.is_rate_relative", lambda config: False)
        lab.grow(*arguments)
    assert not lab.grow(*arguments)
    assert {config.runtime.seed for config in lab.grow("runtime.seed=1,2,3")} == {3}


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [["--arm=small=", "--arm=large=training.batch_tokens=256"], ["--search=training.batch_tokens=64:256"]],
)
def test_study_of_batches_is_refused_until_it_has_a_warmup(lab, capsys, arguments):
    arguments = [*omit(lab.base, "lr_schedule."), *arguments, "--no-speedup", "--search=optim.lr=0.005:0.02"]
    assert lab.tune(*arguments) == 2
    fix = capsys.readouterr().err.rpartition(" add ")[2].strip()
    assert lab.tune(*arguments, "lr_schedule.warmup_steps=312", "--dry-run") == 0
    assert {config.lr_schedule.warmup_fraction for config in lab.grow(*arguments, fix)} == {0.05}


@pytest.mark.slow
def test_stored_study_keeps_its_default_warmup_but_gets_no_new_batch(lab):
    arguments = [*omit(lab.base, "lr_schedule."), "--arm=small=", "--arm=large=training.batch_tokens=256"]
    arguments += ["--no-speedup", "--search=optim.lr=0.005:0.02"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.checks.new_runs.check_default_warmups", lambda *args: None)
        lab.grow(*arguments)
    assert not lab.grow(*arguments)
    assert main(["resume", "study"]) == 0
    assert lab.grow("runtime.seed=1,2,3")
    assert lab.grow("--arm=sgd=optim=sgd")
    assert lab.tune("--arm=larger=training.batch_tokens=512") == 2
    assert lab.tune("--search=training.batch_tokens=64:512") == 2
    assert lab.grow("--arm=larger=training.batch_tokens=512", "lr_schedule.warmup_steps=312")
