"""The invariants. Each check reaches the result of a finished run in another way, and asserts that both agree."""

import random
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

import llama_c4
from llama_c4.model.generation import build_decoder
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.run.trunk_rules import find_obstacle
from llama_c4.runtime.atomic_io import read_json
from tests.combinations.features import (
    PASSIVE_FACTORS,
    QUIET,
    Row,
    Trait,
    build_overrides,
    collect_traits,
    format_row,
    is_rejected,
    list_code_overrides,
)
from tests.combinations.runs import (
    ROUNDING,
    compute_loss,
    export_to_transformers,
    locate,
    read_losses,
    reserve_folder,
    run_command,
    train,
    train_on_two_ranks,
)
from tests.command_line import quiet_environment
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.end_to_end.sources.runs import hash_files
from tests.warm_start import WarmStart, estimate_in_process

EPOCH_UPDATES = 4
GENERATED_TOKENS = [62, 1, 3, 7, 8, 12, 3, 5, 9, 10, 14, 16]  # 3 ends a document
PROMPT_LENGTH = 5


class Baseline:
    """The uninterrupted run of a row.

    Attributes:
        num_polls: How often the run checked for a stop request.
        final_losses: Path of the final weights, or of their average → recorded validation loss.
    """

    def __init__(self, row: Row, warm: WarmStart) -> None:
        self.row = row
        self.warm = warm
        self.overrides = build_overrides(row)
        self.tolerance = ROUNDING[row["precision"]]

        stop = StopAt(None)
        self.folder = train([*self.overrides, "training.checkpoint_policy=interval"], stop=stop)
        self.num_polls = stop.asked

        result = read_json(self.folder / "result.json")
        self.final_losses = {self.folder: result["loss"]}
        if row["ema"] == "on":
            self.final_losses[self.folder / "ema"] = result["ema_loss"]

    def assert_identical(self, folder: Path, first_update: int = 0) -> None:
        """Assert that a run has the same records, weights, optimizer state, data position and random state."""
        expected = [record for record in read_records(self.folder) if record["update"] >= first_update]
        assert read_records(folder) == expected
        assert_same(read_state(folder), read_state(self.folder))

    def assert_close(self, folder: Path) -> None:
        """Assert that a run has the same losses up to rounding."""
        assert read_losses(folder) == pytest.approx(read_losses(self.folder), abs=self.tolerance)

    def compute_validation_loss(self, model: nn.Module) -> float:
        split = llama_c4.load(self.folder).cache.validation
        return compute_loss(model, split, int(self.row["length"])).item()


def read_records(folder: Path) -> list[dict[str, Any]]:
    return [record for record in records(folder) if record["kind"] != "dynamics_time"]


def read_state(folder: Path) -> dict[str, Any]:
    state = final_parts(folder)
    # Loading a state makes heavyball copy constants from the optimizer's class to the instance.
    optimizer = state["engine"]["optimizer"]
    for instance in optimizer.get("workers", [optimizer]):
        instance.pop("attributes", None)
    return state


def check_learning(baseline: Baseline) -> None:
    """The loss on fixed sequences falls. A run that never changed its weights would pass all other checks."""
    kind = "train" if Trait.FULL_BATCH in collect_traits(baseline.row) else "validation"  # a full batch overfits
    losses = [record["loss"] for record in records(baseline.folder) if record["kind"] == kind]
    if losses[-1] > losses[0]:  # noise can hide the progress of four updates, so a longer run decides
        longer = train(build_overrides(baseline.row, epochs=6))
        losses = [record["loss"] for record in records(longer) if record["kind"] == kind]
    assert losses[-1] < losses[0]


def check_resume(baseline: Baseline) -> None:
    """Stop once in each epoch: between updates, between micro-batches or within a measurement."""
    folder = reserve_folder()
    config = compose_config([*baseline.overrides, *locate(folder)])
    rng = random.Random(format_row(baseline.row))
    for _ in range(2):
        num_polls = baseline.num_polls // 3 - rng.randint(0, 2)
        assert run_training(config, stop=StopAt(num_polls)) == StopAt.exit_code
    assert run_training(config) == 0
    last_attempt = (folder / "lineage.jsonl").read_text().splitlines()[-1]
    assert '"resumed_from": "rescue/' in last_attempt
    if Trait.FULL_BATCH in collect_traits(baseline.row):  # a resumed run repeats micro-batches and compares them
        log = (folder / "run.log").read_text()
        assert "bitwise" in log or "no losses were recorded" in log or baseline.row["masked_targets"] == "on"
        assert not re.search(r"\bdiffers?\b", log)
    baseline.assert_identical(folder)


