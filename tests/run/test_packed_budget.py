"""Workers get the token budget of one model, and stored work keeps the budget with which it started."""

import json
import math
import re
import shlex
from fractions import Fraction
from pathlib import Path
from unittest import mock

import pytest

from llama_c4 import compose
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import to_yaml
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.launch.campaign.candidates import compose_candidates
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.campaign.driver import set_up_campaign
from llama_c4.launch.campaign.presets import format_preset
from llama_c4.launch.sweeps.cluster_sweep import locate_sweep_folder, write_plan
from llama_c4.launch.sweeps.sweep_record import SweepRecorder
from llama_c4.log import log_once
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from llama_c4.tuning.configure import configure_study
from llama_c4.tuning.request import parse_request
from llama_c4.tuning.rounds import Queue, write_queue
from llama_c4.tuning.storage import write_study
from tests.config.composition.plain_hydra import compose_plain
from tests.preset_budget import as_version_0_16
from tests.tiers import release_after_first_case

PACKED = "topology=packed4_awc"
DEEP = [PACKED, "model.num_layers=16"]
PRESET_TOKENS = 408_068_096
DEEP_TOKENS = 611_332_096  # 20 × 30,566,720 parameters, in whole sequences for four workers
WARNING = "budget of another model size"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    log_once.cache_clear()


def count_parameters(layers=8, width=320, vocabulary=32000):
    per_layer = 4 * width**2 + 3 * width * 896 + 2 * width
    return vocabulary * width + layers * per_layer + width


def count_tokens(config):
    return build_run_plan(config).total_targets


def write_config(name, text):
    path = Path("conf", f"{name}.yaml").absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return f"--config-dir={Path('conf').absolute()}"


def store(config):
    folder = run_folder(config)
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(to_yaml(config))
    (folder / "status.json").write_text(json.dumps({"state": "interrupted", "run_id": "0"}))


BUDGETS = {
    "": 20 * count_parameters(),
    "model.num_layers=16": 20 * count_parameters(layers=16),
    "model.hidden_size=160": 20 * count_parameters(width=160),
    "model.vocab_size=50304": 20 * count_parameters(vocabulary=50304),
    "model.context_length=768 training.batch_tokens=98304": 20 * count_parameters(),
    "model.context_length=4096 model.num_layers=2": 20 * count_parameters(layers=2),
    "training.tokens_per_parameter=40": 40 * count_parameters(),
    "training.tokens_per_parameter=5 model.num_layers=16": 5 * count_parameters(layers=16),
    "training.total_tokens=1e9": 10**9,
    "training.total_updates=1001 training.batch_tokens=65536": 1001 * 65536,
    "topology.num_workers=16 model.num_layers=4": 20 * count_parameters(layers=4),
    "topology.num_workers=32 training.total_tokens=1e8": 10**8,
    "topology.num_workers=3 training.batch_tokens=98304": 20 * count_parameters(),
}


@pytest.mark.slow
@pytest.mark.parametrize("topology", group_choices()["topology"])
def test_every_topology_has_the_budget_of_one_model(topology):
    for text, budget in BUDGETS.items():
        overrides = [f"topology={topology}", *text.split()]
        if topology == "sync":
            overrides = [override for override in overrides if not override.startswith("topology.")]
        if topology == "custom":
            overrides.append("topology.rule._target_=examples.rules.sparse_average")
        if topology == "packed4_awc_reciprocal" and "topology.num_workers=3" in overrides:  # pairs need 2^k workers
            continue
        config = compose_config(overrides)
        workers = 1 if topology in ("sync", "identity") else config.topology.num_workers
        length = config.model.context_length
        sequences_per_worker = math.ceil(Fraction(budget, length)) // workers
        plan = build_run_plan(config)
        assert plan.total_targets == sequences_per_worker * workers * length, overrides
        assert all(boundary % workers == 0 for boundary in plan.boundaries), overrides


def test_the_preset_stays_within_two_percent():
    assert compose(PACKED, "model.vocab_size=33000").training.total_tokens == PRESET_TOKENS  # 1.5% too few
    assert compose(PACKED, "model.vocab_size=33500").training.total_tokens is None  # 2.3% too few


def test_the_default_is_the_run_of_twenty_tokens_per_parameter_and_a_prefix_of_a_longer_run():
    default = compose(*DEEP)
    assert recipe_identity(default) == recipe_identity(compose(*DEEP, "training.tokens_per_parameter=20"))
    boundaries = build_run_plan(default).boundaries[:-1]
    longer = build_run_plan(compose(*DEEP, "training.tokens_per_parameter=40"))
    assert longer.boundaries[: len(boundaries)] == boundaries


def test_whole_updates_give_the_plan_of_one_model():
    whole = "training.epoch_boundary=whole_updates"
    assert build_run_plan(compose(PACKED, whole)) == build_run_plan(compose(whole))


