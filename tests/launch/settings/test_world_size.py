"""The allocation determines the ranks of a job, and contradictions are rejected before submission."""

import json
import sys
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.launch.settings.resources import build_resources, read_layer
from llama_c4.launch.settings.world_size import assign_ranks
from llama_c4.launch.slurm.sbatch import build_options
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.launch.work import WorkUnit, run_work
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import Job
from tests.micro_run import micro_overrides

OPTIONS = "additional_parameters"


@cache
def plan_job(*overrides):
    return Job(0, overrides, "job", compose_config(overrides))


def assign(settings, *overrides, backend="slurm"):
    resources = build_resources(backend, read_layer(backend, settings, "hydra.launcher."))
    return assign_ranks(backend, resources, [plan_job(*overrides)])


@pytest.mark.parametrize(
    ("settings", "tasks", "options"),
    [
        ({}, 1, {}),
        ({"gpus_per_task": 1}, 1, {"gpus-per-task": 1}),
        ({"gpus": 4, "cpus_per_task": 3, "mem_gb": 8}, 4, {"gpus-per-node": 4, "cpus-per-task": 3, "mem": "8G"}),
        ({"nodes": 2, "gpus_per_node": 4}, 4, {"gpus-per-node": 4}),
        ({"nodes": 2, "gpus_per_node": 4, "tasks_per_node": 4}, 4, {"gpus-per-node": 4}),
        ({"nodes": 2, "gres": "gpu:a100:2,nvme:1"}, 2, {"gres": "gpu:a100:2,nvme:1"}),
        ({"nodes": 2, "gpus_per_task": "a100:1", "tasks_per_node": 4}, 4, {"gpus-per-node": "a100:4"}),
        ({"gpus_per_task": 2}, 2, {"gpus-per-node": 2}),
        ({"nodes": 2, OPTIONS: {"gpus": 6}}, 3, {"gpus": 6, "gpus-per-node": 3}),
        ({"nodes": 2, "gpus_per_task": 1, OPTIONS: {"ntasks": 4}}, 2, {"ntasks": 4, "gpus-per-node": 2}),
        ({"nodes": 3, "tasks_per_node": 2}, 2, {}),
        ({"nodes": 2, OPTIONS: {"ntasks": 6}}, 3, {"ntasks": 6}),
    ],
)
def test_each_gpu_or_cpu_task_becomes_a_rank(settings, tasks, options):
    expected = {"nodes": settings.get("nodes", 1), "ntasks-per-node": tasks, "requeue": True, **options}
    assert build_options(assign(settings)) == expected


@pytest.mark.parametrize(("name", "value"), [("GRES", "gpu:4"), ("GPUS_PER_NODE", "a100:4"), ("GPUS", "4")])
def test_sbatch_variables_count_unless_a_setting_replaces_them(name, value, monkeypatch):
    monkeypatch.setenv(f"SBATCH_{name}", value)
    assert [assign(settings).num_tasks for settings in ({}, {"gpus": 2}, {"gpus": 0})] == [4, 2, 1]


@pytest.mark.parametrize("settings", [{"gpus": 4, "cpus": 32}, {"gpus_per_task": 4, "use_srun": False}, {"cpus": 8}])
def test_a_job_that_spawns_its_ranks_stays_one_task_with_all_cores(settings):
    resources = assign(settings, "runtime.processes=4")
    assert resources.num_tasks == 1 and resources.cpus == settings.get("cpus")


