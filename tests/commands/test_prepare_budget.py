"""The budgets that `prepare` suggests, and those of the documented published runs, fit their corpora."""

import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.data.loading.shuffle_order import count_required_tokens
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.checkout import ROOT
from tests.end_to_end.docs.pages import commands
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

TOY = [
    *("experiment=full_batch", "model.vocab_size=64", "model.context_length=16", "data=markov", "data.cache_dir=cache"),
    *("data.train_tokens=16384", "data.validation_tokens=1000", "data.fixed_tokens=2048"),
]
CORPUS_TOKENS = {"/path/to/fineweb10B": 103 * 10**8, "/path/to/fineweb100B": 1029 * 10**8}
"""The Hub repositories kjj0/fineweb10B-gpt2 and kjj0/fineweb100B-gpt2 have training files of up to 100M tokens."""


@release_after_first_case
@pytest.mark.parametrize(
    "control",
    [
        "control=fresh training.batch_tokens=512",  # divides the budget by 4
        "control=fresh_3x training.batch_tokens=1024 training.total_updates=40",  # multiplies it by 1.5
        "control=fresh_1x --config-dir=mine lr_schedule=slow_start",  # the suggestion changes the batch size too
    ],
)
def test_budget_suggested_under_a_control_uses_the_whole_cache(
    control: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine/lr_schedule").mkdir(parents=True)
    Path("mine/lr_schedule/slow_start.yaml").write_text("defaults: [constant, _self_]\nwarmup_steps: 50\n")
    assert main(["prepare", *TOY, *control.split()]) == 0
    overrides = shlex.split(capsys.readouterr().out.partition("llama-c4 train ")[2])
    inputs = open_run_inputs(compose_config(overrides), overrides)  # raises if the cache is too small
    assert inputs.plan.total_targets == pytest.approx(inputs.cache.train.num_tokens, abs=32)
    assert compose_config(overrides).evaluation.sampled_train_tokens == 2048  # the size of the fixed set


def test_documented_published_runs_fit_the_caches_prepared_for_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepared_tokens = {}
    budgets = []
    for line in commands(ROOT / "docs/full_batch.md", "no-run"):
        if "experiment=speedrun_full_batch" not in line:
            continue
        _, command, *args = shlex.split(line)
        config = compose_config([arg for arg in args if "=" in arg])
        plan = build_run_plan(config)
        data = config.data
        needed = count_required_tokens(data, total_sequences=plan.total_sequences, context_length=plan.context_length)
        if command == "prepare":
            # Sequence packing drops the ends of long documents, so leave it half of the corpus.
            assert needed <= CORPUS_TOKENS[data.files] // 2, line
            prepared_tokens[data.cache_dir] = needed
        else:
            assert max(needed, config.evaluation.sampled_train_tokens) <= prepared_tokens[data.cache_dir], line
            budgets.append((config.training.batch_tokens, plan.num_updates))
    assert budgets == [(799_801_344, 350), (393_216, 2372), (50_331_648, 350)]  # the rows of the published table
