"""Values that YAML or Hydra's override grammar would turn into other numbers reach sbatch as the user typed them."""

import random
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.launch.campaign.definition import load_definition
from llama_c4.launch.settings.resources import read_resources
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.sbatch import build_options
from llama_c4.launch.sweeps.sweep import read_sweep
from tests.launch.lab_files import lab, write_config
from tests.launch.settings.resources import build_array, read, read_lab

__all__ = ["lab"]  # a fixture
pytestmark = pytest.mark.usefixtures("lab")

SURPRISES = "12:00:00 22:00 1:30.5 0123 089 0x1F 0b11 1_000 1e3 1E3 1.10 1.0 1.5 +5 .5 .inf no on Yes OFF 2027-01-01 7"
OPTIONS = ", ".join(f"option-{index}: {text}" for index, text in enumerate(SURPRISES.split()))
SETTINGS = (
    "{account: 0123, qos: 1.10, comment: no, constraint: 1.0, timeout_min: 12:00:00, cpus_per_task: 010, mem_gb: 1.50, "
    f"use_srun: no, environment: {{any: {{UMASK: 0022, MODE: on}}}}, additional_parameters: {{{OPTIONS}, "
    "exclusive: yes, contiguous: off, partition: 1e3}}"
)
EXPECTED = {
    "requeue": "True",
    "account": "0123",
    "qos": "1.10",
    "comment": "no",
    "constraint": "1.0",
    "time": "12:00:00",
    "partition": "1e3",
    "cpus-per-task": "10",
    "mem": "1536M",
    "exclusive": "True",
    "nodes": "1",
    "ntasks-per-node": "1",
    **{f"option-{index}": text for index, text in enumerate(SURPRISES.split())},
}
SLURM = "hydra/launcher=submitit_slurm"


def read_launcher_file(settings):
    write_config("hydra/launcher/night", f"{{defaults: [submitit_slurm], {settings[1:]}")
    return read_lab("hydra/launcher=night")


def read_experiment(settings):
    write_config("experiment/night", f"hydra:\n  launcher: {settings}")
    return read_lab(SLURM, "experiment=night")


def read_campaign(settings):
    stage = f"{{axes: {{optim.lr: [1e-3]}}, resources: {settings}}}"
    Path("campaign.yaml").write_text(f"name: night\nseeds: [1]\nstages: {{first: {stage}}}")
    first = load_definition(Path("campaign.yaml")).stages["first"]
    assert list(first.axes["optim.lr"]) == [0.001]
    return read_resources("slurm", first.resources, key="resources")


def read_command_line(settings):
    scalars, _, dictionaries = settings[1:-1].partition(", environment: ")
    environment, _, options = dictionaries.partition(", additional_parameters: ")
    overrides = [setting.replace(": ", "=") for setting in scalars.split(", ")]
    return read(*overrides, f"environment={environment}", f"additional_parameters={options}")


@pytest.mark.slow
@pytest.mark.parametrize("source", [read_launcher_file, read_experiment, read_campaign, read_command_line])
def test_every_source_keeps_values_as_typed(source):
    resources = source(SETTINGS)
    assert {option: str(value) for option, value in build_options(resources).items()} == EXPECTED
    assert resources.use_srun is False and resources.environment == {"any": {"UMASK": "0022", "MODE": "on"}}


@pytest.mark.slow
def test_the_batch_script_has_the_typed_times_and_codes(fake):
    text = "{account: 0123, timeout_min: 12:00:00, additional_parameters: {begin: 22:00, time-min: 1:30:00}}"
    SlurmCluster().submit(Path("sweep"), [build_array(read_launcher_file(text))])
    expected = {"account": "0123", "time": "12:00:00", "begin": "22:00", "time-min": "1:30:00"}
    assert fake.scripts()[0].items() >= expected.items()


@pytest.mark.slow
def test_random_number_like_text_is_unchanged():
    rng = random.Random(0)
    parts = ["0", "1", "7", "9", "00", "59", ":", ".", "_", "e", "x", "-"]
    options = {f"option-{i}": f"{rng.choice('019')}{''.join(rng.choices(parts, k=3))}0" for i in range(100)}
    text = ", ".join(f"{option}: {value}" for option, value in options.items())
    for resources in (
        read_launcher_file(f"{{additional_parameters: {{{text}}}}}"),
        read(f"additional_parameters={{{text}}}"),
    ):
        assert {option: str(value) for option, value in resources.additional_parameters.items()} == options


@pytest.mark.slow
def test_variables_anchors_and_lists_keep_their_text_and_run_settings_their_numbers():
    launcher = "{<<: {qos: 1_0}, account: '${project}', srun_args: [--time, 1:30:00], comment: '${optim.lr}'}"
    write_config("experiment/night", f"project: 0123\noptim: {{lr: 1e-3}}\nhydra: {{launcher: {launcher}}}")
    sweep = read_sweep(["--config-dir=lab", SLURM, "experiment=night"])
    resources = sweep.launch
    assert (resources.qos, resources.account, resources.srun_args) == ("1_0", "0123", ("--time", "1:30:00"))
    assert (resources.comment, sweep.jobs[0].config.optim.lr) == ("0.001", 0.001)


@pytest.mark.slow
def test_an_overridden_value_stays_overridden_and_an_ambiguous_value_is_rejected():
    write_config("hydra/launcher/night", "defaults: [submitit_slurm]\ntimeout_min: 1:30")
    assert read_lab("hydra/launcher=night", "hydra.launcher.timeout_min=90").time == "90"
    write_config("experiment/long", "hydra: {launcher: {timeout_min: 600}}")
    assert read_lab("hydra/launcher=night", "experiment=long").time == "600"
    write_config("experiment/same", "hydra: {launcher: {timeout_min: 90}}")
    with pytest.raises(ConfigError, match=r"hydra\.launcher\.timeout_min.*Quote"):
        read_lab("hydra/launcher=night", "experiment=same")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("signal_delay_s: 2:00", "signal_delay_s=2:00"),
        ("nodes: 0x2", "nodes=0x2"),
        ("account: true", "account=true.*Quote"),
        ("additional_parameters: {requeue: no}", "requeue=no"),
        ("additional_parameters: {kill-on-invalid-dep: no}", "kill-on-invalid-dep=no"),
    ],
)
def test_text_that_does_not_fit_its_setting_is_rejected_by_key(setting, message):
    with pytest.raises(ConfigError, match=message):
        read_launcher_file(f"{{{setting}}}")
