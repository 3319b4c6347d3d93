"""The sweeps of `sweeps/sweep/`: valid runs all of them, and in the archived ones as many as were published."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.config.compose import compose_config, with_sweep_axes
from llama_c4.config.conf_files import group_choices, sweeps_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.sweep import expand_sweep, plan_sweep
from llama_c4.config.workers import num_workers
from llama_c4.launch.sweeps.sweep import run_sweep
from llama_c4.model.accounting import num_parameters
from llama_c4.training_plan import build_plan
from tests.config.test_sweep import Recorder, with_tokens

SWEEPS = group_choices()["sweep"]
RUNS = {
    "sync_20m_128k": 72,
    "sync_20m_32k": 108,
    "packed4_20m_32k": 108,
    "packed8_20m_32k": 108,
    "packed4_atc_20m_128k": 72,
    "packed8_awc_20m_128k": 240,
    "packed4_awc_20m_128k_unclipped": 240,
    "adaptive_consensus_20m_32k": 12,
    "wsd_sync_20m_h20": 90,
    "wsd_packed8_20m_h20": 108,
    "demo_lr": 6,
    "demo_packed": 3,
    "full_batch": 12,
    "full_batch_budget": 72,
}


@pytest.fixture(scope="module")
def words_of() -> dict[str, list[list[str]]]:
    """Sweep → the overrides of each of its jobs."""
    return {name: expand_sweep(with_sweep_axes([f"+sweep={name}"])) for name in SWEEPS}


@pytest.fixture(scope="module")
def configs_of(words_of: dict[str, list[list[str]]]) -> dict[str, list[RunConfig]]:
    """Sweep → configurations that hold every value of every axis, composed and checked as on a login node: without
    torch."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "torch", None)
        return {name: [compose_config(job) for job in covering(jobs)] for name, jobs in words_of.items()}


def covering(jobs: list[list[str]]) -> list[list[str]]:
    """Few jobs that have every override of all of them."""
    seen: set[str] = set()
    chosen = []
    for job in jobs:
        if not seen.issuperset(job):
            chosen.append(job)
            seen.update(job)
    return chosen


@pytest.mark.parametrize("name", RUNS)
def test_a_sweep_has_the_runs_that_its_grid_says(name: str, words_of: dict[str, list[list[str]]]) -> None:
    assert len(words_of[name]) == RUNS[name]


def test_the_published_numbers_of_runs_are_those_of_the_files(words_of: dict[str, list[list[str]]]) -> None:
    def total(*names: str) -> int:
        return sum(len(words_of[name]) for name in names)

    assert total("sync_20m_32k", "packed4_20m_32k", "packed8_20m_32k") == 324
    assert total(*(f"packed4_awc_20m_128k{part}" for part in ("", "_low", "_high", "_beta1"))) == 129
    assert total("cosine_zero_sync_20m", "cosine_zero_packed4_20m", "cosine_zero_packed8_20m") == 1188
    assert total(*(name for name in SWEEPS if name.startswith("small_batch_"))) == 1320


def test_no_run_is_in_the_files_of_the_published_129_twice() -> None:
    names = [f"packed4_awc_20m_128k{part}" for part in ("", "_low", "_high", "_beta1")]
    assert len({recipe_identity(job.config) for name in names for job in plan_sweep([f"+sweep={name}"])}) == 129


