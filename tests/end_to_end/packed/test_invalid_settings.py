"""Invalid settings for packed workers are rejected quickly, with one message per error and without importing torch."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides, run

pytestmark = pytest.mark.slow

# Runs the commands from stdin in one fresh interpreter. The function calls of each include those of the imports.
SCRIPT = """
import contextlib, cProfile, io, json, sys

def count_calls(profile):
    return sum(entry.callcount for entry in profile.getstats())

with cProfile.Profile(subcalls=False, builtins=False) as imports:
    from llama_c4.commands.main import main
    from llama_c4.commands.train import train_main
outcomes = {}
for name, (program, *args) in json.load(sys.stdin).items():
    profile = cProfile.Profile(subcalls=False, builtins=False)
    with contextlib.redirect_stderr(io.StringIO()) as stderr, profile:
        code = (train_main if program == "train.py" else main)(args)
    calls = count_calls(imports) + count_calls(profile)
    outcomes[name] = {"code": code, "stderr": stderr.getvalue(), "torch": "torch" in sys.modules, "calls": calls}
print(json.dumps(outcomes))
"""

Outcome = dict[str, Any]

PACKED = ["model=20m", "topology=packed4_awc"]
# Name → (overrides, fragments that the error message contains exactly once).
MISTAKES = {
    "batch is not N x B x T": (
        ["training.batch_tokens=100000"],
        "training.batch_tokens=100000",
        "topology.num_workers=4",
        "model.context_length=1024",
        "training.batch_tokens=98304",
    ),
    "reciprocal ring with an odd number of workers": (
        ["topology.name=reciprocal_ring", "topology.num_workers=5", "training.batch_tokens=163840"],
        "topology.num_workers=5",
        "topology.num_workers=4 or 6",
        "topology.name=one_peer_ring",
    ),
    "start_frac above 1": (
        ["topology.adaptive_consensus={start_frac:1.5,p:1}"],
        "topology.adaptive_consensus.start_frac=1.5",
    ),
    "negative power": (["topology.adaptive_consensus={start_frac:0.5,p:-1}"], "topology.adaptive_consensus.p=-1"),
    "missing power": (["topology.adaptive_consensus={start_frac:0.5}"], "topology.adaptive_consensus.p "),
    "list of the wrong length": (
        ["optim.lr=[0.001,0.002,0.003]"],
        "optim.lr=[0.001,0.002,0.003]",
        "topology.num_workers=4",
    ),
    "several seeds for one stream": (["runtime.seed=[1,2,3,4]"], "runtime.seed=[1,2,3,4]", "runtime.seed=1"),
    "shared stream with mixing": (["topology.streams=shared"], "topology.streams=shared", "topology.name=identity"),
    "one seed for separate streams": (
        ["topology.name=identity", "topology.streams=separate"],
        "runtime.seed=42",
        "topology.streams=separate",
        "runtime.seed=[42,43,44,45]",
    ),
    "adaptive consensus without mixing": (
        ["topology.name=identity", "topology.adaptive_consensus={start_frac:0.5,p:1}"],
        "topology.name=identity",
        "topology.adaptive_consensus=null",
    ),
}
INVALID_VALUES = [
    *("training.batch_tokens=100000", "optim.lr=[1,2]", "topology.adaptive_consensus={start_frac:2,p:-1}"),
    "evaluation.per_worker=maybe",
]
CONFLICTS = [
    *("training.batch_tokens=100000", "optim.lr=[0.1,0.2]", "runtime.seed=[1,2]"),
    "topology.name=reciprocal_exponential",
]
CHECKPOINTS = [".", "final.pt", "checkpoints/epoch-0002", "checkpoints/epoch-0002/state.pt"]


@pytest.fixture(scope="module")
def outcomes(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    """The exit code, stderr, torch import and number of function calls of each invalid command, by name."""
    runs = tmp_path_factory.mktemp("invalid")
    checkpointing = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=2"]
    assert run([*packed_overrides(micro_cache, runs, GOSSIP, epochs=2), *checkpointing])[0] == 0
    commands = {name: ["train.py", *PACKED, *overrides] for name, (overrides, *_) in MISTAKES.items()}
    commands["invalid values, train.py"] = ["train.py", *PACKED, *INVALID_VALUES]
    commands["invalid values, llama-c4"] = ["llama-c4", "train", *PACKED, *INVALID_VALUES]
    commands["conflicts"] = ["train.py", *PACKED, *CONFLICTS]
    for checkpoint in CHECKPOINTS:
        args = [str(runs / "micro" / checkpoint), "--worker", "4"]
        commands[f"evaluate {checkpoint}"] = ["llama-c4", "evaluate", *args]
        commands[f"export {checkpoint}"] = ["llama-c4", "export", *args, "--to", str(runs / "hf")]
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        input=json.dumps(commands), capture_output=True, text=True, cwd=ROOT, env=quiet_environment(),
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def assert_rejected_early(outcome: Outcome, *fragments: str) -> None:
    """Assert exit code 2, each fragment exactly once on stderr, no torch import and little work."""
    stderr = outcome["stderr"]
    assert outcome["code"] == 2 and "Traceback" not in stderr, stderr
    for fragment in fragments:
        assert stderr.count(fragment) == 1, (fragment, stderr)
    assert not outcome["torch"]
    # Calls are counted because time depends on machine load. A million calls take about a second.
    assert outcome["calls"] < 2_000_000, outcome


@pytest.mark.parametrize("mistake", MISTAKES)
def test_invalid_setting_is_rejected_early_with_one_message(mistake: str, outcomes: dict[str, Outcome]) -> None:
    _, *fragments = MISTAKES[mistake]
    assert_rejected_early(outcomes[mistake], *fragments)
    assert outcomes[mistake]["stderr"].count("\n") == 1


@pytest.mark.parametrize("program", ["train.py", "llama-c4"])
def test_invalid_values_are_reported_together(program: str, outcomes: dict[str, Outcome]) -> None:
    fragments = ["optim.lr", "topology.adaptive_consensus.start_frac=2", "topology.adaptive_consensus.p=-1"]
    assert_rejected_early(outcomes[f"invalid values, {program}"], *fragments, "evaluation.per_worker=maybe")


def test_cross_key_errors_are_reported_together(outcomes: dict[str, Outcome]) -> None:
    fragments = ["training.batch_tokens=100000", "optim.lr=[0.1,0.2]", "runtime.seed=[1,2]"]
    assert_rejected_early(outcomes["conflicts"], "3 errors", *fragments)


@pytest.mark.parametrize("command", ["evaluate", "export"])
@pytest.mark.parametrize("checkpoint", CHECKPOINTS)
def test_nonexistent_worker_is_rejected_early(checkpoint: str, command: str, outcomes: dict[str, Outcome]) -> None:
    assert_rejected_early(outcomes[f"{command} {checkpoint}"], "--worker=4", "topology.num_workers=4", "0 to 3")


def test_settings_suggested_for_insufficient_memory_fit(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = packed_overrides(micro_cache, tmp_path / "runs", GOSSIP)
    overrides += ["training.micro_batch_size=512", "training.batch_tokens=32768", "training.epoch_tokens=32768"]
    overrides += ["training.total_tokens=32768", "data.train_tokens=40000", f"data.cache_dir={tmp_path / 'cache'}"]
    overrides += ["data.shard_tokens=8192"]
    assert main(["prepare", *overrides]) == 0
    needed = estimate_run_memory(compose_config(overrides), "cpu")
    monkeypatch.setattr("llama_c4.run.checks.memory_fit.read_total_memory", lambda device: needed - 1)
    assert train_main(overrides) == 2
    stderr = capsys.readouterr().err
    hint = re.search(r"set (training.micro_batch_size=\d+)", stderr)
    assert hint is not None, stderr
    assert train_main([*overrides, *hint.groups()]) == 0


def test_epoch_not_divisible_among_workers_is_rejected(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = packed_overrides(micro_cache, tmp_path / "runs", GOSSIP)
    assert train_main([*overrides, "training.epoch_tokens=560"]) == 2  # 35 sequences
    stderr = capsys.readouterr().err
    assert re.search(r"interval 1\b.*\b35 sequences.*\b4 workers", stderr)
    assert "training.epoch_tokens=576" in stderr
    assert not (tmp_path / "runs").exists()
    fixed = ["training.epoch_tokens=560", "training.total_tokens=2240", "training.epoch_boundary=whole_updates"]
    assert train_main([*overrides, *fixed]) == 0
