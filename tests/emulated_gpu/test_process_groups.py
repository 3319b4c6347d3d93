"""The backends and the GPU of a run's process group."""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from llama_c4.config.errors import ConfigError
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.distributed.ranks import init_distributed
from tests.emulated_gpu import controls
from tests.emulated_gpu.machine import EmulatedGpus
from tests.end_to_end.training.two_ranks import assert_success, start_on_two_ranks

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def connect(device: str) -> tuple[str, torch.device | None]:
    """Sum a tensor across the ranks, and return the class of the backend that did it and the group's GPU."""
    config = compose_config([f"runtime.device={device}", "runtime.compile=false"])
    with init_distributed() as ranks:
        runtime = build_runtime(config.runtime, ranks=ranks)
        ranks.connect_device(runtime.device)
        ranks.all_reduce([count := torch.ones(1, device=runtime.device)])
        assert count.item() == 2
        ranks.agree()
        assert ("nccl" in dist.get_backend_config()) == (device == "cuda")
        return type(dist.group.WORLD._get_backend(runtime.device)).__name__, dist.group.WORLD.bound_device_id


def connect_on_the_cpu_and_then_on_a_gpu() -> int:
    assert connect("cpu") == ("ProcessGroupGloo", None)
    assert controls.get_variable("contexts").value == 0
    gpu = torch.device("cuda", int(os.environ["RANK"]))
    assert connect("cuda") == ("ProcessGroupNCCL2", gpu)
    return 0


def test_only_gpu_runs_use_nccl(emulated: EmulatedGpus) -> None:
    assert_success(start_on_two_ranks(emulated, connect_on_the_cpu_and_then_on_a_gpu))


def connect_in_the_group_of_the_script(group_file: Path) -> int:
    """Run as one rank of a script that assigns the GPUs in reverse order."""
    rank = int(os.environ["RANK"])
    gpu = torch.device("cuda", 1 - rank)
    dist.init_process_group("nccl2", init_method=f"file://{group_file}", rank=rank, world_size=2, device_id=gpu)
    assert connect("cuda") == ("ProcessGroupNCCL2", gpu)
    dist.destroy_process_group()
    return 0


def test_the_group_of_a_script_keeps_its_gpu_and_its_backend(emulated: EmulatedGpus, tmp_path: Path) -> None:
    ranks = start_on_two_ranks(emulated, connect_in_the_group_of_the_script, tmp_path / "group")
    assert_success(ranks)


def connect_with_one_rank_on_the_cpu() -> int:
    with pytest.raises(ConfigError, match=r"runtime\.device=.* rank 0 .* rank 1 "):
        connect("cuda" if os.environ["RANK"] == "0" else "cpu")
    return 0


def test_ranks_with_and_without_a_gpu_are_rejected(emulated: EmulatedGpus) -> None:
    assert_success(start_on_two_ranks(emulated, connect_with_one_rank_on_the_cpu))
