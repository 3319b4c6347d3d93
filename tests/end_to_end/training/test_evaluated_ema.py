"""With evaluation.weights=ema, every validation loss and every loaded model is the EMA's, and training is unchanged."""

import copy
import json
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

import llama_c4
from llama_c4.analysis.recorded_loss import check_recorded_loss
from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity, select_settings
from llama_c4.results.report.answer import describe_run
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.checks.disk_space import estimate_disk_bytes
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.command_line import quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records, train_until

LENGTH = 16
BATCH_TOKENS = 128
NUM_UPDATES = 6
HALF_LIFE = 0.5
KEPT = f"training.ema_half_life={HALF_LIFE}"
SCORED = [KEPT, "evaluation.weights=ema"]
RECIPE = [
    f"training.total_tokens={NUM_UPDATES * BATCH_TOKENS}",
    f"training.epoch_tokens={3 * BATCH_TOKENS}",
    "lr_schedule=constant",
    "lr_schedule.warmup_steps=0",
    "optim.lr=0.02",
    "optim.beta2=0.98",
    "optim.weight_decay=0",
    "optim.grad_clip=null",
    "data.shuffle_blocks=false",
    "runtime.precision=float64",
    "evaluation.batch_size=128",
    "logging.log_every=1",
    "logging.progress=off",
]
ROUNDING = 1e-9  # in float64, for sums in another order
FULL_BATCH = ["trainer=full_batch", f"data.fixed_tokens={BATCH_TOKENS}", "data.shuffle_blocks=true"]


@pytest.fixture
def compose(micro):
    return lambda name, *overrides: compose_config([*micro, *RECIPE, f"run.name={name}", *overrides])


@pytest.fixture
def run(compose):
    def train(name, *overrides):
        config = compose(name, *overrides)
        assert run_training(config) == 0
        return Path(config.run.output_dir) / name

    return train


def compute_loss(model, token_ids):
    """Compute the mean cross-entropy of consecutive sequences. The last may be shorter."""
    tokens = torch.from_numpy(token_ids.astype("int64"))
    logits = [model(sequence[None])[0] for sequence in tokens[:-1].split(LENGTH)]
    return F.cross_entropy(torch.cat(logits), tokens[1:])


@pytest.fixture
def expected(run):
    """The validation loss and the weights of the average in a plain loop, which takes only the model and the tokens."""
    untrained = llama_c4.load(run("untrained", "optim.lr=0", f"training.total_tokens={BATCH_TOKENS}"))
    model = untrained.model.requires_grad_()
    cache = untrained.cache
    average = copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02, betas=(0.9, 0.98))
    for update in range(1, NUM_UPDATES + 1):
        compute_loss(model, cache.train.read(0, update * BATCH_TOKENS + 1)[-BATCH_TOKENS - 1 :]).backward()
        optimizer.step()
        optimizer.zero_grad()
        beta = 0.5 ** (1 / (HALF_LIFE * update)) if update > 1 else 0.0
        for averaged, parameter in zip(average.parameters(), model.parameters(), strict=True):
            averaged.data = beta * averaged.data + (1 - beta) * parameter.data

    validation = cache.validation.read(0, cache.validation.num_tokens)
    loss = compute_loss(average, validation).item()
    assert abs(loss - compute_loss(model, validation).item()) > 1e-3
    return loss, average.state_dict()


