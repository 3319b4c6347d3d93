"""The FLOPs of user code are counted again on the trained model, without any effect on the run."""

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import TrainingError
from llama_c4.model.family import get_family
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.train import run_training
from llama_c4.storage.checkpoint.run_folder import RunFolder
from llama_c4.tuning.timing import read_timing
from tests.changing_code import DEEPENED, REPEATING, select_callback
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow

WIDTH, LENGTH, VOCABULARY = 16, 16, 64
# Multiply-adds per token. Each is 2 FLOPs in the forward pass, and 2 for each of the two gradients.
MATRICES = 4 * WIDTH**2 + 3 * WIDTH * 32
LAYER = MATRICES + 2 * LENGTH * WIDTH
HEAD = WIDTH * VOCABULARY
SHALLOW, DEEP = 6 * (LAYER + HEAD), 6 * (3 * LAYER + HEAD)


@pytest.fixture
def overrides(micro_cache, tmp_path):
    budget = ["training.total_tokens=512", "training.epoch_tokens=512", "training.micro_batch_size=4"]
    return [*micro_overrides(micro_cache, tmp_path), *budget, "logging.progress=off"]


def read_flops(folder):
    run = read_run(folder)
    return run.flops_per_token, run.final_flops_per_token, run.has_exact_flops


def test_a_changed_count_is_an_estimate_with_both_figures_also_after_a_resume(overrides, tmp_path):
    whole = llama_c4.train(llama_c4.compose(*overrides, *DEEPENED, "run.name=whole"))
    assert read_flops(whole) == (SHALLOW, DEEP, False)
    message = f"{SHALLOW:,} FLOPs per token are an estimate: the trained model needs {DEEP:,}"
    assert message in (whole / "run.log").read_text()

    config = llama_c4.compose(*overrides, *DEEPENED)
    assert run_training(config, stop=StopAt(2)) == 75
    assert read_run(tmp_path / "micro").update == 3
    assert read_flops(llama_c4.train(config)) == (SHALLOW, DEEP, False)


def test_a_callback_makes_equal_counts_an_estimate(overrides):
    folder = llama_c4.train(llama_c4.compose(*overrides, REPEATING, *select_callback("DeepenBriefly")))
    assert read_flops(folder) == (SHALLOW, SHALLOW, False)


def test_a_count_is_exact_only_once_the_trained_model_confirms_it(overrides, tmp_path):
    config = llama_c4.compose(*overrides, REPEATING, *select_callback("LogCovariance", affects_training=False))
    assert run_training(config, stop=StopAt(1)) == 75
    assert read_flops(tmp_path / "micro") == (SHALLOW, None, False)
    assert read_flops(llama_c4.train(config)) == (SHALLOW, SHALLOW, True)


@pytest.mark.parametrize(
    ("code", "change"),
    [
        (select_callback("Freeze"), -2 * MATRICES),
        (["+aux_losses.late._target_=tests.changing_code.penalize_later"], 4 * VOCABULARY**2),
    ],
)
def test_code_around_a_built_in_model_changes_its_formula(overrides, code, change):
    config = llama_c4.compose(*overrides, *code)
    formula = get_family(config.model).flops_per_token
    assert read_flops(llama_c4.train(config)) == (formula, formula + change, False)


@pytest.mark.parametrize(
    ("name", "affects_training", "batch_callbacks"),
    [("AddSequences", True, ["mine"]), ("ReadBatch", False, None), ("Freeze", True, None)],
)
def test_only_a_callback_that_can_replace_batches_is_recorded(overrides, name, affects_training, batch_callbacks):
    callback = select_callback(name, affects_training=affects_training)
    run = read_run(llama_c4.train(llama_c4.compose(*overrides, *callback)))
    assert (run.batch_callbacks, run.has_exact_flops) == (batch_callbacks, not affects_training)


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_two_ranks_count_a_model_that_communicates(overrides, tmp_path, train):
    done = train(*overrides, *DEEPENED, "model.communicates=true", "runtime.processes=2")
    assert done.returncode == 0, done.stderr
    assert read_flops(tmp_path / "micro") == (SHALLOW, DEEP, False)


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_two_ranks_count_a_depth_that_only_one_of_them_draws(overrides, tmp_path, train):
    done = train(*overrides, "model._target_=tests.changing_code.SharedRandomDepth", "runtime.processes=2")
    assert done.returncode == 0, done.stderr
    flops, final_flops, is_exact = read_flops(tmp_path / "micro")
    assert SHALLOW < flops == final_flops < DEEP and not is_exact
    assert "mean of 16" in (tmp_path / "micro/run.log").read_text()


def test_a_comparison_gives_the_trainable_parameters_of_a_partly_frozen_model(overrides, capsys):
    plain = llama_c4.train(llama_c4.compose(*overrides, REPEATING, "run.name=plain"))
    adapted = llama_c4.train(llama_c4.compose(*overrides, "model._target_=tests.changing_code.Adapted"))
    trainable = HEAD + WIDTH + WIDTH**2  # the tied embedding, the final norm and the adapter
    assert read_run(plain).trainable_parameters is None
    assert read_timing(adapted, None).trainable_parameters == trainable  # a study's copy
    assert main(["compare", str(plain), str(adapted)]) == 0
    assert f"({trainable:,} trainable)" in " ".join(capsys.readouterr().out.split())


def test_the_count_changes_nothing_else(overrides, monkeypatch):
    def train(name):
        torch.manual_seed(0)
        folder = llama_c4.train(llama_c4.compose(*overrides, *DEEPENED, f"run.name={name}"))
        return final_parts(folder), records(folder), read_run(folder).final_loss, torch.get_rng_state()

    counted = train("counted")
    monkeypatch.setattr("llama_c4.run.replica.recount_flops", lambda *_: (None, "skipped"))
    assert_same(counted, train("skipped"))


def test_a_failed_count_leaves_the_result_and_an_estimate(overrides):
    folder = llama_c4.train(llama_c4.compose(*overrides, REPEATING, *select_callback("BreakModel")))
    assert read_run(folder).state == "finished" and read_flops(folder) == (SHALLOW, None, False)
    assert "counting them on the trained model failed with TypeError" in (folder / "run.log").read_text()


def test_a_kill_during_the_count_leaves_the_result_and_an_estimate(overrides, monkeypatch, tmp_path):
    def kill(*_):
        raise SystemExit(137)

    monkeypatch.setattr("llama_c4.run.replica.recount_flops", kill)
    with pytest.raises(SystemExit):
        run_training(llama_c4.compose(*overrides, REPEATING))
    run = read_run(tmp_path / "micro")
    assert (run.state, run.has_exact_flops) == ("finished", False) and run.final_loss is not None


def test_a_full_disk_after_the_count_leaves_the_result_and_an_estimate(overrides, monkeypatch):
    write_environment = RunFolder.write_environment

    def write_only_before_training(folder, environment):
        if "final_flops_per_token" in environment:
            raise TrainingError("No space left on device")
        write_environment(folder, environment)

    monkeypatch.setattr(RunFolder, "write_environment", write_only_before_training)
    folder = llama_c4.train(llama_c4.compose(*overrides, REPEATING))
    assert read_run(folder).state == "finished" and read_flops(folder) == (SHALLOW, None, False)
    assert "was not saved (No space left on device)" in (folder / "run.log").read_text()