@pytest.mark.parametrize("name", SWEEPS)
def test_an_archived_sweep_runs_the_seeds_of_its_study(name: str, words_of: dict[str, list[list[str]]]) -> None:
    seeds = [word.partition("runtime.seed=")[2] for job in words_of[name] for word in job if "runtime.seed=" in word]
    if name.startswith("small_batch_"):  # the study compared its recipes with the usual seed
        assert not seeds
    elif not name.startswith(("demo_", "architectures")):
        assert {seed: seeds.count(seed) for seed in seeds} == dict.fromkeys(("42", "43", "44"), len(seeds) // 3)


@pytest.mark.parametrize("name", SWEEPS)
def test_the_budgets_of_a_sweep_can_be_laid_out(name: str, configs_of: dict[str, list[RunConfig]]) -> None:
    for config in configs_of[name]:
        plan = build_plan(
            config.training,
            num_parameters=num_parameters(config.model),
            context_length=config.model.context_length,
            num_workers=num_workers(config.topology) or 1,
        )
        assert plan.num_updates > 1


def test_whole_updates_give_the_published_budgets(configs_of: dict[str, list[RunConfig]]) -> None:
    published = {20: 408_027_136, 40: 816_185_344, 80: 1_632_239_616, 120: 2_448_424_960, 160: 3_264_610_304}
    for name in (f"wsd_{mode}_20m_h{ratio}" for mode in ("sync", "packed8") for ratio in published):
        config = configs_of[name][0]
        plan = build_plan(
            config.training,
            num_parameters=num_parameters(config.model),
            context_length=1024,
            num_workers=num_workers(config.topology) or 1,
        )
        assert plan.total_targets == published[int(name.rsplit("h", 1)[1])], name


def test_small_batches_have_the_published_updates_and_warm_up(configs_of: dict[str, list[RunConfig]]) -> None:
    published = {16: (49_816, 2_496), 32: (24_908, 1_248), 64: (12_454, 624), 128: (6_227, 312)}
    for sequences, (updates, warmup) in published.items():
        config = configs_of[f"small_batch_{sequences}_20m"][0]
        plan = build_plan(
            config.training, num_parameters=num_parameters(config.model), context_length=512, num_workers=4
        )
        assert 0 <= updates - plan.num_updates <= 3
        assert (plan.batch_blocks, config.lr_schedule.warmup_steps) == (sequences, warmup)


@pytest.mark.parametrize(
    ("batch", "lrs"),
    {16: (0.25, 0.5, 1, 2, 3), 32: (0.5, 1, 2, 3, 4), 64: (1, 2, 3, 4, 6), 128: (2, 3, 4, 6, 8)}.items(),
)
def test_small_batches_have_the_published_topology_and_unclipped_grid(batch, lrs, words_of, configs_of) -> None:
    name = f"small_batch_{batch}_unclipped_20m"
    for config in (*configs_of[name], *configs_of[f"small_batch_{batch}_20m"]):
        assert (config.topology.name, config.topology.num_workers) == ("reciprocal_exponential", 4)
    axes = {
        "optim.lr": [lr / 1000 for lr in lrs],
        "optim.beta1": [0.95, 0.98, 0.99, 0.995],
        "optim.beta2": [0.99, 0.999, 0.9999, 0.99999, 0.999999, 2 ** (-512 * batch / 1e7)],
    }
    jobs = [dict(override.lstrip("+").split("=") for override in job) for job in words_of[name]]
    for key, values in axes.items():
        assert sorted({float(job[key]) for job in jobs}) == pytest.approx(sorted(values), abs=1e-8)


def test_the_adaptive_runs_are_two_graphs_with_and_without() -> None:
    found = [job.config.topology for job in plan_sweep(["+sweep=adaptive_consensus_20m_32k"])[::3]]
    assert all(isinstance(t, PackedConfig) for t in found)
    shown = [
        (t.name, t.adaptive_consensus and (t.adaptive_consensus.start_frac, t.adaptive_consensus.p)) for t in found
    ]
    assert shown == [(name, ac) for name in ("one_peer_exponential", "complete") for ac in (None, (0.25, 2))]


def test_what_is_typed_replaces_an_axis_and_wins_over_the_file() -> None:
    jobs = plan_sweep(["sweep=sync_20m_128k", "optim.lr=0.001", "model=50m", "training.batch_tokens=65536"])
    assert len(jobs) == 9
    assert {(j.config.optim.lr, j.config.training.batch_tokens, j.config.model.num_layers) for j in jobs} == {
        (0.001, 65536, 10)
    }


def test_a_sweep_is_no_single_run() -> None:
    with pytest.raises(ConfigError, match=r"sweep=demo_lr varies optim.lr, runtime.seed, and this is one run; add -m"):
        compose_config(["+sweep=demo_lr"])


def test_a_sweep_that_does_not_exist_is_refused_with_the_ones_that_do() -> None:
    with pytest.raises(
        ConfigError, match=r"sweep=demo_lt is not a choice of sweep; it has .*did you mean sweep=demo_lr"
    ):
        plan_sweep(["+sweep=demo_lt"])


@pytest.mark.parametrize("campaign", sorted(path.stem for path in sweeps_dir().glob("*.yaml")))
@pytest.mark.parametrize("group", ["sweep", "experiment"])
def test_a_campaign_is_told_with_its_own_command(group: str, campaign: str) -> None:
    with pytest.raises(ConfigError, match=f"is a campaign.*; type llama-c4 campaign {campaign} hydra/launcher="):
        plan_sweep([f"{group}={campaign}"])


def test_hydras_own_sweeper_runs_the_jobs_that_were_planned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.launch.sweeps.sweep.open_data", with_tokens)
    train = Recorder()
    assert run_sweep(["+sweep=demo_lr"], train=train) == 0
    assert train.seen == [job.config for job in plan_sweep(["sweep=demo_lr"])]
    assert [(c.optim.lr, c.runtime.seed) for c in train.seen[:3]] == [(0.002, 42), (0.002, 43), (0.004, 42)]


def test_hydras_commands_show_a_sweep() -> None:
    root = Path(__file__).resolve().parents[2]
    command = [sys.executable, str(root / "train.py"), "sweep=demo_lr", "--cfg", "job", "--package", "training"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert "total_tokens: 131072" in done.stdout, done.stderr


def test_files_say_what_they_ask_and_every_one_is_a_choice_or_a_part() -> None:
    files = sorted((sweeps_dir() / "sweep").glob("*.yaml"))
    assert {f.stem for f in files if not f.name.startswith("_")} == set(SWEEPS)
    for file in files:
        package, question = file.read_text().splitlines()[:2]
        assert package == "# @package _global_" and question.startswith("# "), file
