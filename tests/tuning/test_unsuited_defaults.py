"""A new arm is refused if the baseline's weight decay or rate would cripple its class."""

import shlex

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.tuning.configure import configure_study
from llama_c4.tuning.request import parse_request
from tests.micro_run import DATA, SHAPE

pytestmark = pytest.mark.slow

BASE = [*SHAPE, *DATA, "training.batch_tokens=128", "lr_schedule.warmup_steps=2"]
RATE = "optim.lr=0.007:0.01"
DECAY = "optim.weight_decay=0.07:0.1"
RMSPROP = "optim._target_=torch.optim.RMSprop"
ADADELTA = "optim._target_=torch.optim.Adadelta"


@pytest.fixture
def configure(tmp_path):
    def configure(arm, *, baseline="", shared=("optim.lr=0.01",), search=(RATE,)):
        arms = [f"base={baseline}", f"own={arm}"]
        request = parse_request([*BASE, *shared], keys=search, named_arms=arms, options={"seeds": [1, 2]})
        return configure_study(request, tmp_path / "study").study.templates["size-1", "own"].start.optim

    return configure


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


@pytest.mark.parametrize(
    ("arm", "options", "decay"),
    [
        (f"{RMSPROP} optim.weight_decay=0", {}, 0),
        (f"{RMSPROP} optim.weight_decay=0.1", {}, 0.1),
        (RMSPROP, {"shared": ["optim.lr=0.01", "optim.weight_decay=0.1"]}, 0.1),
        (RMSPROP, {"search": [RATE, DECAY]}, 0.1),
        (RMSPROP, {"baseline": "optim.weight_decay=0"}, 0),
        (f"{RMSPROP} optim.groups.all.pattern=* optim.groups.all.weight_decay=0", {}, 0.1),
        ("optim._target_=torch.optim.Adam", {}, 0.1),  # the study sets its switch
        ("optim._target_=torch.optim.SGD", {}, 0.1),  # without momentum, both kinds of decay are the same
        ("optim._target_=torch.optim.Muon", {}, 0.1),
    ],
)
def test_named_searched_or_decoupled_decay_passes(configure, arm, options, decay):
    assert configure(arm, **options).weight_decay == decay


def test_decay_of_a_public_class_is_tested_with_the_arms_arguments(configure):
    pytest.importorskip("pytorch_optimizer")
    arm = "optim._target_=pytorch_optimizer.AdEMAMix"
    with pytest.raises(ConfigError, match="L2 penalty"):
        configure(arm)
    assert configure(f"{arm} optim.weight_decouple=true").weight_decay == 0.1


def test_both_fixes_of_an_l2_penalty_work(lab, capsys):
    classes = "optim._target_=null,torch.optim.RMSprop"
    assert lab.tune(*lab.base, classes, "--dry-run") == 2
    message = capsys.readouterr().err
    search = message.partition("Tune it with ")[2].split()[:2]
    assert lab.tune(*lab.base, classes, *search, "--dry-run") == 0

    lab.best_rates["custom"] = 0.01
    assert lab.start(*shlex.split(message.rpartition(" list with ")[2]), "--no-speedup") == 0
    assert {(config.optim.name, config.optim.weight_decay) for config in lab.trained} == {("adamw", 0.1), ("custom", 0)}


def test_stored_arm_with_an_l2_penalty_continues_but_a_new_one_is_refused(lab):
    lab.best_rates["custom"] = 0.01
    arguments = ["--arm=base=", f"--arm=own={RMSPROP}", "--no-speedup"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.tuning.arms.find_stronger_decay", lambda config, baseline: None)
        assert lab.start(*arguments) == 0
    assert lab.start(*arguments) == 0
    assert lab.grow("runtime.seed=1,2,3")
    assert lab.tune("--arm=new=optim._target_=torch.optim.Adagrad") == 2


def test_class_with_a_relative_rate_needs_a_rate_unless_the_study_searches_it(configure):
    with pytest.raises(ConfigError, match=r"own.*optim\.lr is not set"):
        configure(ADADELTA, baseline="optim.lr=0.02", shared=[], search=[DECAY])
    assert configure(f"{ADADELTA} optim.lr=1", shared=[], search=[DECAY]).lr == 1
    assert configure(ADADELTA, search=[DECAY]).lr == 0.01
    assert configure(f"{ADADELTA} optim.weight_decay=0", shared=[], search=["optim.lr=0.003:0.006"]).lr < 1
