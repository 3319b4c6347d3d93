"""A minimal gossip benchmark: the link is throttled, and every candidate is timed."""

import os
import shutil
import subprocess

import pytest

from llama_c4.tools.benchmark import gossip
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_sending_is_limited_by_the_throttled_link(compare: Compare) -> None:
    throttle = ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "1gbit", "burst", "32kb", "limit", "1mb"]
    probe = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else []), *throttle]
    if not all(map(shutil.which, ("unshare", "ip", "tc"))) or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs a private network namespace with a token bucket filter")
    _, record = compare(gossip, "--context-length 32 --micro-batch-size 4 --rounds 2 --warmup 0")
    results = record["results"]
    assert {name: len(row["seconds"]) for name, row in results.items()} == {"send": 2, "compute": 2, "awc": 2, "atc": 2}
    # Load can only make a transfer slower, so a lower bound is safe.
    one_way_seconds = 8 * results["send"]["message_bytes"] / results["send"]["bits_per_second"]
    assert all(min(results[name]["seconds"]) > 0.9 * one_way_seconds for name in ("send", "awc", "atc"))