def test_the_loss_and_the_loaded_weights_match_a_plain_loop(run, expected, tmp_path):
    loss, weights = expected
    folder = run("scored", *SCORED, "training.checkpoint_policy=interval")
    assert main(["evaluate", str(folder)]) == 0
    summary = read_run(folder)
    losses = [summary.result["loss"], summary.result["ema_loss"], summary.evaluations[0]["loss"]]
    assert losses == pytest.approx([loss] * 3, abs=ROUNDING)
    assert f"{loss:.4f} nats per token with the weight EMA" in describe_run(summary)

    assert main(["export", str(folder), "--as", "safetensors", "--to", str(tmp_path / "weights")]) == 0
    assert main(["export", str(folder), "--as", "dataset", "--to", str(tmp_path / "dataset")]) == 0
    for path in (folder, folder / "ema", folder / "checkpoints/epoch-0002", tmp_path / "weights"):
        torch.testing.assert_close(llama_c4.load(path).model.state_dict(), weights, rtol=0, atol=ROUNDING)
    (published,) = (tmp_path / "dataset").rglob(f"step_{NUM_UPDATES:06d}/model.safetensors")
    assert_same(load_file(published), load_file(folder / "ema/model.safetensors"))


@pytest.mark.parametrize("sequences", [3, 24, 27], ids=["first_update", "evaluation", "mid_update"])
def test_a_resumed_run_equals_an_uninterrupted_run(run, compose, sequences):
    assert train_until(compose("resumed", *SCORED), sequences) == 75
    resumed = run("resumed", *SCORED)
    whole = run("whole", *SCORED)
    assert_same(final_parts(resumed), final_parts(whole))
    assert records(resumed) == records(whole)


@pytest.mark.slow
def test_two_ranks_match_a_plain_loop_also_after_a_resume(micro, compose, expected, warm, tmp_path):
    loss, weights = expected
    assert train_until(compose("resumed", *SCORED), 27) == 75
    for name in ("whole", "resumed"):
        overrides = [*micro, *RECIPE, *SCORED, f"run.name={name}"]
        ranks = warm.start_ranks(["train.py", *overrides], 2, environment=quiet_environment())
        assert [rank.wait() for rank in ranks] == [0, 0], [rank.output() for rank in ranks]
        folder = tmp_path / "runs" / name
        assert read_run(folder).result["loss"] == pytest.approx(loss, abs=ROUNDING)
        torch.testing.assert_close(llama_c4.load(folder).model.state_dict(), weights, rtol=0, atol=ROUNDING)


class Watch:
    """Records the weights that an observing callback sees. Its forward pass leaves the evaluation weights in place."""

    def on_update_end(self, run):
        run.log({"trained_sum": sum(p.sum().item() for p in run.model.parameters())})

    def on_train_end(self, run):
        torch.save(run.model.state_dict(), Path(run.folder, "seen.pt"))

    def on_validation_end(self, run):
        run.model(torch.zeros(1, LENGTH, dtype=torch.long))


@pytest.mark.parametrize(
    "overrides",
    [
        pytest.param([], id="adamw"),
        pytest.param(FULL_BATCH, id="full_batch"),
        pytest.param(["dynamics=basic", "runtime.precision=bfloat16"], id="dynamics", marks=pytest.mark.slow),
        pytest.param(["optim._target_=schedulefree.AdamWScheduleFree"], id="schedule_free", marks=pytest.mark.slow),
    ],
)
def test_training_is_the_same_with_either_weights(micro, tmp_path, overrides):
    recipe = [text for text in RECIPE if not text.startswith("optim.beta2")]
    recipe += [f"+callbacks.watch._target_={__name__}.Watch", "training.checkpoint_policy=interval", KEPT]
    for weights in ("trained", "ema"):
        config = compose_config([*micro, *recipe, *overrides, f"run.name={weights}", f"evaluation.weights={weights}"])
        assert run_training(config) == 0
    kept = tmp_path / "runs/trained"
    scored = tmp_path / "runs/ema"

    states = [final_parts(folder) for folder in (kept, scored)]
    for state in states:
        state["engine"].pop("evaluation_model", None)
    assert_same(*states)
    for before, after in zip(records(kept), records(scored), strict=True):
        if "ema_loss" in before:
            assert after["loss"] == after["ema_loss"] == before["ema_loss"] != before["loss"]
        elif before["kind"] != "dynamics_time":
            assert after == before
    assert_same(dict(torch.load(scored / "seen.pt")), dict(llama_c4.load(kept / "ema").model.state_dict()))


