"""Full-batch training: every update uses the exact gradient of the mean loss over the fixed set."""

import re
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.analysis.recorded_loss import check_recorded_loss
from llama_c4.commands.train import train_main
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import find_capacity_error
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.weights import load_weights
from tests.command_line import Start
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
    """Read the per-micro-batch loss sums and target counts, by file name."""
    arrays_by_file = {}
    for path in sorted((folder / "micro_batches").iterdir()):
        with np.load(path) as arrays:
            arrays_by_file[path.name] = [arrays["loss_sum"].tolist(), arrays["num_targets"].tolist()]
    return arrays_by_file


@pytest.mark.slow
def test_first_update_matches_one_pass_over_the_whole_set(micro: list[str], tmp_path: Path) -> None:
    config = compose_config([*micro, *WHOLE, *EXACT])
    assert run_training(config) == 0
    folder = tmp_path / "runs" / "micro"
    first = next(row for row in records(folder) if row["kind"] == "train")
    runtime = build_runtime(config.runtime)
    model = build_run_model(config, runtime)
    batch = read_sequences(
        open_run_cache(config).train,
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


@pytest.mark.slow
def test_stochastic_trainer_with_the_whole_set_as_batch_matches(micro: list[str], tmp_path: Path) -> None:
    assert run_training(compose_config([*micro, *WHOLE, *EXACT, "run.name=full"])) == 0
    as_full = ["lr_schedule=full_batch", "evaluation.sampled_train_tokens=560", "logging.log_every=1"]
    stochastic = [*micro, *SET, *EXACT, *as_full]
    assert run_training(compose_config([*stochastic, "run.name=sync"])) == 0
    full, sync = (records(tmp_path / "runs" / name) for name in ("full", "sync"))
    assert [row["loss"] for row in full] == pytest.approx([row["loss"] for row in sync], rel=1e-14)


@pytest.mark.slow
def test_micro_batch_size_is_part_of_the_recipe_only_for_full_batch(micro: list[str]) -> None:
    def identity(*overrides: str) -> str:
        return recipe_identity(compose_config([*micro, *overrides]))

    assert identity(*SET, "training.micro_batch_size=4") == identity(*SET)
    assert identity(*WHOLE, "training.micro_batch_size=4") != identity(*WHOLE)


def test_epoch_that_ends_inside_a_pass_is_rejected(micro: list[str]) -> None:
    build_run_plan(compose_config([*micro, *SET, "training.epoch_tokens=1120", "training.total_tokens=2800"]))
    with pytest.raises(ConfigError, match=r"training\.epoch_tokens.*multiples of 560"):
        build_run_plan(compose_config([*micro, *SET, "training.epoch_tokens=320"]))


@pytest.mark.slow
def test_minibatch_run_on_a_fixed_set_logs_its_passes(micro: list[str], tmp_path: Path) -> None:
    config = compose_config([*micro, "data.fixed_tokens=320", "logging.progress=off"])
    assert run_training(config) == 0
    text = (tmp_path / "runs" / "micro" / "run.log").read_text()
    assert re.search(r"fixed set.*\b320 tokens.*\b7 times", text)
    assert "micro-batches of 3 x 16, runtime.compile=false, loss=plain, allocator=" in text


@pytest.mark.slow
def test_updates_after_the_checkpoint_are_compared_and_repeated(micro: list[str], tmp_path: Path) -> None:
    overrides = [*micro, *WHOLE, *QUIET, "training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1"]
    assert run_training(compose_config(overrides), stop=StopAt(45)) == 75
    folder = tmp_path / "runs" / "micro"
    before = micro_batch_files(folder)
    assert len(before) >= 2
    shutil.rmtree(folder / "rescue")
    for state in sorted(folder.glob("checkpoints/epoch-*/state.pt"))[1:]:
        state.write_bytes(b"torn")
    assert run_training(compose_config(overrides), stop=StopAt(3)) == 75  # during the comparison
    assert "bitwise" not in (folder / "run.log").read_text()
    assert run_training(compose_config(overrides)) == 0
    log = (folder / "run.log").read_text()
    assert re.search(r"epoch-0002.*skipping", log) and re.search(r"\b8 micro-batches.*bitwise", log)
    assert before.items() <= micro_batch_files(folder).items()


@pytest.mark.slow
def test_loss_mismatch_with_the_record_is_rejected_before_training(micro: list[str], tmp_path: Path) -> None:
    overrides = [*micro, *WHOLE, *QUIET]
    assert run_training(compose_config(overrides), stop=StopAt(18)) == 75  # inside the second update
    folder = tmp_path / "runs" / "micro"
    np.savez(folder / "micro_batches/update_00000002.npz", loss_sum=np.full(12, 99.0), num_targets=np.full(12, 48))
    with pytest.raises(CheckpointError, match=r"8 micro-batches.*update 2\b.*\b792\b"):
        run_training(compose_config(overrides))
    assert run_training(compose_config([*overrides, "trainer.rechecked_micro_batches=0"])) == 0


@pytest.mark.slow
def test_analysis_recomputes_the_recorded_loss(micro: list[str], tmp_path: Path) -> None:
    exports = ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[2]"]
    config = compose_config([*micro, *WHOLE, *QUIET, *exports, "trainer.rechecked_micro_batches=null"])
    assert run_training(config) == 0
    folder, runtime = tmp_path / "runs" / "micro", build_runtime(config.runtime)
    stored, model = load_weights(folder / "checkpoints" / "epoch-0002"), build_run_model(config, runtime)
    model.load_state_dict(dict(stored.weights))

    def compare(update: int) -> str | None:
        return check_recorded_loss(folder, update, config, open_run_cache(config), model, runtime)

    after = [row["loss"] for row in records(folder) if row["kind"] == "train" and row["update"] == 3]
    assert re.fullmatch(rf"loss\D*12 micro-batches\D*{after[0]:.6f}\D*{after[0]:.6f}\D*", str(compare(2)))
    last = load_weights(folder)  # no update starts from the final weights
    model.load_state_dict(dict(last.weights))
    sampled = [row["loss"] for row in records(folder) if row["kind"] == "training_sample"][-1]
    assert re.fullmatch(rf"loss\D*256 tokens\D*{sampled:.6f}\D*{sampled:.6f}\D*", str(compare(4)))
    assert compare(7) is None
    with torch.no_grad():
        model.embedding.weight.mul_(2)
    assert re.match(r"warning: \D*12 micro-batches", str(compare(2)))


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_int64_accumulator_is_bitwise_independent_of_world_size(micro: list[str], tmp_path: Path, start: Start) -> None:
    """Stop a run of five ranks, which do not divide the twelve micro-batches, and resume it with two."""
    overrides = [*micro, *WHOLE, *QUIET, "trainer.accumulator=int64"]
    assert run_training(compose_config([*overrides, "run.name=alone"])) == 0
    folder, alone = tmp_path / "runs" / "micro", tmp_path / "runs" / "alone"
    first = start(*overrides, "runtime.processes=5", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    first.wait_until_paused()
    first.send_signal(signal.SIGTERM)
    assert first.wait() == 75
    assert start(*overrides, "runtime.processes=2").wait() == 0
    assert_same(final_parts(folder)["engine"], final_parts(alone)["engine"])
    assert micro_batch_files(folder) == micro_batch_files(alone)
    losses = [[row["loss"] for row in records(run) if row["kind"] == "train"] for run in (folder, alone)]
    assert losses[0] == losses[1]


@pytest.mark.slow
def test_demo_corpus_is_large_enough_for_the_controls(demo_cache: Path) -> None:
    cache = TokenCache.open(demo_cache)

    def capacity_error(*overrides: str) -> str | None:
        config = compose_config(["experiment=full_batch", *overrides])
        length = config.model.context_length
        return find_capacity_error(
            cache, config.data, needed_sequences=build_run_plan(config).total_sequences, context_length=length
        )

    assert [name for name in group_choices()["control"] if capacity_error(f"control={name}")] == ["fresh_10x"]
    assert capacity_error("control=fresh_10x", "training.total_updates=30") is None
    message = capacity_error("control=fresh", "training.total_updates=100")
    assert message is not None and "data.passes=" in message
    hint = message.rsplit(" set ", 1)[1].split()
    assert capacity_error("control=fresh", *hint) is None


@pytest.mark.parametrize("control", ["fresh", "fresh_10x"])
@pytest.mark.slow
def test_budget_suggested_for_a_control_fits_the_cache(
    control: str, demo_cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [
        "experiment=full_batch",
        f"data.cache_dir={demo_cache}",
        f"control={control}",
        "training.total_updates=900",
    ]
    assert train_main(overrides) == 2
    hint = capsys.readouterr().err.rsplit(" set ", 1)[1].split()
    config = compose_config([*overrides, *hint])
    capacity = TokenCache.open(demo_cache).train.num_tokens
    assert 0.9 * capacity < build_run_plan(config).total_targets < capacity
