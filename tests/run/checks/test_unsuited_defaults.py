"""A new run is refused if a default rate or warm-up would mislead. What the user wrote passes, and stored work too."""

import shlex
from pathlib import Path

import pytest
import yaml

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.run.checks.data import format_prepare_command
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.checks.unsuited_defaults import check_default_warmups
from tests.micro_run import SHAPE, micro_overrides

ADADELTA = "torch.optim.Adadelta"
RELATIVE = f"optim._target_={ADADELTA}"
IN_GROUP = f"optim.groups.matrix._target_={ADADELTA}"
CYCLE = ["lr_schedule._target_=torch.optim.lr_scheduler.OneCycleLR", "lr_schedule.cycle_momentum=false"]
BATCHES = ["training.total_tokens=20480", "training.batch_tokens=16,256"]


@pytest.fixture
def micro(micro_cache, tmp_path, monkeypatch):
    """The overrides of a micro run without a rate, a warm-up or a name."""
    monkeypatch.chdir(tmp_path)
    omitted = ("optim.lr", "lr_schedule.", "run.name")
    overrides = [text for text in micro_overrides(micro_cache, tmp_path) if not text.startswith(omitted)]
    return [*overrides, "logging.progress=off"]


def read_error(overrides):
    with pytest.raises(ConfigError) as caught:
        read_sweep(overrides)
    (message,) = caught.value.messages
    return message


def write_choice(group, settings):
    """Write the user's file `mine` of a config group, and return the overrides that select it."""
    Path("conf", group).mkdir(parents=True)
    Path("conf", group, "mine.yaml").write_text(yaml.safe_dump(settings))
    return ["--config-dir=conf", f"{group}=mine"]


# --- the rate of a class whose default is 1 ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "key"), [([RELATIVE], "optim.lr"), (["optim=sgd", RELATIVE], "optim.lr"), ([IN_GROUP], "matrix.lr")]
)
def test_class_with_a_relative_rate_is_refused_until_it_has_one(micro, overrides, key):
    fix = read_error([*micro, *overrides]).rpartition("Add ")[2].partition(",")[0]
    assert fix.endswith(f"{key}=1")
    assert read_sweep([*micro, *overrides, fix]).jobs


@pytest.mark.slow
def test_rate_of_a_built_in_experiment_is_not_the_users(micro):
    assert "optim.lr is not set" in read_error(["experiment=demo_packed", "topology=sync", RELATIVE])


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        [RELATIVE, "optim.lr=0.004"],
        [RELATIVE, "optim.lr=0.5,1"],
        [RELATIVE, "optim.groups.all.pattern=*", "optim.groups.all.lr=1"],
        [RELATIVE, *CYCLE, "lr_schedule.max_lr=1"],
        [RELATIVE, "hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "optim.lr=interval(0.1,2)"],
        [IN_GROUP, "optim.groups.matrix.lr_ratio=100"],
        ["optim._target_=torch.optim.Adagrad"],
    ],
)
def test_written_rate_and_other_classes_pass(micro, overrides):
    assert read_sweep([*micro, *overrides]).jobs


@pytest.mark.slow
@pytest.mark.parametrize("has_rate", [False, True])
def test_rate_in_the_users_file_counts_even_if_it_is_the_default(micro, has_rate):
    settings = {"_target_": ADADELTA}
    if has_rate:
        settings["lr"] = llama_c4.compose(*micro).optim.lr
    overrides = [*micro, *write_choice("optim", settings)]
    for command in (["preflight"], ["preflight", "-m"], ["train"]):
        assert main([*command, *overrides]) == (0 if has_rate else 2)


def test_rate_in_the_users_preset_is_no_default(micro):
    overrides = [*micro, RELATIVE, *write_choice("experiment", {"preset": {"lr": 0.5}})]
    config = llama_c4.compose(*overrides)
    check_new_runs([config], [True], [overrides])
    assert config.optim.lr == 0.5