@pytest.mark.parametrize("processes", [1, 2])
def test_fewer_processes_than_gpus_are_accepted_with_a_warning(processes, capsys):
    resources = assign({"gpus": 4}, f"runtime.processes={processes}")
    assert (resources.num_tasks, resources.num_gpus) == (1, 4)
    assert f"runtime.processes={processes} leaves some of these GPUs idle" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "overrides", "message"),
    [
        ({"gpus": 1}, ["runtime.processes=4"], "runtime.processes=4: hydra.launcher.gpus=1 gives each run 1 rank"),
        ({"nodes": 2, "gpus": 4}, ["runtime.processes=1"], "runtime.processes=1: .* gives each run 8 ranks"),
        ({"nodes": 2}, ["runtime.processes=4"], "nodes=2 gives each run 2 ranks"),
        ({"gpus": 4, "tasks_per_node": 2}, [], "2 tasks per node for 4 GPUs"),
        ({"gpus_per_task": 2, "tasks_per_node": 2}, [], "Set hydra.launcher.gpus_per_task=1"),
        ({"gpus": 4, OPTIONS: {"ntasks": 2}}, [], "ntasks=2: .* needs 4 tasks"),
        ({"gpus": 4, OPTIONS: {"ntasks": 2}}, ["runtime.processes=4"], "ntasks=2: .* needs 4 tasks"),
        ({"nodes": 2, OPTIONS: {"gpus": 3}}, [], "multiple of 2"),
        ({"nodes": 2, OPTIONS: {"gpus": 1}}, [], "multiple of 2"),
        ({"gpus": 2, "use_srun": False}, [], "use_srun=false: .* only srun"),
        ({"gpus": 2, "srun_args": ["-n1"]}, [], "srun_args=.* Remove those"),
        ({"nodes": 2000}, [], "at most 1024"),
        ({"gpus": 3}, ["topology=packed4_awc"], "gpus=3 gives each run 3 ranks: .*num_workers"),
        ({"gpus": 2}, ["runtime.cuda_graph=true"], "gpus=2 gives each run 2 ranks: .*cuda_graph"),
    ],
)
def test_contradictions_are_rejected(settings, overrides, message):
    with pytest.raises(ConfigError, match=message):
        assign(settings, *overrides)


@pytest.mark.parametrize("backend", ["local", "debug"])
def test_local_launchers_follow_the_same_rule_on_one_node(backend, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    assert assign({"gpus": 2}, backend=backend).num_tasks == 2
    assert assign({"tasks_per_node": 2}, backend=backend).num_gpus == 2
    assert assign({}, "runtime.processes=4", backend=backend).num_gpus == 4
    with pytest.raises(ConfigError, match=r"nodes=2: .* only this machine"):
        assign({"nodes": 2}, backend=backend)


@pytest.mark.parametrize("settings", [{"nodes": 2}, {"tasks_per_node": 2}, {OPTIONS: {"ntasks": 2}}])
def test_analyses_reject_several_tasks(settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    launch = build_resources("slurm", read_layer("slurm", settings, "hydra.launcher."))
    work = {"a": [WorkUnit(label="unit", call="a:b", arguments={}, reads=tmp_path, digest="")]}
    with pytest.raises(ConfigError, match="=2: expected 1, because analysis"):
        run_work(work, num_jobs=1, launcher="slurm", resources=launch)
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["submitit_slurm", "packed"])
def test_ranks_of_torchrun_do_not_each_launch_the_sweep(launcher, monkeypatch):
    variables = {"RANK": 0, "WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 2, "MASTER_PORT": 1}
    for name, value in {**variables, "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, str(value))
    with pytest.raises(ConfigError, match="one of 2 that torchrun or srun started"):
        read_sweep([f"hydra/launcher={launcher}"])


@pytest.mark.slow
def test_the_command_submits_eight_tasks(fake, micro_cache, tmp_path, capsys):
    launcher = [
        "hydra/launcher=submitit_slurm",
        "hydra.launcher.nodes=2",
        "hydra.launcher.gpus=4",
        "hydra.launcher.detach=true",
    ]
    assert main(["train", "-m", *launcher, *micro_overrides(micro_cache, tmp_path / "runs")]) == 0
    assert fake.scripts()[0].items() >= {"nodes": "2", "ntasks-per-node": "4", "gpus-per-node": "4"}.items()
    assert " --ntasks=8 " in (fake.folder / "1.sh").read_text() and "8 ranks per run" in capsys.readouterr().out


@pytest.mark.slow
def test_a_local_job_trains_with_one_rank_per_task(micro_cache, tmp_path, monkeypatch, warm_python):
    interpreter = SimpleNamespace(executable=str(warm_python), path=sys.path)
    monkeypatch.setattr("llama_c4.run.data_parallel.spawn.sys", interpreter)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    launcher = ["hydra/launcher=debug", "hydra.launcher.tasks_per_node=2"]
    assert main(["train", "-m", *launcher, *micro_overrides(micro_cache, tmp_path)]) == 0
    assert json.loads((tmp_path / "micro/environment.json").read_text())["processes"] == 2
