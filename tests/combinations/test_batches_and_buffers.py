"""Callbacks that change the batch, and models that keep statistics in buffers, train as in a plain float64 loop."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import llama_c4
from llama_c4.config.errors import TrainingError
from llama_c4.model.custom import unwrap_model
from llama_c4.run.build import build_run_model, set_up_run
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from llama_c4.trainer.sync import SyncEngine
from tests.combinations.features import LAB, build_overrides, parse_row
from tests.combinations.runs import locate, read_losses, reserve_folder, train, train_on_two_ranks
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.tiers import release_after_first_case
from tests.warm_start import WarmStart

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

LENGTH = 16
BATCH_TOKENS = 7 * LENGTH  # two micro-steps of two ranks, with shares of 2 + 2 and 2 + 1 sequences
NUM_UPDATES = 6
LR = 0.5
RECIPE = [
    *(f"training.batch_tokens={BATCH_TOKENS}", "training.micro_batch_size=2"),
    *(f"training.{key}={NUM_UPDATES * BATCH_TOKENS}" for key in ("total_tokens", "epoch_tokens")),
    *(f"optim.lr={LR}", "optim.grad_clip=null", "lr_schedule.warmup_steps=0", "logging.log_every=1"),
]


def select(levels: str, *changes: str) -> list[str]:
    row = parse_row(f"precision:float64 optim:sgd schedule:constant {levels}")
    order = [] if "full_batch" in levels else ["data.shuffle_blocks=false"]
    return build_overrides(row, *RECIPE, *order, *changes)


def read_resumed_position(folder: Path) -> float:
    """Return the number of updates, with a fraction if one was unfinished, at which the last attempt began."""
    attempt = json.loads((folder / "lineage.jsonl").read_text().splitlines()[-1])
    return attempt["sequences"] * LENGTH / BATCH_TOKENS


def run_plain_loop(model: nn.Module, stream: Tensor, *, is_full_batch: bool) -> list[float]:
    """Train on whole batches with the masks of `MaskTargets` and the rule of `Rebalance`, and return the losses."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    losses = []
    for update in range(NUM_UPDATES):
        start = 0 if is_full_batch else update * BATCH_TOKENS
        tokens = stream[start : start + BATCH_TOKENS].view(-1, LENGTH).clone()
        targets = stream[start + 1 : start + BATCH_TOKENS + 1].view(-1, LENGTH)
        tokens[:, 5] = 0
        is_kept = targets % 3 != 0
        loss = F.cross_entropy(model(tokens)[is_kept], targets[is_kept])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        if hasattr(model, "counts"):
            model.biases += 0.05 * (1 - len(model.counts) * model.counts / BATCH_TOKENS)
            model.counts.zero_()
    return losses


@release_after_first_case
@pytest.mark.parametrize(
    ("levels", "stopped_at"),
    [("model:experts", 3), ("model:custom", 2 + 4 / 7), ("model:experts engine:full_batch", 2 + 4 / 7)],
)
def test_two_ranks_with_a_resume_match_a_plain_loop(levels: str, stopped_at: float, warm: WarmStart) -> None:
    overrides = select(f"{levels} masked_targets", f"+callbacks.stop._target_={LAB}.Interrupt")
    folder = train_on_two_ranks(overrides, warm, exit_code=EXIT_STOPPED)
    train_on_two_ranks(overrides, warm, folder)
    assert read_resumed_position(folder) == pytest.approx(stopped_at)

    trained = llama_c4.load(folder)
    stream = torch.from_numpy(trained.cache.train.read(0, NUM_UPDATES * BATCH_TOKENS + 1).astype("int64"))
    model = unwrap_model(build_run_model(*set_up_run(compose_config(overrides))))
    expected_losses = run_plain_loop(model, stream, is_full_batch="full_batch" in levels)

    losses = [record["loss"] for record in records(folder) if record["kind"] == "train"]
    assert losses == pytest.approx(expected_losses, abs=1e-12)
    torch.testing.assert_close(trained.model.state_dict(), model.state_dict(), rtol=0, atol=1e-12)