def check_resume_flag(baseline: Baseline) -> None:
    """`--resume` needs only the folder."""
    folder = reserve_folder()
    config = compose_config([*baseline.overrides, *locate(folder)])
    assert run_training(config, stop=StopAt(baseline.num_polls // 2)) == StopAt.exit_code
    run_command("train", "--resume", str(folder))
    baseline.assert_identical(folder)


def check_branch(baseline: Baseline) -> None:
    """A branch that names only its parent's code inherits everything else, and leaves the parent's files alone."""
    parent_files = hash_files(baseline.folder)
    source = f"training.branch_from={baseline.folder}/checkpoints/epoch-0001"
    branch = train([source, *list_code_overrides(baseline.row), *QUIET.split()])
    baseline.assert_identical(branch, first_update=EPOCH_UPDATES + 1)
    assert hash_files(baseline.folder) == parent_files


def check_passive(baseline: Baseline) -> None:
    """Flip every switch that must not change training."""
    row = baseline.row
    for factor in PASSIVE_FACTORS:
        flipped = row | {factor: "on" if row[factor] == "off" else "off"}
        if not is_rejected(flipped):
            row = flipped
    folder = train(build_overrides(row))
    assert_same(read_training_state(folder), read_training_state(baseline.folder))


def read_training_state(folder: Path) -> dict[str, Any]:
    """Read the losses and the engine's final state, without the weight average."""
    losses = {key: loss for key, loss in read_losses(folder).items() if "ema_loss" not in key}
    engine = final_parts(folder)["engine"]
    engine.pop("ema", None)
    return {"losses": losses, "engine": engine}


def check_longer(baseline: Baseline) -> None:
    """Continue a run of half the length: extend a constant schedule, or share the trunk of a WSD schedule."""
    short = train(build_overrides(baseline.row, epochs=1))
    if baseline.row["schedule"] == "wsd":
        longer = train(baseline.overrides, short.with_name("longer"))
        has_shared = "starting from the trunk" in (longer / "run.log").read_text()
        assert has_shared or find_obstacle(compose_config(baseline.overrides))
    else:
        longer = train([*baseline.overrides, "training.extend=true"], short)
    assert_same(read_state(longer)["engine"], read_state(baseline.folder)["engine"])


def check_api(baseline: Baseline) -> None:
    config = llama_c4.compose(*baseline.overrides, *locate(reserve_folder()))
    baseline.assert_identical(llama_c4.train(config))


def check_saved_config(baseline: Baseline) -> None:
    folder = reserve_folder()
    run_command("train", "--config-path", str(baseline.folder), *locate(folder))
    baseline.assert_identical(folder)


def check_sweep(baseline: Baseline) -> None:
    """The second job of a sweep is not affected by the first."""
    folder = reserve_folder().with_name("lr0.01")
    overrides = build_overrides(baseline.row, "optim.lr=0.03,0.01")
    command = ["train", "-m", *overrides, f"run.output_dir={folder.parent}", "run.name=lr${optim.lr}"]
    if baseline.row["packed_launcher"] == "off":
        run_command(*command)
        baseline.assert_identical(folder)
        return
    with mock.patch("llama_c4.launch.sweeps.in_process.run_in_child_process", estimate_in_process):
        output = run_command(*command, "hydra/launcher=packed")
    assert "1 pack of 2" in output
    baseline.assert_close(folder)


def check_new_process(baseline: Baseline) -> None:
    """The result does not depend on what this process has run before."""
    folder = reserve_folder()
    command = ["train.py", *baseline.overrides, *locate(folder)]
    process = baseline.warm.start(command, cwd=Path.cwd(), environment=quiet_environment())
    assert process.wait() == 0, process.output()
    baseline.assert_identical(folder)


def check_ranks(baseline: Baseline) -> None:
    baseline.assert_close(train_on_two_ranks(baseline.overrides, baseline.warm))


def check_branch_on_ranks(baseline: Baseline) -> None:
    """Each of two ranks gets its own state back. The state's size does not depend on the number of ranks."""
    parent = train_on_two_ranks([*baseline.overrides, "training.checkpoint_policy=interval"], baseline.warm)
    source = f"training.branch_from={parent}/checkpoints/epoch-0001"
    branch = train_on_two_ranks([source, *list_code_overrides(baseline.row), *QUIET.split()], baseline.warm)
    assert_same(read_state(branch), read_state(parent))
    sizes = [read_json(folder / "result.json")["optimizer_state_bytes"] for folder in (parent, baseline.folder)]
    assert sizes[0] == sizes[1]


def check_micro_batch(baseline: Baseline) -> None:
    folder = train(build_overrides(baseline.row, "training.micro_batch_size=1"))
    baseline.assert_close(folder)


def check_init_from(baseline: Baseline) -> None:
    """A run that starts from the final weights inherits the model's settings, so it keeps the loss at a rate of 0."""
    kept = {factor: baseline.row[factor] for factor in ("length", "precision")}
    overrides = build_overrides(kept, f"training.init_from={baseline.folder}", "optim.lr=0", epochs=1)
    overrides = [override for override in overrides if not override.startswith("model.")]
    folder = train([*overrides, *list_code_overrides({"model": baseline.row["model"]})])
    loss = read_json(folder / "result.json")["loss"]
    assert loss == pytest.approx(baseline.final_losses[baseline.folder], abs=baseline.tolerance)


def check_evaluate(baseline: Baseline) -> None:
    for source, expected in baseline.final_losses.items():
        output = run_command("evaluate", str(source))
        (printed,) = re.findall(r"validation loss (\S+)", output)
        assert float(printed) == pytest.approx(expected, abs=1e-6)  # six decimals


def check_load(baseline: Baseline) -> None:
    """The loaded modules compute the function that was trained."""
    for source, expected in baseline.final_losses.items():
        loss = baseline.compute_validation_loss(llama_c4.load(source).model)
        assert loss == pytest.approx(expected, abs=baseline.tolerance)


def check_generate(baseline: Baseline) -> None:
    """Generation, which reads a prompt and then single tokens, has the logits of one pass through the modules."""
    loaded = llama_c4.load(baseline.folder)
    tokens = torch.tensor(GENERATED_TOKENS)
    decoder = build_decoder(loaded.language_model, capacity=len(tokens))
    pieces = [tokens[:PROMPT_LENGTH], *tokens[PROMPT_LENGTH:].split(1)]
    with torch.no_grad():
        decoded_logits = torch.stack([decoder.feed(piece) for piece in pieces])
        output = loaded.model(tokens.unsqueeze(0))
    logits = getattr(output, "logits", output)[0, PROMPT_LENGTH - 1 :]
    torch.testing.assert_close(decoded_logits, logits, rtol=0, atol=baseline.tolerance)


def check_export(baseline: Baseline) -> None:
    tolerance = max(baseline.tolerance, 1e-6)  # transformers computes norms and rotations in float32
    for source, expected in baseline.final_losses.items():
        loss = baseline.compute_validation_loss(export_to_transformers(source))
        assert loss == pytest.approx(expected, abs=tolerance)


@dataclass(frozen=True)
class Check:
    """An invariant and the rows for which it holds.

    Attributes:
        selection: The fixed selection checks one row with each of these levels. By default, it checks every row.
        unless: The check does not apply to a row with any of these traits.
        needs: The check applies only to a row with all of these traits.
    """

    run: Callable[[Baseline], None]
    selection: str = ""
    unless: Trait = Trait.NONE
    needs: Trait = Trait.NONE

    def applies_to(self, row: Row) -> bool:
        traits = collect_traits(row)
        return self.needs in traits and not self.unless & traits


DEPENDS_ON_SPLIT = Trait.DROPOUT | Trait.STATEFUL | Trait.AMPLIFIES_ROUNDING

CHECKS = {
    "learning": Check(check_learning),
    "resume": Check(check_resume),
    "load": Check(check_load, unless=Trait.INDEPENDENT),
    "generate": Check(check_generate, unless=Trait.INDEPENDENT),
    "resume_flag": Check(check_resume_flag, "engine:diloco"),
    "branch": Check(
        check_branch, "optim:muon optim:soap callback engine:full_batch engine:awc engine:rule engine:separate_streams"
    ),
    "passive": Check(
        check_passive, "engine:sync engine:awc engine:full_batch model:attention_dropout model:running_mean"
    ),
    "longer": Check(check_longer, "engine:sync engine:awc schedule:wsd", unless=Trait.FIXED_BUDGET),
    "init_from": Check(
        check_init_from, "model:custom engine:awc", unless=Trait.STATEFUL | Trait.BALANCED | Trait.INDEPENDENT
    ),
    "evaluate": Check(check_evaluate, "precision:bfloat16 engine:awc optim:schedule_free model:running_mean"),
    "export": Check(check_export, "model:transformers engine:awc", unless=Trait.NO_EXPORT | Trait.INDEPENDENT),
    "api": Check(check_api, "precision:bfloat16"),
    "saved_config": Check(check_saved_config, "optim:custom"),
    "sweep": Check(check_sweep, "packed_launcher engine:awc"),
    "new_process": Check(check_new_process, "engine:awc"),
    "micro_batch": Check(check_micro_batch, "aux_loss", unless=DEPENDS_ON_SPLIT),
    "ranks": Check(check_ranks, "callback", unless=DEPENDS_ON_SPLIT | Trait.ONE_RANK),
    "branch_on_ranks": Check(check_branch_on_ranks, "optim:sharded", unless=Trait.WORKERS, needs=Trait.OPTIMIZER_CLASS),
}
