"""Each kind of file in which an earlier version has stored `runtime.mkl` is read as if it lacked that setting."""

import json
from dataclasses import fields
from pathlib import Path

import pytest
import yaml
from omegaconf import open_dict

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.sweeps import sweep_record
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run import checkpointing
from llama_c4.run.compose import compose_config
from llama_c4.storage.checkpoint.header import CheckpointHeader
from llama_c4.tools.profiling.records import add_record, find_recorded_rate, get_machine_settings
from tests.config.composition.plain_hydra import compose_plain
from tests.micro_run import micro_overrides

OVERRIDE = "runtime.mkl=avx512"


@pytest.fixture
def micro(micro_cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return [*micro_overrides(micro_cache, tmp_path / "outputs"), "logging.progress=off"]


def add_setting(config_text):
    tree = yaml.safe_load(config_text)
    tree["runtime"]["mkl"] = "avx512"
    return yaml.safe_dump(tree, sort_keys=False)


def test_a_command_rejects_the_setting():
    with pytest.raises(ConfigError, match=r"runtime\.mkl"):
        compose_config([OVERRIDE])


def test_a_stored_config_loads_and_is_summarized_without_the_setting(tmp_path):
    config = compose_config(["model=tiny"])
    (tmp_path / "config.yaml").write_text(to_yaml(config))
    expected = read_run(tmp_path)
    (tmp_path / "config.yaml").write_text(add_setting(to_yaml(config)))
    assert load_config(tmp_path) == config
    summary = read_run(tmp_path)
    assert (summary.settings, summary.other_settings) == (expected.settings, expected.other_settings)


@pytest.mark.parametrize(
    ("group", "text"),
    [
        ("runtime", "# @package _global_\ndefaults: [/runtime/auto@runtime, _self_]\nruntime: {mkl: auto, threads: 3}"),
        ("runtime", "defaults: [auto, _self_]\nmkl: avx512\nthreads: 3"),
        ("experiment", "runtime.mkl: default\nruntime.threads: 3"),
    ],
    ids=["tuned", "group", "preset"],
)
def test_a_config_file_keeps_its_other_settings(group, text, tmp_path):
    (tmp_path / group).mkdir()
    (tmp_path / group / "stored.yaml").write_text(text)
    config = compose_config([f"--config-dir={tmp_path}", f"{group}=stored"])
    assert config.runtime == compose_config(["runtime.threads=3"]).runtime


def test_a_preset_may_have_no_other_runtime_setting(tmp_path):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/stored.yaml").write_text("runtime: {mkl: default}")
    config = compose_config([f"--config-dir={tmp_path}", "experiment=stored"])
    assert config.runtime == compose_config([]).runtime


def test_an_applications_config_may_have_the_setting():
    config = compose_plain("model=tiny")
    expected = to_run_config("train", config)
    with open_dict(config):
        config.runtime.mkl = "auto"
    assert to_run_config("train", config) == expected


def test_a_benchmark_record_still_gives_its_rate(tmp_path):
    config = compose_config(["runtime.compile=false"])
    settings = get_machine_settings(config) | {"runtime.mkl": "auto"}
    result = {"status": "measured", "tuned_for": "CPU", "targets_per_second": 7.0, "machine_settings": settings}
    add_record(tmp_path / "records.jsonl", [], {}, result)
    assert find_recorded_rate(tmp_path / "records.jsonl", config, tuned_for="CPU", is_compiled=False) == 7.0


def test_a_definition_keeps_its_other_overrides():
    def parse(*added):
        tree = {
            "name": "stored",
            "overrides": ["model=tiny", *added],
            "arms": {"adamw": [*added], "muon": [*added, "optim=muon"]},
            "seeds": [42],
            "search": {},
            "stages": {"small": {"overrides": [*added]}},
        }
        return parse_definition(tree, source="campaign.yaml")

    assert parse(f"++{OVERRIDE}") == parse()


@pytest.mark.slow
def test_a_stopped_run_resumes_without_a_change_of_machine(micro):
    select_settings = checkpointing.select_settings

    def select_with_setting(config, kind, **options):
        settings = select_settings(config, kind, **options)
        return settings | {"runtime.mkl": "avx512"} if kind == "machine" else settings

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpointing, "select_settings", select_with_setting)
        patch.setattr(checkpointing, "to_yaml", lambda config: add_setting(to_yaml(config)))
        assert main(["train", *micro, "training.stop_after_minutes=1e-9"]) == 75
    config_file = Path("outputs/micro/config.yaml")
    config_file.write_text(add_setting(config_file.read_text()))

    assert main(["train", "--resume", "outputs/micro", "training.stop_after_minutes=null"]) == 0
    attempts = [json.loads(line) for line in Path("outputs/micro/lineage.jsonl").read_text().splitlines()]
    assert [attempt["machine_changes"] for attempt in attempts if "machine_changes" in attempt] == [[], []]


@pytest.mark.slow
def test_a_stopped_sweep_resumes(micro):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.launch.sweeps.sweep.run_cluster_sweep", interrupt)
        assert main(["train", "-m", *micro, "run.name=null", "runtime.seed=1,2", "hydra/launcher=debug"]) != 0
    (path,) = Path("outputs").glob(".sweep-*.json")
    record = json.loads(path.read_text())
    record["overrides"].append(OVERRIDE)
    path.write_text(json.dumps(record))

    assert main(["resume", "outputs"]) == 0
    assert len(list(Path("outputs").glob("*/result.json"))) == 2


def test_a_checkpoints_header_loses_only_the_setting():
    stored = dict.fromkeys((field.name for field in fields(CheckpointHeader)), "")
    stored["machine"] = {"runtime.mkl": "auto", "runtime.threads": 3}
    assert CheckpointHeader.from_json(stored, file="final.pt").machine == {"runtime.threads": 3}


def test_a_sweeps_record_loses_only_the_override(tmp_path):
    overrides = [OVERRIDE, "~runtime.mkl", f"run.name={OVERRIDE}"]
    record = {"path": "outputs", "cwd": ".", "overrides": overrides, "num_runs": 1}
    (tmp_path / "record.json").write_text(json.dumps(record))
    assert sweep_record._read_record(tmp_path / "record.json").overrides == [f"run.name={OVERRIDE}"]
