"""Every key of Hydra's schema takes effect or is rejected by name, both on the command line and in a file."""

import dataclasses
import logging
import typing
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from hydra.conf import HydraConf
from hydra.core.override_parser.overrides_parser import OverridesParser

from llama_c4.commands.train import train_main
from llama_c4.config.dotted_keys import set_dotted
from tests.end_to_end import hydra_lab
from tests.end_to_end.hydra_lab import RECORDER, read_events, write_experiment
from tests.tiers import mark_release

lab = hydra_lab.lab
ONE_UPDATE = ["training.total_tokens=32", "training.epoch_tokens=32", "lr_schedule.warmup_steps=0"]
MINIMAL_RUN = [*ONE_UPDATE, "evaluation.full_at_end=false", "training.checkpoint_policy=none"]


@dataclasses.dataclass
class Case:
    """A changed value of a key.

    Attributes:
        value: In Hydra's override grammar.
        effect: Standard output → whether the value took effect; None if it must be rejected.
        arguments: The rest of the command.
        subkey: The entry to set, if the key is an open dictionary.
    """

    value: str
    effect: Callable[[str], object] | None = None
    arguments: tuple[str, ...] = ()
    subkey: str = ""
    is_rejected_in_file: bool = False


def creates(pattern):
    return lambda output: list(Path().glob(pattern))


def prints(text):
    return lambda output: text in output


def job_sees(value, check):
    return Case(value, lambda output: check(read_events("job_start")[0]), (RECORDER,))


def logs_with_format(group):
    return Case("'LAB %(message)s'", prints("LAB "), (f"hydra/{group}=default",), ".formatters.simple.format")


CASES = {
    "defaults": Case("[lab]"),
    "mode": Case("MULTIRUN", lambda output: len(list(Path("outputs").iterdir())) == 2, ("runtime.seed=1,2",)),
    "searchpath": Case("[file://more]", creates("outputs/found/result.json"), ("+site=a",), is_rejected_in_file=True),
    "run.dir": Case("lab/run", creates("lab/run/result.json")),
    "sweep.dir": Case("lab", creates("lab/*/result.json"), ("-m",)),
    "sweep.subdir": Case("job${hydra.job.num}", creates("outputs/job0/result.json"), ("-m",)),
    "hydra_logging": logs_with_format("hydra_logging"),
    "job_logging": logs_with_format("job_logging"),
    "sweeper": Case("{optim:sgd}", creates("outputs/*-sgd-*/result.json"), ("-m",), ".params"),
    "launcher": Case("gpu", None, ("-m",), ".partition"),  # the keys of each launcher are tested in tests/launch
    "callbacks": Case("lab_callbacks.Recorder", creates("events.jsonl"), subkey=".recorder._target_"),
    **{
        f"help.{name}": Case("LAB", prints("LAB"), ("--help",)) for name in ("app_name", "header", "footer", "template")
    },
    "hydra_help.template": Case("LAB", prints("LAB"), ("--hydra-help",)),
    # Hydra itself uses this key only as a variable for the template.
    "hydra_help.hydra_help": Case(
        "LAB", prints("LAB"), ("--hydra-help", "hydra.hydra_help.template=${hydra.hydra_help.hydra_help}")
    ),
    "output_subdir": Case("lab", creates("outputs/*/lab/overrides.yaml")),
    "overrides.hydra": Case("[lab]"),
    "overrides.task": Case("[lab]"),
    "job.name": Case("lab", creates("outputs/*/lab.log"), ("hydra/job_logging=default",)),
    "job.chdir": job_sees("true", lambda job: job["cwd"] == job["output_dir"]),
    **{f"job.{name}": Case("7") for name in ("override_dirname", "id", "num", "config_name")},
    "job.env_set": job_sees("{LAB:x}", lambda job: job["variable"] == "x"),
    "job.env_copy": Case("[PATH]", creates("outputs/**/.env_copy.json"), ("-m", "hydra/launcher=debug")),
    "job.config.override_dirname.kv_sep": job_sees("@", lambda job: "model@tiny" in job["dirname"]),
    "job.config.override_dirname.item_sep": job_sees("@", lambda job: "@model=tiny@" in job["dirname"]),
    "job.config.override_dirname.exclude_keys": job_sees("[model]", lambda job: "model=" not in job["dirname"]),
    **{f"runtime.{name}": Case("lab") for name in ("version", "version_base", "cwd", "output_dir")},
    "runtime.config_sources": Case("[]"),
    "runtime.choices": Case("sgd", subkey=".optim"),
    "verbose": job_sees("[lab]", lambda job: job["level"] == logging.DEBUG),
}


def list_keys(schema):
    for name, annotation in typing.get_type_hints(schema).items():
        if dataclasses.is_dataclass(annotation):
            yield from (f"{name}.{key}" for key in list_keys(annotation))
        else:
            yield name


HELP_VARIANTS = ("help.header", "help.footer", "help.template", "hydra_help.hydra_help")


@pytest.mark.slow
@pytest.mark.parametrize("source", mark_release(["typed", "file"], "file"))
@pytest.mark.parametrize("name", mark_release(list_keys(HydraConf), *HELP_VARIANTS))
def test_a_changed_value_takes_effect_or_is_rejected_by_name(lab, name, source, capsys):
    assert name in CASES, f"hydra.{name} has no case: honour or reject the key, and add it to CASES"
    case = CASES[name]
    key = f"hydra.{name}{case.subkey}"
    Path("more/site").mkdir(parents=True)
    Path("more/site/a.yaml").write_text("# @package _global_\nrun: {name: found}")
    adds_key = name in ("callbacks", "job.env_set")
    setting = [f"{'+' if adds_key else ''}{key}={case.value}"]
    if source == "file":
        tree = {}
        set_dotted(tree, key, OverridesParser.create().parse_override(setting[0]).value())
        setting = write_experiment(yaml.safe_dump(tree))

    overrides = [text for text in lab if not text.startswith("run.")]
    code = train_main([*setting, *overrides, *MINIMAL_RUN, *case.arguments])

    output, errors = capsys.readouterr()
    if case.effect is None or (source == "file" and case.is_rejected_in_file):
        assert code == 2 and key in errors and not Path("outputs").exists()
    else:
        assert code == 0, errors
        assert case.effect(output)


@pytest.mark.slow
def test_a_null_output_subdir_writes_no_hydra_files(lab):
    assert train_main([*lab, "hydra.output_subdir=null"]) == 0
    assert not list(Path("runs").rglob("hydra.yaml"))
