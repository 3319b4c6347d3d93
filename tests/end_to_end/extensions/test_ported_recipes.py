"""Ported recipes equal an independent float64 loop: with accumulation, on two ranks, and across stops and branches."""

import json
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch

import llama_c4
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.extensions.ported_loop import train_plain_loop, update_as_in_how_to, update_with_muon
from tests.end_to_end.runs import final_parts, train_until
from tests.micro_run import DATA, SHAPE

pytestmark = pytest.mark.slow

EXACT = ["runtime=cpu", "runtime.precision=float64", "data.shuffle_blocks=false", "logging.progress=off"]
WARMUP = [
    *(*SHAPE, *DATA, *EXACT, "optim=muon", "optim.lr=0.02", "optim.grad_clip=null", "evaluation.samples=0"),
    *("lr_schedule=constant", "lr_schedule.warmup_steps=0", "training.batch_tokens=128", "training.micro_batch_size=2"),
    *("training.total_updates=12", "training.epoch_updates=6", "evaluation.subset_blocks=8"),
    "+callbacks.warmup={_target_:tests.end_to_end.extensions.edits.MomentumWarmup,affects_training:true}",
]


def compose_and_train(overrides, stop_after):
    return train_until(llama_c4.compose(*overrides), stop_after)


def train(warm, num_ranks, overrides, *, cwd=ROOT, stop_after=None):
    rank_variables = warm.build_rank_variables(num_ranks) if num_ranks > 1 else [{}]
    start = partial(warm.start_function, compose_and_train, overrides, stop_after, cwd=cwd)
    ranks = [start(environment=quiet_environment() | variables) for variables in rank_variables]
    assert {rank.wait() for rank in ranks} == {75 if stop_after else 0}, [rank.output() for rank in ranks]
    return "".join(ranks[0].output())


def assert_equals_loop(folder, expected):
    torch.testing.assert_close(final_parts(folder)["engine"]["model"], dict(expected), rtol=0, atol=1e-9)


def has_resumed_within_an_update(folder, batch_sequences):
    last_attempt = json.loads((folder / "lineage.jsonl").read_text().splitlines()[-1])
    return last_attempt["update"] > 0 and last_attempt["sequences"] % batch_sequences > 0


def test_the_example_of_the_how_to_equals_a_plain_loop(warm, tmp_path, monkeypatch):
    page = (ROOT / "docs/how_to.md").read_text()
    snippet = re.search(r"```bash\n(cat > port\.py .*?)```", page, re.DOTALL)[1]
    shutil.copytree(ROOT / "examples/conf", tmp_path / "conf")
    for name, text in re.findall(r"cat > (\S+) <<'EOF'\n(.*?)EOF\n", snippet, re.DOTALL):
        (tmp_path / name).write_text(text)
    for command in re.findall(r"^llama-c4 .*", snippet, re.MULTILINE):
        arguments = [*command.split(), "data.train_tokens=131073", "data.validation_tokens=4096"]
        done = warm.start(arguments, cwd=tmp_path, environment=quiet_environment()).completed()
        assert done.returncode == 0 and "warning" not in done.stdout + done.stderr, done

    monkeypatch.chdir(tmp_path)
    base = ["--config-dir=conf", "experiment=port", *arguments[-2:], *EXACT, "training.micro_batch_size=8"]
    script_free = ["optim._target_=torch.optim.SGD", "~callbacks.schedules"]  # this process must not import port.py
    expected, _ = train_plain_loop(llama_c4.compose(*base, *script_free), update_as_in_how_to)
    for num_ranks in (1, 2):
        folder = Path("outputs", f"ranks{num_ranks}")
        overrides = [*base, f"run.name={folder.name}"]
        for stop_after in (4 * 32 + 16, None):
            output = train(warm, num_ranks, overrides, cwd=tmp_path, stop_after=stop_after)
            assert "warning" not in output
        assert has_resumed_within_an_update(folder, 32)
        assert_equals_loop(folder, expected)


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_a_momentum_warmup_of_the_built_in_muon_equals_a_plain_loop(warm, micro_cache, tmp_path, num_ranks):
    base = [*WARMUP, f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}"]
    config = llama_c4.compose(*base)
    expected, _ = train_plain_loop(config, partial(update_with_muon, config.optim))

    resumed = [*base, "run.name=resumed", "training.checkpoint_policy=interval"]
    for stop_after in (3 * 8 + 4, None):
        assert "warning" not in train(warm, num_ranks, resumed, stop_after=stop_after)
    assert has_resumed_within_an_update(tmp_path / "resumed", 8)
    assert_equals_loop(tmp_path / "resumed", expected)

    parent = tmp_path / "resumed/checkpoints/epoch-0001"
    train(warm, num_ranks, [*base, "run.name=branch", f"training.branch_from={parent}"])
    assert_equals_loop(tmp_path / "branch", expected)