def test_preset_rate_in_the_users_file_of_a_size_is_a_default(micro):
    Path("conf/model").mkdir(parents=True)
    Path("conf/model/mine.yaml").write_text("# @package _global_\ndefaults: [tiny, _self_]\npreset: {lr: 0.003}\n")
    overrides = [text.replace("model=tiny", "model=mine") for text in micro]
    assert "default rate 0.003" in read_error(["--config-dir=conf", *overrides, RELATIVE])


def test_preset_rate_that_the_optimizer_does_not_read_is_not_a_choice(micro):
    choice = write_choice("experiment", {"preset": {"lr": 0.5}})
    assert "matrix.lr is not set" in read_error([*micro, "optim=sgd", IN_GROUP, *choice])


@pytest.mark.slow
@pytest.mark.parametrize(("other", "marker"), [("null", " add "), ("torch.optim.Adagrad", " list with ")])
def test_fix_of_a_sweep_pairs_each_optimizer_with_its_rate(micro, other, marker):
    classes = f"optim._target_={other},{ADADELTA}"
    fix = shlex.split(read_error([*micro, classes]).rpartition(marker)[2])
    jobs = read_sweep([*micro, classes, *fix] if other == "null" else [*micro, *fix]).jobs
    assert [job.config.optim.lr for job in jobs] == [llama_c4.compose(*micro).optim.lr, 1]
    assert jobs[1].config.optim.custom_class == ADADELTA


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        [f"optim._target_=null,{ADADELTA}", "model=20m,50m", "model.context_length=16"],
        [
            f"optim._target_=torch.optim.Adagrad,{ADADELTA}",
            "optim.rho=0.8,0.9",
            "model=tiny",
            "model.context_length=16",
        ],
    ],
)
def test_no_pair_is_suggested_that_would_change_another_job(micro, overrides):
    shared = [text for text in micro if not text.startswith("model") or "vocab" in text]
    assert "a config file with its `lr`" in read_error([*shared, *overrides])


@pytest.mark.slow
def test_api_needs_a_rate_and_a_small_rate_keeps_its_warning(micro):
    with pytest.raises(ConfigError, match=r"optim\.lr is not set"):
        llama_c4.train(llama_c4.compose(*micro, RELATIVE))
    default_rate = llama_c4.compose(*micro).optim.lr
    llama_c4.train(llama_c4.compose(*micro, RELATIVE, f"optim.lr={default_rate}", "run.name=small"))
    assert "set optim.lr=1" in Path("small/run.log").read_text()


