"""A process finds its rank and world size under every launcher, and the rules use that world size."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.config.world import (
    OWNER_VARIABLE,
    RankInfo,
    assume_world_size,
    build_owner_variables,
    read_master_address,
    read_rank_info,
)
from llama_c4.run.compose import compose_config

TORCHRUN = "RANK=5 WORLD_SIZE=8 LOCAL_RANK=1 LOCAL_WORLD_SIZE=4 TORCHELASTIC_RUN_ID=a MASTER_ADDR=first MASTER_PORT=1"
BATCH = "SLURM_JOB_ID=9 SLURM_NTASKS=4 SLURM_PROCID=0 SLURM_LOCALID=0"
STEP = f"{BATCH} SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=4 SLURM_PROCID=3 SLURM_LOCALID=1"
OPEN_MPI = "OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_RANK=1 OMPI_COMM_WORLD_LOCAL_SIZE=2"
Export = Callable[[str], None]


@pytest.fixture
def export(monkeypatch: pytest.MonkeyPatch) -> Export:
    """`export("A=1 B=2")` sets variables. The variables of an enclosing SLURM job are removed."""
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        monkeypatch.delenv(name)

    def set_variables(assignments: str) -> None:
        for assignment in assignments.split():
            monkeypatch.setenv(*assignment.split("="))

    return set_variables


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (TORCHRUN, RankInfo(5, 8, 1, 4)),
        ("RANK=1 WORLD_SIZE=2", RankInfo(1, 2, None, None)),
        ("WORLD_SIZE=2", RankInfo()),
        (STEP, RankInfo(3, 4, 1, None)),
        (f"{STEP} WORLD_SIZE=4 PMI_RANK=3 PMI_SIZE=4", RankInfo(3, 4, 1, None)),
        (f"{STEP} {TORCHRUN}", RankInfo(5, 8, 1, 4)),
        (f"{STEP} RANK=0 WORLD_SIZE=1", RankInfo()),
        (BATCH, RankInfo()),
        (f"{BATCH} SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1", RankInfo()),
        (f"{STEP} SLURM_STEP_ID=4294967290", RankInfo()),
        (f"{STEP} {OPEN_MPI}", RankInfo(1, 2, 1, 2)),
        ("PMI_RANK=1 PMI_SIZE=2 MPI_LOCALRANKID=0 MPI_LOCALNRANKS=1", RankInfo(1, 2, 0, 1)),
    ],
)
def test_rank_is_read_from_the_launcher(variables: str, expected: RankInfo, export: Export) -> None:
    export(variables)
    assert read_rank_info() == expected


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ("RANK=x WORLD_SIZE=2", "RANK=x WORLD_SIZE=2 .* torchrun"),
        ("RANK= WORLD_SIZE=2", "RANK= WORLD_SIZE=2 .* torchrun"),
        ("RANK=0 WORLD_SIZE=0", "RANK < WORLD_SIZE"),
        ("RANK=2 WORLD_SIZE=2", "RANK < WORLD_SIZE"),
        ("RANK=1 WORLD_SIZE=2 LOCAL_RANK=1 LOCAL_WORLD_SIZE=1", "local rank"),
        (f"{STEP} WORLD_SIZE=8", "WORLD_SIZE=8 contradicts SLURM_STEP_NUM_TASKS=4"),
        (f"{STEP} RANK=0 WORLD_SIZE=4", "RANK=0 contradicts SLURM_PROCID=3"),
        ("RANK=1 WORLD_SIZE=2", "MASTER_ADDR .*torchrun --nproc-per-node=2"),
        (OPEN_MPI, "mpirun -x MASTER_ADDR -x MASTER_PORT -n 2 llama-c4 train"),
        (f"{TORCHRUN} MASTER_PORT=70000", "MASTER_PORT=70000"),
    ],
)
def test_invalid_or_incomplete_variables_are_rejected(variables: str, message: str, export: Export) -> None:
    export(variables)
    with pytest.raises(ConfigError, match=message):
        read_rank_info()
        read_master_address()


def test_child_of_a_rank_is_not_a_rank(export: Export, monkeypatch: pytest.MonkeyPatch) -> None:
    export(STEP)
    monkeypatch.setenv(OWNER_VARIABLE, build_owner_variables()[OWNER_VARIABLE])
    assert read_rank_info().size == 4
    monkeypatch.setattr(os, "getpid", lambda: 0)
    assert read_rank_info() == RankInfo()
    export(TORCHRUN)  # the child has started ranks of its own
    assert read_rank_info().size == 8


def test_step_meets_on_its_first_node(export: Export, tmp_path: Path) -> None:
    export(f"{STEP} SLURM_STEP_NODELIST=r[1-2]gpu[03-05,07],big1 PATH={tmp_path}")
    host, port = read_master_address()
    assert host == "r1gpu03"
    export("SLURM_PROCID=0")
    assert read_master_address() == (host, port)
    (tmp_path / "scontrol").write_text('#!/bin/sh\necho "NodeName=$3 NodeAddr=$3-ib NodeHostName=x"\n')
    (tmp_path / "scontrol").chmod(0o755)
    export("SLURM_STEP_ID=1")
    assert read_master_address()[0] == "r1gpu03-ib" and read_master_address()[1] != port
    export("MASTER_ADDR=other MASTER_PORT=5")
    assert read_master_address() == ("other", 5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("runtime.cuda_graph=true", "single process, but the run has WORLD_SIZE=8"),
        ("topology=packed4_awc", "WORLD_SIZE=8: .*divide"),
        ("runtime.processes=2", "runtime.processes=2: the launcher already starts the ranks"),
    ],
)
def test_rules_use_the_launchers_world_size_except_for_stored_runs(override: str, message: str, export: Export) -> None:
    config = compose_config([override])
    with assume_world_size(8), pytest.raises(ConfigError, match="world size 8"):
        compose_config([override])
    export(TORCHRUN)
    with pytest.raises(ConfigError, match=message):
        compose_config([override])
    assert parse_config(to_yaml(config), source=Path("config.yaml")) == config
