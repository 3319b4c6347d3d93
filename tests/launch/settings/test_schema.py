"""Launcher settings: overrides on top of YAML defaults, all errors at once, and no effect on a run's config."""

import dataclasses
import json
from typing import Any, cast

import pytest

from llama_c4.commands.train import train_main
from llama_c4.config.conf_files import LAUNCH_KEY, conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.launch.job_arrays import CLUSTERS
from llama_c4.launch.settings.launcher_config import select_launcher
from llama_c4.launch.settings.resources import read_defaults, read_resources
from llama_c4.launch.settings.schema import LAUNCH_FIELDS, load_resources
from llama_c4.run.compose import compose_config


def read(launcher, overrides):
    return select_launcher([f"hydra/launcher={launcher}", *overrides]).resources


def test_every_launcher_has_a_yaml_file_and_every_setting_a_launcher() -> None:
    assert {path.stem for path in (conf_dir() / LAUNCH_KEY).glob("*.yaml")} == set(CLUSTERS)
    assert {path.stem for path in (conf_dir() / "hydra/launcher").glob("*.yaml")} == {"packed", *CLUSTERS}
    assert {field for cluster in CLUSTERS for field in read_defaults(cluster)} == set(LAUNCH_FIELDS)


def _to_dict(launch: object) -> dict[str, Any]:
    return dataclasses.asdict(cast("Any", launch))


def test_overrides_are_parsed_to_the_field_types() -> None:
    overrides = [
        "hydra.launcher.time=90",
        "hydra.launcher.mem=16GB",
        "+hydra.launcher.gpus=2",
        "hydra.launcher.setup=[module load cuda,'echo a,b']",
    ]
    launch = read(
        "slurm", [*overrides, "hydra.launcher.environment={aarch64:{A:1,B:x}}", "hydra.launcher.account=1E234"]
    )
    assert (launch.time, launch.mem, launch.gpus, launch.account) == ("90", "16G", 2, "1E234")
    assert launch.setup == ("module load cuda", "echo a,b") and launch.environment == {"aarch64": {"A": 1, "B": "x"}}
    assert load_resources(json.loads(json.dumps(_to_dict(launch)))) == launch


@pytest.mark.parametrize(
    ("cluster", "override", "expected"),
    [
        ("slurm", "hydra.launcher.gpu=1", "hydra.launcher.gpus"),
        ("slurm", "hydra.launcher.time=soon", "12:00:00"),
        ("slurm", "hydra.launcher.mem=much", "16G"),
        ("slurm", "hydra.launcher.cpus=0", "> 0"),
        ("slurm", "hydra.launcher.setup=module load cuda", "brackets"),
        ("slurm", "hydra.launcher.signal_seconds=null", "120"),
        ("slurm", "hydra.launcher.environment=3", "NAME:VALUE"),
        ("slurm", "hydra.launcher.slots=2", "slurm launcher"),
        ("local", "hydra.launcher.partition=main", "local launcher"),
        ("debug", "hydra.launcher.code_change=maybe", "tell, refuse"),
    ],
)
def test_an_invalid_override_is_rejected_with_the_expected_value(cluster: str, override: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(cluster, [override, "hydra.launcher.nothing=1"])
    assert override in str(caught.value) and expected in str(caught.value) and len(caught.value.messages) == 2


def test_campaign_resources_keep_their_key_and_may_belong_to_another_launcher() -> None:
    assert read_resources("local", {"partition": "main", "gpus": 1}, key="resources").gpus == 1
    with pytest.raises(ConfigError, match=r"resources.time=soon: expected a time"):
        read_resources("slurm", {"time": "soon"}, key="resources")


@pytest.mark.parametrize("key", ["launcher", "hydra.launcher"])
def test_a_launcher_given_as_a_key_suggests_the_group_override(key: str) -> None:
    with pytest.raises(ConfigError, match=f"^{key}=slurm: .*hydra/launcher="):
        compose_config([f"{key}=slurm"])


@pytest.mark.slow
def test_the_basic_launcher_rejects_launch_overrides(capsys: pytest.CaptureFixture[str]) -> None:
    assert train_main(["-m", "hydra.launcher.gpus=1", "optim.lr=1e-3,2e-3"]) == 2
    assert "hydra/launcher=submitit_slurm" in capsys.readouterr().err