@pytest.mark.slow
def test_started_run_without_a_rate_resumes_and_branches(micro):
    command = ["train", *micro, RELATIVE, "training.checkpoint_policy=interval"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.train.check_new_runs", lambda *args, **options: None)
        assert main([*command, "run.name=trunk", "training.stop_after_minutes=1e-9"]) == 75
    assert main([*command, "run.name=trunk"]) == 0
    assert main([*command, "run.name=branch", "training.branch_from=trunk/checkpoints/epoch-0001"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("axes", "exit_code"), [({"optim.rho": [0.8, 0.9]}, 2), ({"optim.lr": [0.5, 1]}, 0)])
def test_campaign_needs_a_rate(micro, axes, exit_code):
    overrides = [text for text in micro if not text.startswith("run.")]
    tree = {"name": "port", "overrides": [*overrides, RELATIVE], "seeds": [1], "stages": {"small": {"axes": axes}}}
    Path("port.yaml").write_text(yaml.safe_dump(tree))
    assert main(["campaign", "port.yaml", "hydra/launcher=debug", "--dry-run"]) == exit_code


# --- the default warm-up ----------------------------------------------------------------------------------------------


def test_warmup_is_checked_with_the_new_runs_of_any_command(micro):
    overrides = [[*micro, f"training.batch_tokens={batch_tokens}"] for batch_tokens in (128, 512)]
    configs = [llama_c4.compose(*run_overrides) for run_overrides in overrides]
    with pytest.raises(ConfigError, match=r"lr_schedule\.warmup_steps=312"):
        check_new_runs(configs, [False, True], overrides)
    check_new_runs(configs, [False, False], overrides)


@pytest.fixture(scope="module")
def default_warmup():
    """A config without a chosen warm-up, whose updates have one sequence of 16 tokens."""
    return llama_c4.compose(*SHAPE, "data=markov", "training.batch_tokens=16", "training.micro_batch_size=1")


def is_refused(config, *runs):
    """Check runs given as (sequences per update, sequences, whether it is new, *pairs of a key and a value)."""
    configs = []
    for batch_size, num_sequences, _, *others in runs:
        settings = {"training.batch_tokens": 16 * batch_size}
        settings |= dict.fromkeys(("training.total_tokens", "training.epoch_tokens"), 16 * num_sequences)
        configs.append(apply_settings(config, dict(others) | settings))
    try:
        check_default_warmups(configs, [run[2] for run in runs], [None] * len(runs))
    except ConfigError:
        return True
    return False


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([(1, 1246, True), (2, 1246, True)], True),  # 312 of 623 updates
        ([(1, 1248, True), (2, 1248, True)], False),  # 312 of 624
        ([(1, 999, True), (2, 1000, True)], False),  # less than twice the updates
        ([(1, 1008, True), (2, 1000, True)], True),  # the budgets differ as by rounding
        ([(1, 1020, True), (2, 1000, True)], False),
        ([(1, 1000, True, ("model.hidden_size", 32)), (2, 1000, True)], False),
        ([(1, 1000, True), (2, 1000, True, ("run.overrides", ("lr_schedule.warmup_steps",)))], False),
        ([(1, 1000, True), (2, 1000, True, ("training.branch_from", "parent"))], False),
        ([(1, 1000, True), (2, 1000, False)], True),
        ([(1, 1000, False), (2, 1000, True)], True),
        ([(1, 1000, False), (2, 1000, False), (2, 1000, True)], False),  # another seed
        ([(1, 1000, False), (2, 1000, False), (4, 1000, True)], True),
    ],
)
def test_default_warmup_is_refused_only_next_to_twice_the_updates_in_a_new_comparison(default_warmup, runs, expected):
    assert is_refused(default_warmup, *runs) == expected


def write_campaign(micro, batches):
    """Write a campaign over batch sizes, and return its command."""
    overrides = [text for text in micro if not text.startswith(("run.", "training.batch_tokens"))]
    stages = {"small": {"axes": {"training.batch_tokens": batches}}}
    tree = {"name": "batches", "overrides": overrides, "seeds": [1], "stages": stages}
    Path("batches.yaml").write_text(yaml.safe_dump(tree))
    return ["campaign", "batches.yaml", "hydra/launcher=debug"]


@pytest.mark.slow
def test_campaign_that_is_mostly_default_warmup_is_refused_until_it_has_one(micro, capsys):
    command = [*write_campaign(micro, [128, 512]), "--dry-run"]
    assert main(command) == 2
    fix = capsys.readouterr().err.rpartition(" add ")[2].strip()
    assert main([*command, fix]) == 0
    assert main([*command, "lr_schedule.warmup_steps=312"]) == 0
    assert main([*write_campaign(micro, [128, 160]), "--dry-run"]) == 0


@pytest.mark.slow
def test_stored_campaign_keeps_its_default_warmup(micro):
    command = write_campaign(micro, [128, 512])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.checks.new_runs.check_default_warmups", lambda *args: None)
        assert main(command) == 0
    assert main(command) == 0
    assert main(["resume", "outputs/campaigns/batches"]) == 0


