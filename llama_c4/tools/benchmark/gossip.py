"""Benchmark decentralized updates of two ranks on a slow link: does awc hide the sending behind the computation?

The ranks run in a private network namespace, whose loopback device is throttled until exchanging the parameters takes
about as long as an update without communication. An awc update should then take little more than the longer of the
two, and an atc update their sum. The candidates are interleaved, and each sample is the time of the slower rank.
Needs two idle cores, `unshare`, `ip` and `tc`, and root or unprivileged user namespaces.

    python -m llama_c4.tools.benchmark.gossip
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import torch

from llama_c4.data.batch import Batch
from llama_c4.run.build import build_engine
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.runtime.child_process import ChildProcess
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.distributed.ranks import Ranks, init_distributed
from llama_c4.tools.profiling.cli import build_benchmark_parser, format_ratio, print_report
from llama_c4.tools.profiling.interleave import Result, run_interleaved_in_process
from llama_c4.tools.profiling.local_ranks import time_slowest_rank
from llama_c4.tools.profiling.workload import compose_cpu_config, random_batch
from llama_c4.trainer.decentralized.exchange import Exchange
from llama_c4.trainer.decentralized.graphs import Neighbours
from llama_c4.trainer.decentralized.packed import PackedEngine

NAMESPACE_LINK = Path("/proc/self/ns/net")
NUM_RANKS = 2
CALIBRATION_ROUNDS = 3
HEADER_OVERHEAD = 1514 / 1448
"""Bytes on the link per byte of payload: Ethernet, IP and TCP headers at an MTU of 1500."""
CANDIDATES = {"compute": "topology.name=identity", "awc": "topology.scheme=awc", "atc": "topology.scheme=atc"}
"""The override that selects each engine. `compute` does not communicate."""


def _build_update(options: argparse.Namespace, ranks: Ranks, override: str) -> tuple[PackedEngine, Callable[[], None]]:
    """Build this rank's engine, with one worker, and a function that runs its next update on random tokens."""
    batch_tokens = NUM_RANKS * options.micro_batch_size * options.context_length
    total_tokens = batch_tokens * (CALIBRATION_ROUNDS + 2 * options.warmup + options.rounds)
    budget = [
        f"training.batch_tokens={batch_tokens}",
        f"training.epoch_tokens={total_tokens}",
        f"training.total_tokens={total_tokens}",
    ]
    topology = ["topology=packed4_awc", f"topology.num_workers={NUM_RANKS}", override]
    config = compose_cpu_config(options, *topology, *budget)
    plan = build_run_plan(config)
    engine = build_engine(config, build_runtime(config.runtime, ranks=ranks), plan)
    assert isinstance(engine, PackedEngine)

    rows = random_batch(config.model, options.micro_batch_size, torch.Generator().manual_seed(ranks.rank))
    batch = Batch(rows.tokens[None], rows.targets[None], rows.num_targets)  # [1 worker, B, T]
    indices = count()

    def run_update() -> None:
        update = plan.update(next(indices))
        engine.accumulate(batch, update)
        engine.apply(1e-3, update)

    return engine, run_update


def _measure_rank(options: argparse.Namespace, rank: int) -> dict[str, Result]:
    """Join the process group, throttle the link and time the candidates."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
    ranks = init_distributed()
    functions = {}
    for name, override in CANDIDATES.items():
        engine, run_update = _build_update(options, ranks, override)
        functions[name] = run_update
    parameters = engine.arena.parameters  # every candidate has the same size
    exchange = Exchange(ranks, NUM_RANKS)

    def send() -> None:
        exchange.post(parameters, Neighbours(0.5, ((0.5, (1, 0)),)))
        exchange.wait()

    timed = {"send": partial(time_slowest_rank, ranks, send)}
    for name, run_update in functions.items():
        timed[name] = partial(time_slowest_rank, ranks, run_update)
    time_compute = timed["compute"]
    compute_seconds: list[float] = []
    rates: list[int] = []  # bits per second

    def compute_and_throttle() -> float:
        """Time an update without communication, and match the link to it, because a shared machine's speed drifts."""
        compute_seconds.append(time_compute())
        # Both directions share the loopback device's queue.
        bits = 8 * NUM_RANKS * parameters.nbytes * HEADER_OVERHEAD
        recent_seconds = median(compute_seconds[-CALIBRATION_ROUNDS:])
        rates.append(round(bits / recent_seconds))
        if ranks.is_rank_zero:
            command = f"tc qdisc replace dev lo root tbf rate {rates[-1]}bit burst 32kb limit 64mb"
            subprocess.run(command.split(), check=True)
        return compute_seconds[-1]

    for _ in range(options.warmup + CALIBRATION_ROUNDS):
        compute_and_throttle()
    candidates: dict[str, Callable[[], float]] = {**timed, "compute": compute_and_throttle}
    samples = run_interleaved_in_process(candidates, rounds=options.rounds, warmup=options.warmup)
    ranks.close()
    link = {"bits_per_second": median(rates), "message_bytes": parameters.nbytes}
    return {name: {"status": "measured", "seconds": seconds, **link} for name, seconds in samples.items()}


def _run_peer(options: argparse.Namespace, pipe: Connection) -> None:
    _measure_rank(options, 1)


def _measure_in_namespace(options_json: str, outer_namespace: str) -> None:
    """Start rank 1, run rank 0, and print the results as JSON."""
    if str(NAMESPACE_LINK.readlink()) == outer_namespace:
        raise SystemExit("not in a private network namespace, so the loopback device must not be throttled")
    options = argparse.Namespace(**json.loads(options_json))
    subprocess.run(["ip", "link", "set", "lo", "mtu", "1500", "up"], check=True)
    # Every port is free in a new namespace.
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="lo")
    os.environ.update(WORLD_SIZE=str(NUM_RANKS), LOCAL_WORLD_SIZE=str(NUM_RANKS))
    peer = ChildProcess(partial(_run_peer, options))
    try:
        print(json.dumps(_measure_rank(options, 0)))
        peer.join()
    finally:
        peer.kill()


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    options = build_benchmark_parser(
        __doc__, model="tiny", context_length=128, micro_batch_size=32, threads=1, rounds=12, warmup=2
    ).parse_args(args)
    if missing := [tool for tool in ("unshare", "ip", "tc") if shutil.which(tool) is None]:
        raise SystemExit(f"{', '.join(missing)}: not found on PATH. Install util-linux and iproute2.")

    unshare = ["unshare", "--net"]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    code = "import sys; from llama_c4.tools.benchmark import gossip; gossip._measure_in_namespace(*sys.argv[1:])"
    arguments = json.dumps(vars(options)), str(NAMESPACE_LINK.readlink())
    child = subprocess.run([*unshare, sys.executable, "-c", code, *arguments], stdout=subprocess.PIPE, text=True)
    if child.returncode:
        raise SystemExit(f"the benchmark failed in its network namespace (`{' '.join(unshare)}`); see the error above")

    results = json.loads(child.stdout.splitlines()[-1])
    rounds = zip(results["compute"]["seconds"], results["send"]["seconds"], strict=True)
    longer = {"seconds": [max(compute, send) for compute, send in rounds]}
    columns = {
        "ms/update": lambda row: f"{1000 * median(row['seconds']):.1f}",
        "vs longer of compute and send": lambda row: format_ratio(row, longer),
        "link Mbit/s": lambda row: f"{row['bits_per_second'] / 1e6:.1f}",
    }
    print_report("gossip", options, columns, results)


if __name__ == "__main__":
    main()
