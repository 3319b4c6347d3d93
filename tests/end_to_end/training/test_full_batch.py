"""Full batch: every update is the gradient of the mean loss over the fixed set, and nothing else."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.analysis.recorded_loss import compared_with_record
from llama_c4.checkpoint.weights import load_weights
from llama_c4.commands.train import train_main
from llama_c4.config.compose import compose_config
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import capacity_fault
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.run.build import model_of
from llama_c4.run.data_checks import cache_of
from llama_c4.run.estimate import plan_of
from llama_c4.run.train import run_training
from llama_c4.runtime.device_and_precision import build_runtime
from tests.end_to_end.conftest import Start
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

SET = ["data.fixed_tokens=560", "training.batch_tokens=560"]
# Four updates over the set of 35 blocks, in 12 micro-batches of which the last has two blocks.
WHOLE = [
    "trainer=full_batch",
    *SET,
    "training.total_updates=null",
    "training.epoch_updates=null",
    "logging.log_every=1",
]
EXACT = ["runtime.precision=float64", "logging.progress=off"]
QUIET = ["logging.progress=off"]


def micro_batch_files(folder: Path) -> dict[str, list[list[float]]]:
    """File → its arrays."""
    found = {}
    for path in sorted((folder / "micro_batches").iterdir()):
        with np.load(path) as arrays:
            found[path.name] = [arrays["loss_sum"].tolist(), arrays["num_targets"].tolist()]
    return found


def test_the_first_update_is_that_of_the_whole_set_in_one_piece(micro: list[str], tmp_path: Path) -> None:
    config = compose_config([*micro, *WHOLE, *EXACT])
    assert run_training(config) == 0
    folder = tmp_path / "runs" / "micro"
    first = next(row for row in records(folder) if row["kind"] == "train")
    runtime = build_runtime(config.runtime)
    model = model_of(config, runtime)
    batch = read_blocks(
        cache_of(config).train,
        np.arange(560 // config.model.context_length),
        context_length=config.model.context_length,
        device=torch.device("cpu"),
    )
    logits = model(batch.tokens).flatten(0, 1)
    loss = torch.nn.functional.cross_entropy(logits, batch.targets.flatten())
    gradients = torch.autograd.grad(loss, list(model.parameters()))
    norm = torch.sqrt(sum((g.square().sum() for g in gradients), torch.zeros((), dtype=torch.float64)))
    assert first["loss"] == pytest.approx(loss.item(), rel=1e-12)
    assert first["grad_norm"] == pytest.approx(norm.item(), rel=1e-10)
    assert first["targets"] == 560 and first["window_updates"] == 1
    rows = micro_batch_files(folder)
    assert list(rows) == [f"update_{number:08d}.npz" for number in (1, 2, 3, 4)]
    losses, targets = rows["update_00000001.npz"]
    assert targets == [48] * 11 + [32] and sum(losses) / 560 == pytest.approx(loss.item(), rel=1e-12)


def test_the_stochastic_trainer_with_the_set_as_its_batch_makes_the_same_run(micro: list[str], tmp_path: Path) -> None:
    assert run_training(compose_config([*micro, *WHOLE, *EXACT, "run.name=full"])) == 0
    as_full = ["lr_schedule=full_batch", "evaluation.sampled_train_tokens=560", "logging.log_every=1"]
    stochastic = [*micro, *SET, *EXACT, *as_full]
    assert run_training(compose_config([*stochastic, "run.name=sync"])) == 0
    full, sync = (records(tmp_path / "runs" / name) for name in ("full", "sync"))
    assert [row["loss"] for row in full] == pytest.approx([row["loss"] for row in sync], rel=1e-14)


def test_the_size_of_the_micro_batches_is_part_of_the_recipe_of_a_full_batch_alone(micro: list[str]) -> None:
    def identity(*words: str) -> str:
        return recipe_identity(compose_config([*micro, *words]))

    assert identity(*SET, "training.micro_batch_size=4") == identity(*SET)
    assert identity(*WHOLE, "training.micro_batch_size=4") != identity(*WHOLE)


def test_an_epoch_that_ends_inside_a_pass_is_refused(micro: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"set training\.epoch_tokens and .* to multiples of 560"):
        plan_of(compose_config([*micro, *SET, "training.epoch_tokens=1120", "training.total_tokens=2800"]))
        plan_of(compose_config([*micro, *SET, "training.epoch_tokens=320"]))


def test_small_batches_of_the_set_see_every_block_once_a_pass(micro: list[str], tmp_path: Path) -> None:
    config = compose_config([*micro, "data.fixed_tokens=320", "logging.progress=off"])
    assert run_training(config) == 0
    text = (tmp_path / "runs" / "micro" / "run.log").read_text()
    assert "training reads a fixed set, their first 320 targets, 7 times" in text
    assert "micro-batches of 3 x 16, runtime.compile=false, loss=plain, allocator=" in text


@pytest.mark.parametrize("accumulator", ["float32", "int64"])
def test_stopped_again_and_again_it_ends_in_the_same_bits_with_every_row_once(
    accumulator: str, micro: list[str], tmp_path: Path
) -> None:
    words = [*micro, *WHOLE, *QUIET, f"trainer.accumulator={accumulator}"]
    assert run_training(compose_config([*words, "run.name=whole"])) == 0
    starts = 1
    while run_training(compose_config(words), stop=StopAt(12)) == 75:
        starts += 1
    assert starts >= 5
    whole, stopped = tmp_path / "runs" / "whole", tmp_path / "runs" / "micro"
    assert_same(final_parts(stopped), final_parts(whole))
    assert records(stopped) == records(whole) and micro_batch_files(stopped) == micro_batch_files(whole)
    log = (stopped / "run.log").read_text()
    assert "micro-batches are the recorded ones in every bit" in log and "differs in" not in log


def test_what_went_further_than_the_state_is_compared_and_done_again(micro: list[str], tmp_path: Path) -> None:
    words = [*micro, *WHOLE, *QUIET, "training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1"]
    assert run_training(compose_config(words), stop=StopAt(45)) == 75
    folder = tmp_path / "runs" / "micro"
    before = micro_batch_files(folder)
    assert len(before) >= 2
    shutil.rmtree(folder / "rescue")
    for state in sorted(folder.glob("checkpoints/epoch-*/state.pt"))[1:]:
        state.write_bytes(b"torn")
    assert run_training(compose_config(words), stop=StopAt(3)) == 75  # while it compares
    assert "are the recorded ones" not in (folder / "run.log").read_text()
    assert run_training(compose_config(words)) == 0
    log = (folder / "run.log").read_text()
    assert "looking for an older one" in log and "the losses of 8 micro-batches are the recorded ones" in log
    assert before.items() <= micro_batch_files(folder).items()


def test_a_loss_that_does_not_fit_the_record_is_told_before_anything_is_trained(
    micro: list[str], tmp_path: Path
) -> None:
    words = [*micro, *WHOLE, *QUIET]
    assert run_training(compose_config(words), stop=StopAt(18)) == 75  # inside the second update
    folder = tmp_path / "runs" / "micro"
    np.savez(folder / "micro_batches/update_00000002.npz", loss_sum=np.full(12, 99.0), num_targets=np.full(12, 48))
    with pytest.raises(CheckpointError, match=r"over 8 micro-batches of update 2 is .*, and 792 on record"):
        run_training(compose_config(words))
    assert run_training(compose_config([*words, "trainer.rechecked_micro_batches=0"])) == 0


def test_the_loss_of_a_state_is_computed_again_where_it_is_analysed(micro: list[str], tmp_path: Path) -> None:
    exports = ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[2]"]
    config = compose_config([*micro, *WHOLE, *QUIET, *exports, "trainer.rechecked_micro_batches=null"])
    assert run_training(config) == 0
    folder, runtime = tmp_path / "runs" / "micro", build_runtime(config.runtime)
    stored, model = load_weights(folder / "checkpoints" / "epoch-0002"), model_of(config, runtime)
    model.load_state_dict(dict(stored.weights))

    def told(update: int) -> str | None:
        return compared_with_record(folder, update, config, cache_of(config), model, runtime)

    after = [row["loss"] for row in records(folder) if row["kind"] == "train" and row["update"] == 3]
    assert told(2) == (
        f"loss over 12 micro-batches of the set: {after[0]:.6f}, and {after[0]:.6f} on record at these weights"
    )
    last = load_weights(folder)  # no update has begun at these weights
    model.load_state_dict(dict(last.weights))
    sampled = [row["loss"] for row in records(folder) if row["kind"] == "training_sample"][-1]
    assert told(4) == (
        f"loss over 256 targets of the training sample: {sampled:.6f}, and {sampled:.6f} on record at these weights"
    )
    assert told(7) is None
    with torch.no_grad():
        model.embedding.weight.mul_(2)
    assert str(told(2)).startswith("warning: loss over 12 micro-batches")


@pytest.mark.slow
def test_in_fixed_point_any_number_of_processes_makes_the_same_bits(
    micro: list[str], tmp_path: Path, start: Start
) -> None:
    """Stopped in the middle with five, among whom twelve micro-batches do not divide, and gone on with two."""
    words = [*micro, *WHOLE, *QUIET, "trainer.accumulator=int64"]
    assert run_training(compose_config([*words, "run.name=alone"])) == 0
    folder, alone = tmp_path / "runs" / "micro", tmp_path / "runs" / "alone"
    first = start(*words, "runtime.processes=5", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    first.until_paused()
    first.send_signal(signal.SIGTERM)
    assert first.wait() == 75
    assert start(*words, "runtime.processes=2").wait() == 0
    assert_same(final_parts(folder)["engine"], final_parts(alone)["engine"])
    assert micro_batch_files(folder) == micro_batch_files(alone)
    losses = [[row["loss"] for row in records(run) if row["kind"] == "train"] for run in (folder, alone)]
    assert losses[0] == losses[1]


@pytest.mark.slow
def test_the_embedded_corpus_lasts_for_the_controls_of_the_experiment(demo_cache: Path) -> None:
    cache = TokenCache.open(demo_cache)

    def fault(*words: str) -> str | None:
        config = compose_config(["experiment=full_batch", *words])
        length = config.model.context_length
        return capacity_fault(cache, config.data, needed_blocks=plan_of(config).total_blocks, context_length=length)

    assert [name for name in group_choices()["control"] if fault(f"control={name}")] == ["fresh_10x"]
    assert fault("control=fresh_10x", "training.total_updates=30") is None
    told = fault("control=fresh", "training.total_updates=100")
    assert told is not None and "its corpus holds no more" in told
    way_out = told.rsplit(" set ", 1)[1].split()
    assert fault("control=fresh", *way_out) is None


@pytest.mark.parametrize("control", ["fresh", "fresh_10x"])
def test_the_budget_that_a_control_is_told_fits_when_it_is_typed(
    control: str, demo_cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [
        "experiment=full_batch",
        f"data.cache_dir={demo_cache}",
        f"control={control}",
        "training.total_updates=900",
    ]
    assert train_main(words) == 2
    way_out = capsys.readouterr().err.rsplit(" set ", 1)[1].split()
    config = compose_config([*words, *way_out])
    room = TokenCache.open(demo_cache).train.num_tokens
    assert 0.9 * room < plan_of(config).total_targets < room