@pytest.mark.slow
def test_search_that_is_mostly_default_warmup_is_refused_until_it_has_one(micro):
    overrides = [*micro, "hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "training.batch_tokens=choice(128,512)"]
    fix = read_error(overrides).rpartition(" add ")[2]
    assert read_sweep([*overrides, fix]).jobs
    assert read_sweep([*overrides, "lr_schedule.warmup_steps=312"]).jobs


@pytest.mark.slow
def test_budgets_that_differ_only_by_rounding_are_compared(micro):
    budget = ["training.total_tokens=10240", "training.epoch_tokens=10240", "training.epoch_boundary=whole_updates"]
    assert "batch_tokens=1536" in read_error([*micro, *budget, "training.batch_tokens=16,1536"])


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [[], ["lr_schedule=wsd"], ["training.batch_tokens=32,64"]])
def test_grid_with_a_run_that_is_mostly_default_warmup_is_refused(micro, overrides):
    overrides = [*micro, *BATCHES, "training.epoch_tokens=20480", *overrides]
    message = read_error(overrides)
    assert "lr_schedule.warmup_steps=312" in message
    assert len(read_sweep([*overrides, message.rpartition(" add ")[2]]).jobs) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ["lr_schedule.warmup_steps=312"],
        ["lr_schedule=cosine_5pct"],
        [*CYCLE, "lr_schedule.max_lr=0.01"],
        ["training.batch_tokens=16,32"],  # 312 of 640 updates
        ["training.batch_tokens=160,256"],  # less than twice the updates
        ["training.batch_tokens=256", "optim.lr=0.01,0.02"],
        ["training.batch_tokens=256", "training.total_tokens=20480,204800"],
        ["+pair=[16,16],[256,32]", "training.batch_tokens=${pair.0}", "model.hidden_size=${pair.1}"],
    ],
)
def test_other_grids_pass(micro, overrides):
    by_key = {text.partition("=")[0]: text for text in [*micro, *BATCHES, "training.epoch_tokens=20480", *overrides]}
    assert len(read_sweep(list(by_key.values())).jobs) == 2


def test_warmup_in_the_users_file_counts_even_if_it_is_the_default(micro):
    choice = write_choice("lr_schedule", {"defaults": ["cosine", "_self_"], "warmup_steps": 312})
    assert len(read_sweep([*micro, *BATCHES, *choice]).jobs) == 2


@pytest.mark.slow
def test_warmup_of_a_built_in_experiment_passes(micro):
    assert len(read_sweep(["experiment=demo", "run.name=null", "training.batch_tokens=2048,32768"]).jobs) == 2


@pytest.mark.slow
@pytest.mark.parametrize("repeats_command", [False, True])
def test_started_grid_continues_with_a_warning(micro, tmp_path, repeats_command):
    command = ["train", "-m", *micro, "training.batch_tokens=128,512"]
    assert main(command) == 2
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.checks.new_runs.check_default_warmups", lambda *args: None)
        patch.setattr("llama_c4.launch.training.train_in_sweep", lambda *args: 75)
        assert main(command) == 75
    assert main(command if repeats_command else ["resume", str(tmp_path)]) == 0
    logs = [path.with_name("run.log").read_text() for path in tmp_path.glob("*/result.json")]
    assert len(logs) == 2 and all("during its warm-up" in log for log in logs)
    assert len(read_sweep([*command[2:], "runtime.seed=42,43"]).jobs) == 4
    assert main([*command, "run.on_finished=skip"]) == 0
    assert "batch_tokens=1024" in read_error([*micro, "training.batch_tokens=128,512,1024"])


@pytest.mark.slow
@pytest.mark.parametrize("batch_tokens", [128, 512])
def test_one_earlier_run_does_not_exempt_a_new_grid(micro, batch_tokens):
    assert main(["train", *micro, f"training.batch_tokens={batch_tokens}"]) == 0
    assert "warmup_fraction" in read_error([*micro, "training.batch_tokens=128,512"])


@pytest.mark.slow
def test_prepare_command_of_a_paired_run_keeps_the_pair_in_use(caplog):
    paired = ["+coupled=[0.02,0.1]", "optim.lr=${coupled.0}"]
    overrides = ["model=tiny", *paired, "optim.beta1=0.8"]
    command = format_prepare_command(llama_c4.compose(*overrides), overrides, {})
    assert shlex.split(command) == ["llama-c4", "prepare", "model=tiny", *paired]
    assert "no setting refers to" not in caplog.text
