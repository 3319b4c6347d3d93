"""What a user can get wrong with packed workers: by the real commands one message a fault, at once, without torch."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.compose import compose_config
from llama_c4.run.estimate import memory_bytes
from tests.end_to_end.conftest import ROOT, quiet_environment
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides, run

# The command, and whether it has imported torch and how many functions it called: both go to standard output.
CODE = """
import cProfile, json, sys
profile = cProfile.Profile(subcalls=False, builtins=False)
profile.enable()
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
code = {command}(sys.argv[1:])
profile.disable()
calls = sum(entry.callcount for entry in profile.getstats())
print(json.dumps({{"torch": "torch" in sys.modules, "calls": calls}}))
sys.exit(code)
"""


def refused(command: str, words: list[str], *told: str) -> str:
    """What was said: once, on standard error, with exit code 2, and soon."""
    done = subprocess.run(
        [sys.executable, "-c", CODE.format(command=command), *words],
        capture_output=True, text=True, cwd=ROOT, env=quiet_environment(),
    )  # fmt: skip
    assert done.returncode == 2, done.stderr
    assert "Traceback" not in done.stderr
    for part in told:
        assert done.stderr.count(part) == 1, (part, done.stderr)
    measured = json.loads(done.stdout.splitlines()[-1])
    assert not measured["torch"]
    # Half of them take a second on a quiet machine; how long it takes here depends on what else it does.
    assert measured["calls"] < 2_000_000, measured
    return done.stderr


PACKED = ["model=20m", "topology=packed4_awc"]
MISTAKES = {
    "a batch that is not N x B x T": (
        ["training.batch_tokens=100000"],
        "training.batch_tokens=100000 is not topology.num_workers (4) x training.micro_batch_size (32) x "
        "model.context_length (1024) = 131072",
        "set training.batch_tokens=131072",
    ),
    "accumulation with split streams": (
        ["training.micro_batch_size=8"],
        "packed workers do not accumulate; set training.micro_batch_size=32, or training.batch_tokens=32768",
    ),
    "a ring of pairs with an odd number of workers": (
        ["topology.name=reciprocal_ring", "topology.num_workers=5", "training.batch_tokens=163840"],
        "topology.num_workers=5 is not an even number of workers",
        "set topology.num_workers=4 or 6, or topology.name=one_peer_ring",
    ),
    "a start beyond the end": (
        ["topology.adaptive_consensus={start_frac:1.5,p:1}"],
        "topology.adaptive_consensus.start_frac=1.5",
    ),
    "a power below zero": (["topology.adaptive_consensus={start_frac:0.5,p:-1}"], "topology.adaptive_consensus.p=-1"),
    "half of adaptive consensus": (
        ["topology.adaptive_consensus={start_frac:0.5}"],
        "topology.adaptive_consensus.p has no value",
    ),
    "a list of another length": (
        ["optim.lr=[0.001,0.002,0.003]"],
        "optim.lr=[0.001,0.002,0.003] (length 3) must have an entry for each worker, and topology.num_workers=4",
    ),
    "seeds for one stream": (["runtime.seed=[1,2,3,4]"], "runtime.seed=[1,2,3,4] has a seed for each worker"),
    "shared blocks for workers that mix": (
        ["topology.streams=shared"],
        "topology.streams=shared is for independent workers",
    ),
    "one seed for separate streams": (
        ["topology.name=identity", "topology.streams=separate"],
        "runtime.seed=42 is one seed, and topology.streams=separate needs one for each worker; set "
        "runtime.seed=[42,43,44,45]",
    ),
    "adaptive consensus without mixing": (
        ["topology.name=identity", "topology.adaptive_consensus={start_frac:0.5,p:1}"],
        "has no effect with topology.name=identity, which never mixes",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_about_packed_workers_is_one_message_at_once(mistake: str) -> None:
    overrides, *told = MISTAKES[mistake]
    said = refused("train_main", [*PACKED, *overrides], *told)
    assert "faults" not in said  # only the one


def test_all_mistakes_of_a_command_are_told_together() -> None:
    words = ["training.batch_tokens=100000", "optim.lr=[1,2]", "topology.adaptive_consensus={start_frac:2,p:-1}"]
    told = ["optim.lr", "topology.adaptive_consensus.start_frac=2", "topology.adaptive_consensus.p=-1"]
    for command in ("train_main", "main"):
        head = ["train"] if command == "main" else []
        refused(command, [*head, *PACKED, *words, "evaluation.per_worker=maybe"], *told, "evaluation.per_worker=maybe")


def test_rules_over_several_settings_are_told_together() -> None:
    words = ["training.batch_tokens=100000", "optim.lr=[0.1,0.2]", "runtime.seed=[1,2]", "topology.streams=separate"]
    told = ["3 faults", "training.batch_tokens=100000 is not", "optim.lr=[0.1,0.2] (length 2)"]
    refused("train_main", [*PACKED, *words[:3], "topology.name=reciprocal_exponential"], *told)


@pytest.mark.parametrize("command", ["evaluate", "export"])
@pytest.mark.parametrize("place", [".", "final.pt", "checkpoints/epoch-0004", "checkpoints/epoch-0004/state.pt"])
def test_a_worker_that_a_run_does_not_have_is_told_at_once(
    place: str, command: str, micro_cache: Path, tmp_path: Path
) -> None:
    exporting = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=4"]
    assert run([*packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), *exporting])[0] == 0
    to = ["--to", str(tmp_path / "hf")] if command == "export" else []
    state = str(tmp_path / "runs" / "micro" / place)
    refused(
        "main", [command, state, *to, "--worker", "4"], "--worker=4", "topology.num_workers=4; choose one from 0 to 3"
    )


def test_a_pack_that_does_not_fit_into_memory_is_told_settings_that_do(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [*packed_overrides(micro_cache, tmp_path / "runs", GOSSIP)]
    large = ["training.micro_batch_size=512", "training.batch_tokens=32768", "training.epoch_tokens=32768"]
    large += ["training.total_tokens=32768", "data.train_tokens=40000", f"data.cache_dir={tmp_path / 'cache'}"]
    assert main(["prepare", *words, *large]) == 0
    needed = memory_bytes(compose_config([*words, *large]), "cpu")
    monkeypatch.setattr("llama_c4.run.memory_fit.total_memory_bytes", lambda device: needed - 1)
    assert train_main([*words, *large]) == 2
    said = capsys.readouterr().err
    found = re.search(r"set (training.micro_batch_size=\d+) (training.batch_tokens=\d+), which is another recipe", said)
    assert found is not None, said
    assert train_main([*words, *large, *found.groups()]) == 0


def test_an_epoch_that_does_not_divide_among_the_workers_is_refused_with_its_numbers(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = packed_overrides(micro_cache, tmp_path / "runs", GOSSIP)
    assert train_main([*words, "training.epoch_tokens=560"]) == 2  # 35 sequences
    said = capsys.readouterr().err
    assert "virtual epoch 1 ends after 35 sequences, which 4 workers cannot share equally" in said
    assert "multiples of 64" in said and "training.epoch_boundary=whole_updates" in said
    assert not (tmp_path / "runs").exists()
    whole = ["training.epoch_tokens=560", "training.total_tokens=2240", "training.epoch_boundary=whole_updates"]
    assert train_main([*words, *whole]) == 0
