"""The sweeps in `sweeps/sweep/` are valid, and the archived ones have the published number of runs."""

import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from llama_c4.config.composition.sweep_axes import expand_sweep, prepend_sweep_axes
from llama_c4.config.conf_files import group_choices, sweeps_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.launch.sweeps.sweep import run_sweep
from llama_c4.model.accounting import num_parameters
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from llama_c4.training_plan import build_plan
from tests.run.fake_training import Recorder, with_tokens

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


@cache
def list_jobs(name: str) -> list[list[str]]:
    """List the overrides of each job of a sweep."""
    return expand_sweep(prepend_sweep_axes([f"+sweep={name}"]))


@cache
def compose_covering_jobs(name: str) -> list[RunConfig]:
    """Compose jobs that cover every value of every axis, without torch, as on a login node."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "torch", None)
        return [compose_config(job) for job in select_covering_jobs(list_jobs(name))]


def select_covering_jobs(jobs: list[list[str]]) -> list[list[str]]:
    """Select a few jobs that together contain every override."""
    seen: set[str] = set()
    chosen = []
    for job in jobs:
        if not seen.issuperset(job):
            chosen.append(job)
            seen.update(job)
    return chosen


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_sweep_has_the_expected_number_of_runs(name: str) -> None:
    assert len(list_jobs(name)) == RUNS[name]


@pytest.mark.slow
def test_sweep_files_add_up_to_the_published_run_counts() -> None:
    def total(*names: str) -> int:
        return sum(len(list_jobs(name)) for name in names)

    assert total("sync_20m_32k", "packed4_20m_32k", "packed8_20m_32k") == 324
    assert total(*(f"packed4_awc_20m_128k{part}" for part in ("", "_low", "_high", "_beta1"))) == 129
    assert total("cosine_zero_sync_20m", "cosine_zero_packed4_20m", "cosine_zero_packed8_20m") == 1188
    assert total(*(name for name in SWEEPS if name.startswith("small_batch_"))) == 1320


@pytest.mark.slow
def test_the_129_published_runs_are_distinct() -> None:
    names = [f"packed4_awc_20m_128k{part}" for part in ("", "_low", "_high", "_beta1")]
    assert len({recipe_identity(job.config) for name in names for job in plan_sweep([f"+sweep={name}"])}) == 129


@pytest.mark.slow
@pytest.mark.parametrize("name", SWEEPS)
def test_archived_sweep_uses_the_published_seeds(name: str) -> None:
    seeds = [arg.partition("runtime.seed=")[2] for job in list_jobs(name) for arg in job if "runtime.seed=" in arg]
    if name.startswith("small_batch_"):  # the study used only the default seed
        assert not seeds
    elif not name.startswith(("demo_", "architectures")):
        assert {seed: seeds.count(seed) for seed in seeds} == dict.fromkeys(("42", "43", "44"), len(seeds) // 3)


@pytest.mark.slow
@pytest.mark.parametrize("name", SWEEPS)
def test_sweep_budgets_give_valid_training_plans(name: str) -> None:
    for config in compose_covering_jobs(name):
        plan = build_plan(
            config.training,
            num_parameters=num_parameters(config.model),
            context_length=config.model.context_length,
            num_workers=num_workers(config.topology) or 1,
        )
        assert plan.num_updates > 1


@pytest.mark.slow
def test_whole_updates_give_the_published_budgets() -> None:
    published = {20: 408_027_136, 40: 816_185_344, 80: 1_632_239_616, 120: 2_448_424_960, 160: 3_264_610_304}
    for name in (f"wsd_{mode}_20m_h{ratio}" for mode in ("sync", "packed8") for ratio in published):
        config = compose_config(list_jobs(name)[0])
        plan = build_plan(
            config.training,
            num_parameters=num_parameters(config.model),
            context_length=1024,
            num_workers=num_workers(config.topology) or 1,
        )
        assert plan.total_targets == published[int(name.rsplit("h", 1)[1])], name


@pytest.mark.slow
def test_small_batches_have_the_published_updates_and_warm_up() -> None:
    published = {16: (49_816, 2_496), 32: (24_908, 1_248), 64: (12_454, 624), 128: (6_227, 312)}
    for sequences, (updates, warmup) in published.items():
        config = compose_config(list_jobs(f"small_batch_{sequences}_20m")[0])
        plan = build_plan(
            config.training, num_parameters=num_parameters(config.model), context_length=512, num_workers=4
        )
        assert 0 <= updates - plan.num_updates <= 3
        assert (plan.batch_sequences, config.lr_schedule.warmup_steps) == (sequences, warmup)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch", "lrs"),
    {16: (0.25, 0.5, 1, 2, 3), 32: (0.5, 1, 2, 3, 4), 64: (1, 2, 3, 4, 6), 128: (2, 3, 4, 6, 8)}.items(),
)
def test_small_batches_have_the_published_topology_and_unclipped_grid(batch, lrs) -> None:
    name = f"small_batch_{batch}_unclipped_20m"
    for config in (*compose_covering_jobs(name), *compose_covering_jobs(f"small_batch_{batch}_20m")):
        assert (config.topology.name, config.topology.num_workers) == ("reciprocal_exponential", 4)
    axes = {
        "optim.lr": [lr / 1000 for lr in lrs],
        "optim.beta1": [0.95, 0.98, 0.99, 0.995],
        "optim.beta2": [0.99, 0.999, 0.9999, 0.99999, 0.999999, 2 ** (-512 * batch / 1e7)],
    }
    jobs = [dict(override.lstrip("+").split("=") for override in job) for job in list_jobs(name)]
    for key, values in axes.items():
        assert sorted({float(job[key]) for job in jobs}) == pytest.approx(sorted(values), abs=1e-8)


@pytest.mark.slow
def test_adaptive_consensus_sweep_crosses_two_graphs_with_on_and_off() -> None:
    topologies = [job.config.topology for job in plan_sweep(["+sweep=adaptive_consensus_20m_32k"])[::3]]
    assert all(isinstance(t, PackedConfig) for t in topologies)
    actual = [
        (t.name, t.adaptive_consensus and (t.adaptive_consensus.start_frac, t.adaptive_consensus.p)) for t in topologies
    ]
    assert actual == [(name, ac) for name in ("one_peer_exponential", "complete") for ac in (None, (0.25, 2))]


@pytest.mark.slow
def test_overrides_replace_axes_and_values_of_the_file() -> None:
    jobs = plan_sweep(["sweep=sync_20m_128k", "optim.lr=0.001", "model=50m", "training.batch_tokens=65536"])
    assert len(jobs) == 9
    assert {(j.config.optim.lr, j.config.training.batch_tokens, j.config.model.num_layers) for j in jobs} == {
        (0.001, 65536, 10)
    }


@pytest.mark.slow
def test_sweep_file_needs_multirun() -> None:
    with pytest.raises(ConfigError, match=r"sweep=demo_lr.*optim.lr, runtime.seed.* -m"):
        compose_config(["+sweep=demo_lr"])


@pytest.mark.slow
def test_unknown_sweep_lists_the_choices() -> None:
    with pytest.raises(ConfigError, match=r"sweep=demo_lt: .*demo_packed.*did you mean sweep=demo_lr"):
        plan_sweep(["+sweep=demo_lt"])


@pytest.mark.parametrize("campaign", sorted(path.stem for path in sweeps_dir().glob("*.yaml")))
@pytest.mark.parametrize("group", ["sweep", "experiment"])
def test_campaign_as_a_choice_suggests_the_campaign_command(group: str, campaign: str) -> None:
    with pytest.raises(ConfigError, match=f"llama-c4 campaign {campaign} hydra/launcher="):
        plan_sweep([f"{group}={campaign}"])


@pytest.mark.slow
def test_hydras_own_sweeper_runs_the_jobs_that_were_planned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", with_tokens)
    train = Recorder()
    assert run_sweep(["+sweep=demo_lr"], train=train) == 0
    assert train.seen == [job.config for job in plan_sweep(["sweep=demo_lr"])]
    assert [(c.optim.lr, c.runtime.seed) for c in train.seen[:3]] == [(0.002, 42), (0.002, 43), (0.004, 42)]


@pytest.mark.slow
def test_cfg_flag_shows_a_sweep() -> None:
    root = Path(__file__).resolve().parents[2]
    command = [sys.executable, str(root / "train.py"), "sweep=demo_lr", "--cfg", "job", "--package", "training"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert "total_tokens: 131072" in done.stdout, done.stderr


def test_every_sweep_file_has_a_header_and_is_a_choice_or_an_include() -> None:
    files = sorted((sweeps_dir() / "sweep").glob("*.yaml"))
    assert {f.stem for f in files if not f.name.startswith("_")} == set(SWEEPS)
    for file in files:
        package, question = file.read_text().splitlines()[:2]
        assert package == "# @package _global_" and question.startswith("# "), file
