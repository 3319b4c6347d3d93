"""What jobs are submitted with: words over YAML, all faults at once, and nothing of it in a run."""

from __future__ import annotations

import dataclasses
import json
from typing import Any, cast

import pytest

from llama_c4.commands.train import train_main
from llama_c4.config.compose import compose_config, to_yaml
from llama_c4.config.conf_files import LAUNCH, conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.launch.clusters import CLUSTERS
from llama_c4.launch.settings.launcher_config import select_launcher
from llama_c4.launch.settings.resources import read_defaults, read_resources
from llama_c4.launch.settings.schema import FIELDS, load_resources, split_launch


def read(launcher, overrides):
    return select_launcher([f"hydra/launcher={launcher}", *overrides]).resources


def test_every_cluster_has_its_yaml_and_every_setting_a_cluster_and_a_meaning() -> None:
    assert {path.stem for path in (conf_dir() / LAUNCH).glob("*.yaml")} == set(CLUSTERS)
    assert {path.stem for path in (conf_dir() / "hydra/launcher").glob("*.yaml")} == {"packed", *CLUSTERS}
    assert {field for cluster in CLUSTERS for field in read_defaults(cluster)} == set(FIELDS)


def _tree(launch: object) -> dict[str, Any]:
    return dataclasses.asdict(cast("Any", launch))


def test_words_are_values_of_their_types() -> None:
    words = ["launch.time=90", "launch.mem=16GB", "+launch.gpus=2", "launch.setup=[module load cuda,'echo a,b']"]
    launch = read("slurm", [*words, "launch.environment={aarch64:{A:1,B:x}}", "launch.account=1E234"])
    assert (launch.time, launch.mem, launch.gpus, launch.account) == ("90", "16G", 2, "1E234")
    assert launch.setup == ("module load cuda", "echo a,b") and launch.environment == {"aarch64": {"A": 1, "B": "x"}}
    assert load_resources(json.loads(json.dumps(_tree(launch)))) == launch


@pytest.mark.parametrize(
    ("cluster", "word", "told"),
    [
        ("slurm", "launch.gpu=1", "launch.gpus"),
        ("slurm", "launch.time=soon", "12:00:00"),
        ("slurm", "launch.mem=much", "16G"),
        ("slurm", "launch.cpus=0", "above 0"),
        ("slurm", "launch.setup=module load cuda", "brackets"),
        ("slurm", "launch.signal_seconds=null", "120"),
        ("slurm", "launch.environment=3", "NAME:VALUE"),
        ("slurm", "launch.slots=2", "slurm launcher"),
        ("local", "launch.partition=main", "local launcher"),
        ("debug", "launch.code_change=maybe", "tell, refuse"),
    ],
)
def test_a_faulty_word_is_refused_with_the_rule(cluster: str, word: str, told: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(cluster, [word, "launch.nothing=1"])
    assert word in str(caught.value) and told in str(caught.value) and len(caught.value.faults) == 2


def test_settings_of_a_file_are_named_as_there_and_may_mean_nothing_here() -> None:
    assert read_resources("local", {"partition": "main", "gpus": 1}, key="resources").gpus == 1
    with pytest.raises(ConfigError, match=r"resources.time=90: .* in quotes"):
        read_resources("slurm", {"time": 90}, key="resources")


@pytest.mark.parametrize("key", ["launcher", "hydra.launcher"])
def test_a_launcher_that_is_typed_as_a_key_is_told_how_to_be_typed(key: str) -> None:
    with pytest.raises(ConfigError, match=f"^{key}=slurm: .*hydra/launcher="):
        compose_config([f"{key}=slurm"])


def test_words_about_jobs_are_no_part_of_a_run() -> None:
    about, rest = split_launch(["model=20m", "launch.gpus=1", "++launch.cpus=2"])
    assert about == ["launch.gpus=1", "++launch.cpus=2"] and rest == ["model=20m"]
    assert "launch" not in to_yaml(compose_config(rest))
    for word in ("launch.gpus=1", "launch=slurm"):
        with pytest.raises(ConfigError, match=r"-m hydra/launcher="):
            compose_config([word])


def test_a_launcher_in_this_process_has_no_use_for_them(capsys: pytest.CaptureFixture[str]) -> None:
    assert train_main(["-m", "launch.gpus=1", "optim.lr=1e-3,2e-3"]) == 2
    assert "hydra/launcher=submitit_slurm" in capsys.readouterr().err
