"""Following the advice in a message gives the runs that the user meant."""

import re
import shlex
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from llama_c4.commands.command import format_config_dirs
from llama_c4.commands.main import build_parser, main
from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.schema import RunConfig
from llama_c4.launch.campaign.resources import configure_campaign
from llama_c4.run.checks.config_and_inputs import check_run
from llama_c4.run.compose import compose_config
from llama_c4.run.state import inspect_run
from llama_c4.run.sweep import plan_sweep
from llama_c4.tuning.request import parse_request
from tests.micro_run import DATA, SHAPE

pytestmark = pytest.mark.slow

# No model= choice and no batch size, so that each case can select its own.
BASE = " ".join([*SHAPE[1:], *DATA, "data.cache_dir=cache", "runtime=cpu", "runtime.threads=1"])
BASE += " lr_schedule.warmup_steps=1 evaluation.subset_blocks=16"
SHORT = f"{BASE} training.batch_tokens=128 training.total_tokens=512 training.epoch_tokens=512"
TOY = f"model=50m {SHORT}"
FULL_BATCH = f"model=50m {BASE} trainer=full_batch data.fixed_tokens=512"
CAMPAIGN = "name: mine\noverrides: {overrides}\nseeds: [42]\nstages:\n  only:\n    axes:\n      {axis}\n"
MODEL = "# @package _global_\ndefaults: [50m, _self_]\noptim:\n  lr: 0.03\n"


@dataclass(frozen=True)
class Case:
    """A command that prints advice, and the commands that follow it. `outputs/source` is a finished run of `TOY`."""

    command: str
    advice: str
    """A pattern that the output must match. Its groups fill `{0}`, `{1}`, … in `followed` and `axis`."""
    followed: list[str]
    expected: dict[str, list[object]]
    """Setting → its value in each run of the commands in `followed`. A `Path` is made absolute."""
    axis: str = "optim.lr: [0.03]"
    """The axis of mine.yaml after the advice."""


