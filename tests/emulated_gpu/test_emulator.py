"""The emulated GPU itself: its values, its NCCL and its failure switches. Other tests rely on these."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest
import torch
import torch.distributed as dist

from tests.emulated_gpu import controls
from tests.emulated_gpu.machine import EmulatedGpus
from tests.warm_start import Started

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def start_pair(emulated: EmulatedGpus, function: Callable[[int], None], **variables: str) -> list[Started]:
    return [
        emulated.start_function(run_in_group, function, environment=os.environ | ranks | variables)
        for ranks in emulated.build_rank_variables(2)
    ]


def run_in_group(function: Callable[[int], None]) -> int:
    torch.cuda.set_device(rank := int(os.environ["RANK"]))
    dist.init_process_group("cpu:gloo,cuda:nccl")
    function(rank)
    dist.all_reduce(torch.zeros(1))  # rank 0 holds the store until both have finished
    return 0


def assert_success(processes: list[Started]) -> None:
    assert [process.wait() for process in processes] == [0, 0], [process.output() for process in processes]


def abort_nccl() -> None:
    dist.group.WORLD._get_backend(torch.device("cuda")).abort()


def reduce_asynchronously(rank: int) -> None:
    x = torch.arange(3.0, device="cuda") + rank
    work = dist.all_reduce(x, async_op=True)
    assert x.tolist() == [rank, rank + 1, rank + 2]
    work.wait()
    assert x.tolist() == [1, 3, 5]
    assert controls.get_variable("contexts").value == 1 << rank


def test_an_output_appears_only_after_the_wait(emulated: EmulatedGpus) -> None:
    assert_success(start_pair(emulated, reduce_asynchronously))


def reduce_different_sizes(rank: int) -> None:
    dist.all_reduce(torch.ones(1 + rank, device="cuda"))


def test_mismatched_collectives_end_the_process(emulated: EmulatedGpus) -> None:
    first, _ = start_pair(emulated, reduce_different_sizes)
    assert first.wait() != 0 and "count=1 type=7 against" in first.output()[1]


def abort_a_lone_collective(rank: int) -> None:
    x = torch.ones(1, device="cuda")
    dist.all_reduce(x)
    if rank == 0:
        threading.Timer(0.2, abort_nccl).start()
        with suppress(dist.DistBackendError):  # only ProcessGroupNCCL2 reports the abort
            dist.all_reduce(x)
        assert x.item() == 2


def abort_a_stalled_collective(rank: int) -> None:
    x = torch.ones(1, device="cuda")
    dist.all_reduce(x)
    controls.stall_nccl()
    dist.all_reduce(x)
    dist.all_reduce(x, async_op=True).wait()
    assert not torch.cuda.current_stream().query()
    threading.Timer(0.2, abort_nccl).start()
    assert x.item() == 2 and torch.cuda.current_stream().query()


@pytest.mark.parametrize("function", [abort_a_lone_collective, abort_a_stalled_collective])
def test_an_abort_releases_the_host_without_the_output(emulated: EmulatedGpus, function: Callable[[int], None]) -> None:
    assert_success(start_pair(emulated, function))


def launch_while_a_thread_tries_to_exit() -> int:
    x = torch.ones(1, device="cuda")
    x.add_(1)
    threading.Timer(0.5, os._exit, [0]).start()
    signal.alarm(1)
    controls.block_launches()
    x.add_(1)
    return 0


def test_a_blocked_launch_stops_all_python_threads(emulated: EmulatedGpus) -> None:
    assert (
        emulated.start_function(launch_while_a_thread_tries_to_exit, environment=os.environ).wait() == -signal.SIGALRM
    )


def test_a_fresh_interpreter_computes_too(emulated: EmulatedGpus) -> None:
    program = "import torch; print(torch.arange(4, device='cuda').sum().item())"
    output = subprocess.check_output([sys.executable, "-c", program], env=emulated.build_environment(os.environ))
    assert output == b"6\n"


def capture_forbidden_calls() -> list[str]:
    x, other, outcomes = torch.ones(8, device="cuda"), torch.cuda.Stream(), []
    event = other.record_event()
    for work in (x.sum().item, torch.cuda.synchronize, lambda: x.copy_(torch.ones(8)), event.wait, lambda: x.add_(1)):
        try:
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                work()
            outcomes.append("recorded")
        except RuntimeError:
            outcomes.append("rejected")
    return outcomes


def test_calls_forbidden_during_capture_are_rejected(emulated: EmulatedGpus) -> None:
    assert emulated.call(capture_forbidden_calls) == ["rejected"] * 4 + ["recorded"]


def check_replay() -> None:
    x, factor, graph = torch.ones(64, device="cuda"), torch.tensor(2.0), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        x.mul_(factor)
        noise = torch.rand_like(x)
    factor.fill_(10)
    graph.replay()
    first_noise = noise.clone()
    graph.replay()
    assert x.tolist() == [4] * 64 and not torch.equal(noise, first_noise)


def test_a_graph_freezes_cpu_scalars_but_not_random_numbers(emulated: EmulatedGpus) -> None:
    emulated.call(check_replay)