def test_a_setting_interpolates_the_corrected_budget():
    config = compose(*DEEP, "lr_schedule.warmup_steps='${calc:${training.total_tokens}//1000000}'")
    assert (config.lr_schedule.warmup_steps, count_tokens(config)) == (611, DEEP_TOKENS)


@pytest.mark.parametrize("total", [10**6, 10**8])
def test_a_given_interval_that_does_not_divide_is_rejected_with_a_valid_one(total):
    overrides = [*DEEP, f"training.total_tokens={total}"]
    with pytest.raises(ConfigError, match="epoch_tokens=1000000") as error:
        count_tokens(compose(*overrides, "training.epoch_tokens=1000000"))
    hint = re.search(r"Set (training.epoch_tokens=\d+)", str(error.value))[1]
    assert count_tokens(compose(*overrides, hint)) == pytest.approx(total, abs=4096)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parent", "preset", "tokens"),
    [
        ("20m", "lr: 0.001", DEEP_TOKENS),
        ("/model/llama@model", "lr: 0.001", DEEP_TOKENS),
        ("/model/llama@model", "packed_total_tokens: 4096000", 4_096_000),
        ("20m", f"packed_total_tokens: {PRESET_TOKENS}", PRESET_TOKENS),
    ],
)
def test_a_model_file_needs_no_budget_but_keeps_its_own(parent, preset, tokens, capsys):
    shape = "num_layers: 16, hidden_size: 320, num_heads: 5, intermediate_size: 896"
    text = f"# @package _global_\ndefaults: [{parent}, _self_]\nmodel: {{{shape}}}\npreset: {{{preset}}}\n"
    assert count_tokens(compose(write_config("model/mine", text), "model=mine", PACKED)) == tokens
    assert ("budget of a built-in model" in capsys.readouterr().err) == (tokens == PRESET_TOKENS)


@pytest.mark.slow
def test_a_dict_config_gets_and_keeps_the_budget_of_its_command(capsys):
    overrides = ["model=50m", *DEEP]
    config = compose_plain(" ".join(overrides))
    assert to_run_config("train", config).training == compose(*overrides).training
    with as_version_0_16():
        old = to_run_config("train", config)
    store(old)
    assert to_run_config("prepare", config) == to_run_config("train", config) == old
    assert capsys.readouterr().err.count(WARNING) == 1
    config.preset.packed_total_tokens = 4_096_000
    assert count_tokens(to_run_config("train", config)) == 4_096_000


@pytest.mark.slow
@pytest.mark.parametrize("extra", ["run.name=null", "run.name=mine", "optim=normuon"])
def test_a_started_run_keeps_its_budget(extra, capsys):
    assert count_tokens(compose(*DEEP, extra)) == DEEP_TOKENS
    with as_version_0_16():
        old = compose(*DEEP, extra)
    store(old)
    assert count_tokens(compose(*DEEP, extra, "training.tokens_per_parameter=20")) == DEEP_TOKENS
    assert not capsys.readouterr().err
    assert compose(*DEEP, extra) == old
    assert count_tokens(compose(*DEEP, extra, "run.name=other", "runtime.seed=1")) == PRESET_TOKENS
    assert capsys.readouterr().err.count(WARNING) == 1


@pytest.mark.slow
def test_printed_commands_and_presets_reproduce_both_budgets():
    with as_version_0_16():
        old = compose(*DEEP)
    for name, config in {"old": old, "new": compose(*DEEP)}.items():
        assert compose(*to_overrides(config)).training == config.training
        config_dir = write_config(f"experiment/{name}", format_preset(config, DEEP, comment=name))
        assert compose(config_dir, f"experiment={name}").training == config.training


@pytest.mark.slow
def test_the_suggested_prepare_command_has_the_budget_of_its_run():
    overrides = [PACKED, "model.num_layers=4", "optim.lr=0.003"]
    with as_version_0_16():
        old = compose(*overrides)
    for config in (old, compose(*overrides)):
        with pytest.raises(DataError) as error:
            open_run_inputs(config, overrides)
        arguments = re.search(r"llama-c4 prepare ([^`\n]+)", str(error.value))[1]
        suggested = compose_config(shlex.split(arguments))
        assert count_tokens(suggested) == count_tokens(config)


def queue_on_slurm(jobs):
    write_plan(locate_sweep_folder(jobs, launcher="slurm"), jobs)


def stop_before_the_first_run(jobs):
    Path("outputs").mkdir()
    recorder = SweepRecorder(jobs, jobs[0].overrides, None)
    recorder.add(jobs)
    recorder.close(has_ended=False)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("name", ["null", "lr${optim.lr}-${topology.name}"])