CASES = {
    "batch_of_a_control": Case(
        f"train -m {FULL_BATCH} control=none,compute_matched training.batch_tokens=64",
        r"Remove (\S+) .* train the control in a separate command",
        [f"train {FULL_BATCH}", f"train {FULL_BATCH} control=compute_matched {{0}}=64"],
        {"trainer.name": ["full_batch", "stochastic"], "training.batch_tokens": [512, 64]},
    ),
    "batch_above_the_fixed_set": Case(
        f"train -m {FULL_BATCH} control=none,compute_matched",
        r"Lower (\S+) \(512 is the full batch\).* separate command",
        [f"train {FULL_BATCH} control=compute_matched {{0}}=64"],
        {"training.batch_tokens": [64]},
    ),
    "other_architecture": Case(
        f"train {TOY} model.num_layers=2 training.init_from=outputs/source",
        r"(model.num_layers): (\d+) → 2\. Use the source's (model=) choice",
        [f"train {{2}}50m {SHORT} {{0}}={{1}} training.init_from=outputs/source"],
        {"model.num_layers": [1], "optim.lr": [0.001]},
    ),
    "offline_logger": Case(
        f"train {TOY} logger=wandb logger.offline=true",
        r"use (logging\S+)\.",
        [f"train {TOY} logger=wandb {{0}}"],
        {"logging.wandb.mode": ["offline"]},
    ),
    "prepared_cache": Case(
        f"prepare {TOY}",
        r"repeat the command that needed this cache, or start a new run: llama-c4 (.*)",
        [f"train {TOY} optim=muon", "{0}"],
        {"optim.name": ["muon", "adamw"], "data.cache_dir": ["cache", "cache"]},
    ),
    "key_of_one_choice_in_a_sweep": Case(
        f"train -m {TOY} optim=adamw,muon optim.momentum=0.9",
        r"make it an axis: ('.+')",
        [f"train -m {TOY} optim=adamw,muon {{0}}"],
        {"optim.name": ["adamw", "muon"], "optim.momentum": [None, 0.9]},
    ),
    "key_of_one_choice_in_a_study": Case(
        f"tune {TOY} optim=adamw,muon optim.momentum=0.9 --dry-run",
        r"(--arm )NAME(\S+)CHOICE(.+)NAME(\S+)CHOICE(.+)VALUE(')",
        [f"tune {TOY} {{0}}a{{1}}adamw{{2}}b{{3}}muon{{4}}0.9{{5}}"],
        {"optim.name": ["adamw", "muon"], "optim.momentum": [None, 0.9]},
    ),
    "list_in_prepare": Case(
        f"prepare {TOY} model.num_layers=1,2",
        r"for prepare, the largest size.*`(.+)`",
        [f"prepare {TOY} model.num_layers=2", f"{{0}} {TOY} model.num_layers=1,2"],
        {"model.num_layers": [1, 2]},
    ),
    "list_in_a_campaign": Case(
        "campaign mine.yaml optim.beta1=0.8,0.9 --dry-run",
        r"(optim.beta1)=(\S+): .* a campaign's axes",
        ["campaign mine.yaml"],
        {"optim.beta1": [0.8, 0.9]},
        axis="{0}: [{1}]",
    ),
    "list_with_resume": Case(
        "train --resume outputs/source optim.lr=0.01,0.02",
        r"start a new sweep with `(.+)`",
        [f"{{0}} {TOY} optim.lr=0.01,0.02"],
        {"optim.lr": [0.01, 0.02]},
    ),
    "resume_with_another_rate": Case(
        "train --resume outputs/source optim.lr=0.02",
        r"another (\S+) \(and replace any --resume with (\S+)\)",
        ["train {1} outputs/source optim.lr=0.02 {0}=again"],
        {"optim.lr": [0.02], "model.hidden_size": [16], "training.branch_from": [None]},
    ),
    "resume_with_a_larger_budget": Case(
        "train --resume outputs/source training.total_tokens=1024",
        r"another (\S+), no --resume\) with (\S+)",
        ["train training.total_tokens=1024 {0}=longer {1}"],
        {"training.total_tokens": [1024], "training.branch_from": ["outputs/source"]},
    ),
    "extension_of_a_cosine_run": Case(
        "train --resume outputs/source training.total_tokens=1024 training.extend=true",
        r"Replace training.extend with (\S+)=RUN, under another (\S+) and without --resume",
        ["train training.total_tokens=1024 {0}=outputs/source {1}=longer"],
        {"training.total_tokens": [1024], "training.branch_from": ["outputs/source"], "lr_schedule.name": ["cosine"]},
    ),
    "repeated_text": Case(
        f"train {TOY} training.init_from=outputs/source model.context_length=32",
        r"Set another (\S+) to reorder the text\.\n",
        [f"train {TOY} training.init_from=outputs/source model.context_length=32 {{0}}=1"],
        {"runtime.data_seed": [1], "model.context_length": [32]},
    ),
    "no_epoch_checkpoint": Case(
        "train training.branch_from=outputs/source/checkpoints/epoch-0001 training.total_tokens=1024",
        r"Name its folder, (\S+), or train it again under another (\S+) with (\S+)\.",
        ["train training.branch_from={0} training.total_tokens=1024", f"train {TOY} {{1}}=again {{2}}"],
        {"model.hidden_size": [16, 16], "training.checkpoint_policy": ["final", "interval"]},
    ),
    "overruled_model_file": Case(
        f"train --config-dir=conf model=mine {SHORT} topology=packed4_awc",
        r"does not change .*, or add (optim\.lr)=(\S+)\n",
        [f"train --config-dir=conf model=mine {SHORT} topology=packed4_awc {{0}}={{1}}"],
        {"optim.lr": [0.03]},
    ),
    "variable_as_an_axis": Case(
        "campaign variable.yaml --dry-run",
        r"A variable cannot be an axis.*`(.+)`",
        ["campaign mine.yaml"],
        {"optim.lr": [0.01, 0.02]},
        axis="{0}",
    ),
    "folder_of_a_campaign": Case(
        "campaign mine.yaml run.output_dir=elsewhere --dry-run",
        r"(--\w+) sets the location",
        ["campaign mine.yaml {0} elsewhere"],
        {"run.output_dir": [Path("elsewhere/runs/only")]},
    ),
    "prepare_with_a_campaign_file": Case(
        "prepare unprepared.yaml",
        r"`llama-c4 (campaign .+)`",
        ["{0}", "campaign unprepared.yaml"],
        {"data.cache_dir": [Path("unprepared")]},
    ),
    "prepare_with_a_campaign_name": Case(
        "prepare mine --config-dir=.",
        r"`llama-c4 (campaign .+) --dry-run`",
        ["{0} --config-dir=."],
        {"optim.lr": [0.03]},
    ),
    "small_generated_cache": Case(
        f"train {TOY} training.total_tokens=16384",
        r"`llama-c4 (prepare(?=.* (data.cache_dir=[\w/.-]+))(?=.* (data.train_tokens=\d+)).+)`, then train with that",
        ["{0}", f"train {TOY} training.total_tokens=16384 {{1}} {{2}}"],
        {"training.total_tokens": [16384]},
    ),
}


