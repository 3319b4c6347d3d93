"""No shipped config is refused for a setting that does not apply."""

from contextlib import suppress
from pathlib import Path

import pytest

from llama_c4.config.composition.sweep_axes import expand_sweep, prepend_sweep_axes
from llama_c4.config.conf_files import group_choices, sweeps_dir
from llama_c4.config.errors import ConfigError
from llama_c4.launch.campaign.definition import load_definition
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.checks.unsuited_defaults import check_default_warmups
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_jobs
from tests.checkout import ROOT

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


def list_choices():
    """List each file of each config group on its own, and where it matters with a recipe or a full batch."""
    choices = group_choices()
    commands = [[f"{group}={name}"] for group in choices.keys() - {"sweep"} for name in choices[group]]
    commands += [["recipe=modern", f"optim={name}"] for name in choices["optim"] if name != "schedule_free"]
    commands += [["trainer=full_batch", "data.fixed_tokens=131072"]]
    for experiment in ("full_batch", "speedrun_full_batch"):
        commands += [[f"experiment={experiment}", f"control={name}"] for name in choices["control"]]
    return commands


def list_examples():
    files = (EXAMPLES / "conf").glob("*/*.yaml")
    return [[f"--config-dir={EXAMPLES / 'conf'}", f"{file.parent.name}={file.stem}"] for file in files]


def list_distinct_jobs(name):
    """List the jobs of a built-in sweep that differ in more than the optimizer's numbers and the seed."""
    jobs = {}
    for job in expand_sweep(prepend_sweep_axes([f"+sweep={name}"])):
        jobs[tuple(text for text in job if not text.lstrip("+").startswith(("optim.", "runtime.seed")))] = job
    return list(jobs.values())


def list_sweep_jobs():
    return [job for name in group_choices()["sweep"] for job in list_distinct_jobs(name)]


def list_campaign_stages():
    commands = []
    for file in sweeps_dir().glob("campaign_*.yaml"):
        definition = load_definition(Path(file))
        commands += [[*definition.overrides, *stage.overrides] for stage in definition.stages.values()]
    return commands


@pytest.mark.parametrize("list_commands", [list_choices, list_examples, list_sweep_jobs, list_campaign_stages])
def test_shipped_config_is_accepted(list_commands, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    commands = list_commands()
    configs = []
    for overrides in commands:
        with suppress(ConfigError):  # some files, such as optim=custom, are incomplete without the user's settings
            configs.append(compose_config(overrides))
    assert len(configs) > 0.7 * len(commands)

    for config in configs:
        check_new_runs([config], [True])


def test_warmups_of_shipped_sweeps_are_accepted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    grids = [jobs for jobs in map(list_distinct_jobs, group_choices()["sweep"]) if len(jobs) > 1]
    assert grids
    for jobs in grids:
        check_default_warmups([job.config for job in plan_jobs(jobs)], [True] * len(jobs), jobs)