@pytest.mark.parametrize("start", [queue_on_slurm, stop_before_the_first_run, lambda jobs: store(jobs[-1].config)])
def test_a_sweep_keeps_its_budget_in_jobs_that_have_not_started(start, name, capsys, tmp_path, monkeypatch):
    overrides = ["topology=sync,packed4_awc", "model.num_layers=16", "optim.lr=0.001,0.002", f"run.name={name}"]
    new_jobs = plan_sweep(overrides)
    with as_version_0_16():
        old_jobs = plan_sweep(overrides)
    for jobs, tokens, num_warnings in ((new_jobs, DEEP_TOKENS, 0), (old_jobs, PRESET_TOKENS, 1)):
        (tmp_path / str(tokens)).mkdir()
        monkeypatch.chdir(tmp_path / str(tokens))
        start(jobs)
        repeated = plan_sweep(overrides)
        assert [recipe_identity(job.config) for job in repeated] == [recipe_identity(job.config) for job in jobs]
        assert count_tokens(repeated[-1].config) == tokens
        assert capsys.readouterr().err.count(WARNING) == num_warnings


@pytest.mark.slow
@pytest.mark.parametrize("start", [queue_on_slurm, stop_before_the_first_run, lambda jobs: store(jobs[0].config)])
def test_a_given_budget_is_not_taken_for_the_old_default(start):
    start(plan_sweep([*DEEP, f"training.total_tokens={PRESET_TOKENS}"]))
    jobs = plan_sweep([*DEEP, "runtime.seed=42,43"])
    assert [count_tokens(job.config) for job in jobs] == [DEEP_TOKENS] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "axes", ["data.cache_dir={long}", "data.cache_dir=a/{long},b/{long}", "data.cache_dir={long}/a,{long}/b"]
)
def test_jobs_with_long_labels_get_their_own_folders_and_find_them(axes):
    overrides = [*DEEP, axes.format(long="/".join(["folder"] * 60))]
    with as_version_0_16():
        old_configs = [job.config for job in plan_sweep(overrides)]
    for config in old_configs:
        store(config)
    assert [job.config for job in plan_sweep(overrides)] == old_configs


@pytest.mark.slow
def test_a_sweep_resumes_with_a_setting_that_fits_only_its_old_budget():
    overrides = [
        PACKED,
        "model.num_layers=2,3",
        "training.checkpoint_policy=explicit",
        "training.checkpoint_epochs=[40]",
    ]
    with as_version_0_16():
        old_jobs = plan_sweep(overrides)
    store(old_jobs[-1].config)
    assert plan_sweep(overrides, check=build_run_plan) == old_jobs


@pytest.mark.slow
def test_planning_scans_the_earlier_runs_once():
    with mock.patch.object(Path, "glob", autospec=True, side_effect=Path.glob) as glob:
        plan_sweep([*DEEP, "optim.lr=0.001,0.002"])
    patterns = [call.args[1] for call in glob.call_args_list if call.args[0] == Path("outputs")]
    assert "*/config.yaml" in patterns
    assert len(patterns) == len(set(patterns))


@pytest.mark.slow
def test_a_campaign_keeps_its_budget(tmp_path, capsys):
    stages = {"only": {"axes": {"model.num_layers": [8, 16, 4]}}}
    definition = parse_definition({"name": "c", "overrides": [PACKED], "seeds": [1], "stages": stages}, source=tmp_path)

    def set_up(name):
        candidates = compose_candidates(definition, tmp_path / name)
        set_up_campaign(definition, candidates, tmp_path / name, launcher="debug")
        return [count_tokens(run.config) for run in candidates["only"]]

    assert set_up("new")[:2] == set_up("new")[:2] == [PRESET_TOKENS, DEEP_TOKENS]
    with as_version_0_16():
        set_up("old")
    assert WARNING not in capsys.readouterr().err
    assert set_up("old") == [PRESET_TOKENS] * 3
    assert capsys.readouterr().err.count(WARNING) == 1


def configure(*overrides, arms=()):
    request = parse_request(overrides, keys=["optim.lr=0.005:0.008"], named_arms=arms, options={"seeds": [1, 2]})
    return configure_study(request, Path("study")).study


def list_starts(study):
    return [template.start for template in study.templates.values()]


@pytest.mark.release
def test_a_study_keeps_its_budget(capsys):
    overrides = ["model.num_layers=16", "topology=packed4_awc,packed4_atc,sync"]
    assert list(map(count_tokens, list_starts(configure(*overrides)))) == [DEEP_TOKENS] * 3
    with as_version_0_16():
        old = configure(*overrides)
    Path("study").mkdir()
    write_study(old)
    write_queue(old.folder, Queue(launcher="debug", folder=old.folder))
    assert WARNING not in capsys.readouterr().err
    starts = list_starts(configure(*overrides))
    assert list(map(recipe_identity, starts)) == list(map(recipe_identity, list_starts(old)))
    assert list(map(count_tokens, starts)) == [PRESET_TOKENS] * 3
    assert capsys.readouterr().err.count(WARNING) == 1