def write_campaign(file: str, axis: str, overrides: str = TOY) -> None:
    Path(file).write_text(CAMPAIGN.format(overrides=overrides.split(), axis=axis))


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a token cache, a finished run, a model file and campaign files."""
    folder = tmp_path_factory.mktemp("advice")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        assert main(["prepare", *TOY.split()]) == 0
        assert main(["train", *TOY.split(), "run.name=source"]) == 0
        Path("conf/model").mkdir(parents=True)
        Path("conf/model/mine.yaml").write_text(MODEL)
        write_campaign("variable.yaml", "mult: [1, 2]")
        write_campaign("unprepared.yaml", Case.axis, TOY.replace("=cache", "=unprepared"))
    return folder


def follow(command: str, capsys: pytest.CaptureFixture[str]) -> list[RunConfig]:
    """Compose and check the runs of a command. Execute `prepare`, also the one that a dry run prints."""
    arguments = shlex.split(command)
    if arguments[0] == "prepare":
        assert main(arguments) == 0
        return []
    if "--dry-run" in arguments:
        main(arguments)
        printed = re.search(r"llama-c4 (prepare [^`\n]+)", "".join(capsys.readouterr()))
        assert printed
        return follow(printed[1], capsys)

    args = build_parser(only=arguments[0]).parse_args(arguments)
    overrides = [*format_config_dirs(args), *args.rest]
    if args.command == "campaign":
        campaign = configure_campaign(
            args.path, overrides, outputs=Path("outputs"), folder=args.folder, default_launcher="local"
        )
        first_stage = next(iter(campaign.candidates.values()))
        configs = [run.config for run in first_stage]
    elif args.command == "tune":
        request = parse_request(overrides, named_arms=args.arm)
        configs = [compose_config([*overrides, *arm]) for arm in request.arms.values()]
    elif args.multirun:
        configs = [job.config for job in plan_sweep(overrides)]
    else:
        configs = [compose_config(overrides)]
    for config in configs:
        assert check_run(inspect_run(config), None) is not None
    return configs


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_followed_advice_gives_the_intended_runs(
    case: Case, project: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(project)
    write_campaign("mine.yaml", Case.axis)
    main(shlex.split(case.command))
    output = "".join(capsys.readouterr())
    advice = re.search(case.advice, output)
    assert advice, output

    write_campaign("mine.yaml", case.axis.format(*advice.groups()))
    configs = []
    for command in case.followed:
        configs += follow(command.format(*advice.groups()), capsys)
    for key, values in case.expected.items():
        expected = [str(value.resolve()) if isinstance(value, Path) else value for value in values]
        assert [get_dotted(asdict(config), key) for config in configs] == expected, key