@pytest.mark.slow
def test_a_branch_continues_the_trained_weights_and_fine_tuning_starts_from_the_average(run):
    whole = run("whole", *SCORED)
    half = f"training.total_tokens={3 * BATCH_TOKENS}"
    scored_half = run("scored_half", *SCORED, half)
    for parent, overrides in ((scored_half, []), (run("kept_half", KEPT, half), SCORED)):
        branch = run(f"from_{parent.name}", f"training.branch_from={parent}", *overrides)
        assert_same(final_parts(branch)["engine"], final_parts(whole)["engine"])
        assert read_run(branch).final_loss == read_run(whole).final_loss

    branch = run("trained", f"training.branch_from={scored_half}", "evaluation.weights=trained")
    assert_same(dict(llama_c4.load(branch).model.state_dict()), final_parts(whole)["engine"]["model"])
    tuned = run("tuned", f"training.init_from={whole}", "optim.lr=0")
    assert read_run(tuned).final_loss == read_run(whole).final_loss


def test_evaluate_rejects_an_override_that_would_not_change_the_weights(run, capsys):
    kept = run("kept", KEPT)
    assert main(["evaluate", str(kept), "evaluation.weights=ema"]) == 2
    assert "evaluation.weights=ema: is fixed in training" in capsys.readouterr().err
    assert main(["evaluate", str(kept), "evaluation.weights=trained"]) == 0


@pytest.mark.slow
def test_comparisons_and_figures_state_which_weights_they_score(run, capsys):
    def compare(*arguments):
        capsys.readouterr()
        assert main(["compare", *map(str, arguments), "--json"]) == 0
        recipes = json.loads(capsys.readouterr().out)["recipes"]
        caveats = [caveat["text"] for recipe in recipes for caveat in recipe.get("caveats", ())]
        return [recipe["mean"] for recipe in recipes], " ".join(caveats)

    kept = run("kept", KEPT)
    short = run("short", "training.ema_half_life=0.1")
    scored = run("scored", *SCORED)
    result = read_run(kept).result
    losses, caveats = compare(kept, short)
    assert losses == [result["loss"]] * 2 and "ignore the EMA" in caveats
    losses, caveats = compare(kept, scored)
    assert set(losses) == {result["loss"], result["ema_loss"]} and "weight EMA" in caveats
    assert compare(kept, short, "--ema")[1] == ""
    assert compare(kept, scored, "--ema") == ([result["ema_loss"]] * 2, "")

    runs = [read_run(kept), read_run(short)]
    plain, ema, norm = (build_plot(runs, x="training.ema_half_life", y=y) for y in ("", "ema_loss", "grad_norm"))
    assert plain.title.startswith("Final loss against") and "loss of the EMA against" in ema.title
    assert "loss" not in f"{norm.title} {norm.caption}".lower()


def test_analysis_does_not_compare_the_trained_weights_with_a_loss_of_the_average(run):
    folder = run("scored", *SCORED, *FULL_BATCH, f"evaluation.sampled_train_tokens={BATCH_TOKENS}")
    loaded = llama_c4.load(folder)
    loaded.model.load_state_dict(final_parts(folder)["engine"]["model"])
    assert check_recorded_loss(folder, NUM_UPDATES, loaded.config, loaded.cache, loaded.model, loaded.runtime) is None


def test_only_the_new_value_is_part_of_the_recipe_and_takes_disk_space():
    kept = compose_config([KEPT, "evaluation.weights=trained"])
    scored = compose_config(SCORED)
    assert "evaluation.weights" not in select_settings(kept, "recipe")
    assert recipe_identity(scored) != recipe_identity(kept)
    assert estimate_disk_bytes(scored) == estimate_disk_bytes(kept) * 6 // 5