def test_full_batch_training_keeps_non_persistent_counters() -> None:
    overrides = select("model:experts engine:full_batch")
    interrupted = [*overrides, "+model.persistent=false", f"+callbacks.stop._target_={LAB}.Interrupt"]
    folder = reserve_folder()
    assert run_training(compose_config([*interrupted, *locate(folder)])) == EXIT_STOPPED
    train(interrupted, folder)
    assert read_resumed_position(folder) % 1 > 0
    expected = train(overrides)
    assert read_losses(folder) == read_losses(expected)
    assert torch.equal(llama_c4.load(folder).model.biases, llama_c4.load(expected).model.biases)


def test_another_number_of_ranks_within_an_update_warns(warm: WarmStart, caplog: pytest.LogCaptureFixture) -> None:
    overrides = select("model:experts engine:full_batch", f"+callbacks.stop._target_={LAB}.Interrupt")
    train(overrides, train_on_two_ranks(overrides, warm, exit_code=EXIT_STOPPED))
    assert "within an update on 2 ranks, but this attempt has 1" in caplog.text


def test_a_stored_checkpoint_from_within_an_update_resumes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    overrides = select("model:experts")
    folder = reserve_folder()
    with monkeypatch.context() as patch:
        patch.setattr(SyncEngine, "can_stop_mid_update", True)
        assert run_training(compose_config([*overrides, *locate(folder)]), stop=StopAt(6)) == EXIT_STOPPED
    train(overrides, folder)
    assert read_resumed_position(folder) % 1 > 0 and "only rank 0's persistent buffers" in caplog.text
    assert_same(final_parts(folder), final_parts(train(overrides)))


class Edit:
    """Runs a statement before each micro-batch."""

    def __init__(self, statement: str) -> None:
        self.statement = statement

    def on_micro_batch_start(self, run: Any) -> None:
        exec(self.statement, {"run": run})


def train_with_edit(statement: str, *, affects_training: bool = True) -> Path:
    callback = f"{{_target_:{__name__}.Edit,statement:'{statement}',affects_training:{affects_training}}}"
    return train(select("model:custom", f"+callbacks.edit={callback}"))


def test_shorter_sequences_equal_masked_targets_and_keep_the_plan() -> None:
    shortened = train_with_edit("run.tokens, run.targets = run.tokens[:, :4], run.targets[:, :4]")
    masked = train_with_edit("run.targets.numpy()[:, 4:] = -100")
    assert read_losses(shortened) == pytest.approx(read_losses(masked), abs=1e-12)
    last = [record for record in records(shortened) if record["kind"] == "train"][-1]
    assert (last["targets"], last["unpadded_targets"]) == (NUM_UPDATES * BATCH_TOKENS, NUM_UPDATES * BATCH_TOKENS // 4)
    assert not json.loads((shortened / "environment.json").read_text())["has_exact_flops"]


@pytest.mark.parametrize(
    ("statement", "affects_training", "message"),
    [
        ("run.tokens[:, 0] = 0", False, "changed the batch.*callbacks.edit.affects_training=true"),
        ("run.targets = run.targets.flip(0)", False, "changed the batch"),
        ("run.targets.numpy()[:, 0] = -100", False, "on_micro_batch_start changed the batch"),
        ("run.tokens.data.zero_()", False, "changed the batch"),
        ("run.tokens = run.tokens[:, :4]", True, r"\[2, 4\].*\[2, 16\]"),
        ("run.targets = run.targets.float()", True, "run.targets as torch.float32"),
        ("run.tokens = None", True, "run.tokens as a NoneType"),
    ],
)
def test_an_invalid_edit_fails_the_run(statement: str, affects_training: bool, message: str) -> None:
    with pytest.raises(TrainingError, match=message):
        train_with_edit(statement, affects_training=affects_training)
