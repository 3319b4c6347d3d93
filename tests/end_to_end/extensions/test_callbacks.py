"""Callbacks observe a run without changing it, and resume exactly."""

from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.storage.metrics.records import select_scalars
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.tiers import release_after_first_case

PLUGINS = "tests.end_to_end.extensions.plugins"
TRACER = f"+callbacks.trace._target_={PLUGINS}.Tracer"
SHORT = ["training.total_tokens=512", "training.epoch_tokens=256", "logging.log_every=1", "logging.progress=off"]
SHORT += ["evaluation.batch_size=128"]  # a validation is repeated after a stop, so it must poll only once


def meddler(what, *, declared=True):
    return [f"callbacks.m={{_target_:{PLUGINS}.Meddler,what:{what},affects_training:{declared}}}"]


@pytest.fixture
def run(micro):
    def train(name, *overrides, stop_after=None):
        config = compose_config([*micro, *SHORT, f"run.name={name}", *overrides])
        assert any(run_training(config, stop=StopAt(stop_after)) == 0 for _ in range(30))
        return Path(config.run.output_dir) / name

    return train


@pytest.mark.slow
def test_an_observer_sees_the_run_and_leaves_it_unchanged(run):
    plain, observed = run("plain"), run("observed", TRACER)
    assert_same(final_parts(plain), final_parts(observed))
    assert [row for row in records(observed) if row["kind"] != "trace"] == records(plain)

    traced, state = [row for row in records(observed) if row["kind"] == "trace"], torch.load(observed / "final.pt")
    trained = [row for row in records(plain) if row["kind"] == "train"]
    updates = [row for row in traced if "reported/loss" in row]
    for name in ("loss", "lr", "grad_norm"):
        assert [row[f"reported/{name}"] for row in updates] == pytest.approx([row[name] for row in trained], rel=1e-12)
    assert [row["grad_norm"] for row in updates] == pytest.approx([row["grad_norm"] for row in trained], rel=1e-5)
    validations = [row["loss"] for row in records(plain) if row["kind"] == "validation"]
    assert [row["validation_loss"] for row in traced if "validation_loss" in row] == validations
    assert traced[-1] == {"kind": "trace", "update": 4, "targets": 512, "final_loss": records(plain)[-1]["loss"]}
    assert updates[0]["calls"] == 3.5  # the mean over start, three micro-batches, step and end
    assert len({row["random"] for row in updates}) == 4 and "observer.callbacks" in state["parts"]


def test_all_metric_names_reach_the_dashboards():
    assert select_scalars({"kind": "norms", "update": 1, "a/b/c": 2.0}) == {"norms/a/b/c": 2.0}


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("trainer", [[], ["trainer=full_batch", "data.fixed_tokens=128"]], ids=["sync", "full_batch"])
def test_callbacks_and_losses_resume_exactly_from_every_stop(run, trainer):
    loss = ["aux_losses.z.weight=0.1", f"aux_losses.z._target_={PLUGINS}.z_loss"]
    overrides = [TRACER, *meddler("gradients"), *loss, f"aux_losses.n._target_={PLUGINS}.NormPenalty", *trainer]
    whole, stopped = run("whole", *overrides), run("stopped", *overrides, stop_after=3)
    assert len((stopped / "lineage.jsonl").read_text().splitlines()) > 4
    assert_same(final_parts(whole), final_parts(stopped))
    assert records(whole) == records(stopped)


@pytest.mark.slow
def test_state_that_on_train_start_creates_is_restored(run):
    average = f"callbacks.average._target_={PLUGINS}.Average"
    whole, stopped = run("whole", average), run("stopped", average, stop_after=6)
    assert records(whole) == records(stopped) and "callbacks.average" not in (stopped / "run.log").read_text()


@pytest.mark.slow
def test_state_that_cannot_be_saved_stops_the_run_before_the_first_update(run, tmp_path):
    with pytest.raises(TrainingError, match=r"state_dict\(\).lock"):
        run("micro", f"callbacks.a._target_={PLUGINS}.Unsaveable")
    assert records(tmp_path / "runs/micro") == []


@pytest.mark.slow
def test_an_observer_gets_the_evaluation_weights_at_the_end(run):
    folder = run("micro", "optim=schedule_free", f"callbacks.a._target_={PLUGINS}.Saver", TRACER)
    saved = torch.load(folder / "saved.pt")
    torch.testing.assert_close(saved, llama_c4.load(folder).model.state_dict(), rtol=0, atol=0)
    assert not torch.equal(saved["norm.weight"], final_parts(folder)["engine"]["model"]["norm.weight"])
    assert_same(final_parts(folder)["engine"], final_parts(run("plain", "optim=schedule_free"))["engine"])


@pytest.mark.slow
def test_a_gradient_hook_fires_or_is_rejected(run):
    hook = f"callbacks.hook._target_={PLUGINS}.GradientHook"
    assert len([row for row in records(run("sync", hook)) if row["kind"] == "hook"]) == 4
    with pytest.raises(TrainingError, match="register_post_accumulate_grad_hook"):
        run("full", hook, "trainer=full_batch", "data.fixed_tokens=128")


@pytest.mark.slow
def test_an_observer_can_be_added_and_removed_on_resume(run, micro):
    for overrides in ([], [TRACER]):
        assert run_training(compose_config([*micro, *SHORT, *overrides]), stop=StopAt(5)) == 75
    resumed = run("micro")
    assert_same(final_parts(resumed), final_parts(run("plain")))
    assert {row["update"] for row in records(resumed) if row["kind"] == "trace"} == {2}


@pytest.mark.slow
@pytest.mark.parametrize("what", ["weights", "gradients", "attributes", "hyperparameters"])
def test_changing_the_run_must_be_declared(run, what):
    with pytest.raises(TrainingError, match=rf"{what}.*callbacks\.m\.affects_training=true"):
        run("undeclared", *meddler(what, declared=False))
    assert records(run("declared", *meddler(what)))[-1]["loss"] != records(run("plain"))[-1]["loss"]


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        (f"callbacks.a._target_={PLUGINS}.Misspelled", r"on_update_end\?"),
        (f"callbacks.a._target_={PLUGINS}.Lightning", r"on_train_start\(self, run\)"),
        (f"callbacks.a._target_={PLUGINS}.HalfStateful", "load_state_dict"),
        (f"callbacks.a._target_={PLUGINS}.Meddler", "callbacks.a.what"),
        (f"callbacks.train._target_={PLUGINS}.Tracer", "callbacks.train"),
        ("callbacks.a._target_=llama_c4.Callback", "on_update_end"),
        ("callbacks.a._target_=hydra.experimental.callbacks.LogJobReturnCallback", "hydra.callbacks.a"),
        (f"aux_losses.a._target_={PLUGINS}.Learnable", "parameters"),
        ("aux_losses.a._target_=torch.nn.MSELoss", "logits, outputs"),
        ("lr_schedule._target_=torch.optim.lr_scheduler.StepLR", "lr_schedule.step_size"),
    ],
)
def test_unusable_extensions_are_rejected_before_a_folder_is_created(micro, override, expected):
    config = compose_config([*(o for o in micro if not o.startswith("lr_schedule")), override])
    with pytest.raises(ConfigError, match=expected):
        run_training(config)
    assert not (Path(config.run.output_dir) / "micro").exists()
