"""`training.branch_from`: a branch continues its parent exactly, with its own settings."""

import re
import shutil
import signal
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.config.identity import recipe_identity, select_settings
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config
from llama_c4.data.cache import TokenCache
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob
from llama_c4.run.train import run_training
from llama_c4.storage.checkpoint.json_records import read_origin
from llama_c4.storage.checkpoint.run_folder import read_status
from tests import custom_models
from tests.command_line import Command, Start
from tests.data.small_corpus import write_corpus
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records, train_pack
from tests.end_to_end.sources.runs import EPOCH_1, FULL_BATCH, KEEP_EPOCHS, PARENT, assert_continues, fit, hash_files
from tests.micro_run import text_overrides
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

BRANCH = f"training.branch_from={EPOCH_1}"
TORCH_ADAM = ["optim._target_=torch.optim.Adam", "optim.betas=[0.8,0.9]"]


def select(name: str, base: list[str], cache: Path) -> list[str]:
    if name == "gossip":
        return packed_overrides(cache, Path("outputs"), GOSSIP)
    return [*base, *FULL_BATCH] if name == "full_batch" else base


@release_after_first_case
@pytest.mark.parametrize("name", ["sync", "gossip"])
def test_constant_branched_to_wsd_equals_wsd_despite_kills(
    name: str, base: list[str], micro_cache: Path, start: Start
) -> None:
    overrides = select(name, base, micro_cache)
    whole = fit(*overrides, "lr_schedule=wsd", "lr_schedule.decay_fraction=0.5", "run.name=whole")
    half = f"training.total_tokens={compose_config(overrides).training.total_tokens // 2}"  # type: ignore[operator]
    fit(*overrides, "lr_schedule=constant", half, *KEEP_EPOCHS)
    budget = f"training.total_tokens={load_config(whole).training.total_tokens}"
    command = [BRANCH, "lr_schedule=wsd", "lr_schedule.decay_fraction=0.5", budget, "runtime.threads=1"]
    assert_continues(fit(*command, "run.name=uninterrupted"), whole, 5)

    # The first kill comes before any update, and the source is gone from then on.
    for update, minutes in (5, 10), (8, 0), (16, 0):
        process = start(
            *command,
            f"training.rescue.every_minutes={minutes}",
            cwd=Path.cwd(),
            pauses_at=Path(f"outputs/*/rescue/update-{update:08d}-*.pt").absolute(),
        )
        process.wait_until_paused()
        process.send_signal(signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
        shutil.rmtree(PARENT, ignore_errors=True)
    (branch,) = Path("outputs").glob("llama-*")
    assert start("--resume", str(branch), cwd=Path.cwd()).wait() == 0
    assert_continues(branch, whole, 5)


@pytest.mark.parametrize("name", ["sync", "full_batch"])
def test_branch_of_a_run_stopped_mid_update_repeats_that_update(name: str, base: list[str], micro_cache: Path) -> None:
    overrides = select(name, base, micro_cache)
    fit(*overrides, "run.name=parent", stop_at=9)
    (checkpoint,) = PARENT.glob("rescue/*.pt")
    assert torch.load(checkpoint, weights_only=True)["index"]["progress"]["micro_step"] > 0
    branch = fit(f"training.branch_from={PARENT}")
    assert_continues(branch, fit(*overrides), 2)


def test_changed_hyperparameters_take_effect(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    frozen = fit(BRANCH, "optim.lr=0")
    start = torch.load(f"{EPOCH_1}/state.pt", weights_only=True)["parts"]["engine"]
    assert_same(final_parts(frozen)["engine"]["model"], start["model"])
    changes = ["optim.beta1=0.5", "optim.weight_decay=0.5", "runtime.seed=7", "model.rope_theta=10"]
    losses = {records(folder)[-1]["loss"] for folder in (PARENT, *(fit(BRANCH, change) for change in changes))}
    assert len(losses) == 1 + len(changes)


def test_branch_with_another_batch_size_continues_at_the_same_token(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    first = records(fit(BRANCH, "training.batch_tokens=64", "logging.log_every=1"))[0]
    assert (first["update"], first["targets"]) == (10, 560 + 64)  # 35 sequences are nine updates of four


def test_gossip_graph_may_change(micro_cache: Path) -> None:
    fit(*select("gossip", [], micro_cache), *KEEP_EPOCHS)
    assert records(fit(BRANCH, "topology.name=complete"))[-1]["loss"] != records(PARENT)[-1]["loss"]


@pytest.mark.release
def test_custom_optimizer_keeps_its_state_but_takes_the_new_arguments(base: list[str]) -> None:
    """Without weight decay, torch's Adam and the built-in AdamW have the same update rule."""
    fit(*base, *TORCH_ADAM, "optim.weight_decay=0", *KEEP_EPOCHS)
    with pytest.raises(ConfigError, match=r"trained with optim\._target_=torch\.optim\.Adam.* never runs code"):
        compose_config([BRANCH])
    assert_continues(fit(BRANCH, *TORCH_ADAM), PARENT, 5)
    changed = fit(BRANCH, TORCH_ADAM[0], "optim.betas=[0.0,0.5]")
    built_in = ["optim.weight_decay=0", "optim.beta1=0.8", "optim.beta2=0.9"]
    fit(*base, *built_in, *KEEP_EPOCHS, "run.name=adamw")
    expected = fit("training.branch_from=outputs/adamw/checkpoints/epoch-0001", "optim.beta1=0", "optim.beta2=0.5")
    torch.testing.assert_close(*(final_parts(run)["engine"]["model"] for run in (changed, expected)))
    assert records(changed)[-1]["loss"] != pytest.approx(records(PARENT)[-1]["loss"], abs=1e-4)


def test_arguments_of_a_second_optimizer_are_inherited(base: list[str]) -> None:
    target = "+optim.groups.norm._target_=torch.optim.SGD"
    fit(*base, target, "+optim.groups.norm.momentum=0.5", "+optim.groups.norm.lr_ratio=2", *KEEP_EPOCHS)
    group = compose_config([BRANCH, target]).optim.groups["norm"]
    assert (group.init_args, group.lr_ratio) == ({"momentum": 0.5}, 2)


@pytest.mark.release
def test_custom_model_with_dropout_and_buffers(micro_cache: Path) -> None:
    model = custom_models.select("Stateful")
    fit(*model, f"data.cache_dir={micro_cache}", *KEEP_EPOCHS)
    assert_continues(fit(BRANCH, model[0]), PARENT, 2)
    with pytest.raises(ConfigError, match=r"model\.class_path: .*Stateful → .*Irregular"):
        fit(BRANCH, custom_models.select("Irregular")[0])


def test_callback_keeps_its_state(base: list[str]) -> None:
    callback = "callbacks.average._target_=tests.end_to_end.extensions.plugins.Average"
    fit(*base, callback, *KEEP_EPOCHS)
    fit(BRANCH, callback, stop_at=0)
    assert_continues(fit(BRANCH, callback), PARENT, 5)


def test_branch_from_a_wsd_trunk_file(base: list[str]) -> None:
    fit(*base, "lr_schedule=wsd", "lr_schedule.decay_fraction=0.5", "training.share_trunk=true", "run.name=parent")
    assert_continues(fit(f"training.branch_from={PARENT}/trunk.pt"), PARENT, 10)


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_two_ranks_continue_their_parent(base: list[str], train: Command) -> None:
    for overrides in [*base, *KEEP_EPOCHS], [BRANCH, "run.name=branch", "runtime.threads=1"]:
        done = train(*overrides, "runtime.processes=2", cwd=Path.cwd())
        assert done.returncode == 0, done.stderr
    assert_continues(Path("outputs/branch"), PARENT, 5)


@pytest.mark.release
def test_lanes_of_a_pack_branch_like_single_runs(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    jobs = [PackJob(lr, compose_config([BRANCH, f"optim.lr={lr}", f"run.name={lr}x"])) for lr in ("0.01", "0.002")]
    assert set(train_pack(jobs, stop=StopAt(7)).values()) == {75}
    singles = [fit(BRANCH, f"optim.lr={job.label}") for job in jobs]
    shutil.rmtree(PARENT)
    assert set(train_pack(jobs, stop=StopAt(None)).values()) == {0}
    for job, single in zip(jobs, singles, strict=True):
        lane = Path(f"outputs/{job.label}x")
        assert [row["loss"] for row in records(lane)] == pytest.approx([row["loss"] for row in records(single)])


@pytest.mark.release
def test_sweep_over_branch_points(base: list[str], train: Command) -> None:
    fit(*base, *KEEP_EPOCHS)
    done = train("-m", f"{BRANCH},{PARENT}/checkpoints/epoch-0002", "runtime.threads=1", cwd=Path.cwd())
    assert done.returncode == 0, done.stderr
    origins = {folder: origin for folder in Path("outputs").iterdir() if (origin := read_origin(folder))}
    assert sorted(origin.update for origin in origins.values()) == [5, 10]
    for folder, origin in origins.items():
        assert_continues(folder, PARENT, origin.update)


def test_origin_describes_the_chain_of_parents(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    child = fit(BRANCH, "optim.lr=0.001", "training.checkpoint_policy=interval")
    grandchild = fit(f"training.branch_from={child}/checkpoints/epoch-0003")
    origin = read_origin(grandchild)
    assert origin is not None and origin.origin == read_origin(child) and read_origin(PARENT) is None
    assert (origin.kind, origin.update, origin.targets, origin.path) == ("branch", 15, 1680, str(child.resolve()))
    assert origin.run_id == read_status(child)["run_id"] != read_status(grandchild)["run_id"]
    assert origin.recipe == select_settings(load_config(child), "recipe")
    assert origin.digest == load_config(grandchild).training.source_digest
    shutil.rmtree(PARENT)
    shutil.rmtree(child)
    assert llama_c4.load(grandchild).path == grandchild / "final.pt"


def test_recipe_has_the_content_of_the_source_and_not_its_path(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    shutil.copytree(EPOCH_1, "moved")
    sources = [EPOCH_1, "moved", "moved/state.pt", f"{PARENT}/checkpoints/epoch-0002"]
    configs = [compose_config([f"training.branch_from={source}"]) for source in sources]
    first, moved, file, later = map(recipe_identity, configs)
    assert first == moved == file and len({first, later, recipe_identity(load_config(PARENT))}) == 3
    config = compose_config([BRANCH, "optim.lr=0.0056", "lr_schedule=wsd"])
    assert compose_config(to_overrides(config)) == config


def test_changed_source_is_never_mixed_up(base: list[str], caplog: pytest.LogCaptureFixture) -> None:
    fit(*base, *KEEP_EPOCHS)
    source = "training.branch_from=latest.pt"
    shutil.copy(f"{EPOCH_1}/state.pt", "latest.pt")
    queued, first = compose_config([source, "optim.lr=0.001"]), fit(source, stop_at=3)
    shutil.copy(PARENT / "checkpoints/epoch-0002/state.pt", "latest.pt")
    with pytest.raises(CheckpointError, match="its content has changed since this run was configured"):
        run_training(queued)
    second = fit(source)
    assert second != first and f"use --resume {first}" in caplog.text
    Path("latest.pt").unlink()
    with pytest.raises(ConfigError, match="2 versions of this source"):
        compose_config([source])
    assert run_training(load_config(first), resume=first) == 0
    assert_continues(first, PARENT, 5)
    assert set(Path("outputs").iterdir()) == {PARENT, first, second}


REJECTED = {
    "model.hidden_size=32": r"architecture differs \(source → run\): .*model.hidden_size: 16 → 32",
    "model.context_length=8": "model.context_length: 16 → 8",
    "optim=sgd": "optim.name: adamw → sgd",
    "runtime.precision=float64": "runtime.precision: float32 → float64",
    "topology=identity": "topology.num_workers: absent → ",
    "training.total_tokens=560": "nothing is left to train",
    "training.epoch_tokens=2240": "in the middle of an update.* training.epoch_tokens to 560",
    "run.name=parent run.on_finished=restart": "in the source's run folder",
    f"training.init_from={EPOCH_1}": "a run has only one source",
    "training.branch_from=outputs/typo": "training.branch_from=outputs/typo: .*does not exist",
    "training.branch_from=truncated.pt": "training.branch_from=truncated.pt: .*is truncated",
    "training.branch_from=weights": "no optimizer state or data position that llama_c4 can resume",
}


def test_unusable_branch_is_rejected_and_leaves_nothing(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    Path("truncated.pt").write_bytes((PARENT / "final.pt").read_bytes()[:-100])
    shutil.copytree(EPOCH_1, "weights", ignore=shutil.ignore_patterns("state.pt"))
    before = hash_files(Path("outputs"))
    for overrides, message in REJECTED.items():
        with pytest.raises(ConfigError, match=message) as error:
            fit(BRANCH, *overrides.split())
        assert len(error.value.messages) == 1
    assert hash_files(Path("outputs")) == before and list(Path("outputs").iterdir()) == [PARENT]


def test_stored_config_never_reaches_a_resolver(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    shutil.copytree(EPOCH_1, "weights", ignore=shutil.ignore_patterns("state.pt"))
    file = Path("weights/config.yaml")
    file.write_text(file.read_text().replace("name: parent", "name: '${oc.env:HOME}'"))
    with pytest.raises(ConfigError, match="cannot be inherited"):
        compose_config(["training.init_from=weights"])


def test_resuming_with_other_settings_suggests_a_branch(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    with pytest.raises(CheckpointError, match=f"training.branch_from={PARENT}"):
        fit(*base, *KEEP_EPOCHS, "optim.lr=0.001")


def test_messages_about_a_smaller_corpus_account_for_the_skipped_tokens(capsys: pytest.CaptureFixture[str]) -> None:
    parent = [*text_overrides(Path("large"), Path("cache"), Path("outputs")), "training.total_tokens=1120"]
    llama_c4.prepare(compose_config(parent))
    fit(*parent, *KEEP_EPOCHS)
    corpus = [f"data.files={write_corpus(Path('small'), documents=14).files}", "data.cache_dir=small_cache"]
    overrides = [f"training.branch_from={PARENT}", *corpus, "training.total_tokens=1360", "run.name=branch"]
    capsys.readouterr()
    assert main(["prepare", *overrides]) == 0
    assert re.findall(r"training\.total_tokens=(\d+)", capsys.readouterr().out) == ["1360"]
    num_tokens = TokenCache.open(Path("small_cache")).train.num_tokens
    assert 680 < num_tokens < 1120

    # The branch adds only 240 tokens, but it starts beyond the end of the corpus, so no budget fits.
    for known_overrides in (overrides, None):
        with pytest.raises(DataError, match=r"first 1120 tokens.*data\.passes=2.*init_from") as caught:
            open_run_inputs(compose_config(overrides), known_overrides)
        assert "total_tokens" not in str(caught.value)
    earlier_branch = [*overrides, BRANCH]
    with pytest.raises(DataError, match=r"first 560 tokens.*training\.total_tokens=") as caught:
        open_run_inputs(compose_config(earlier_branch), earlier_branch)
    (budget,) = re.findall(r"training\.total_tokens=\d+", str(caught.value))
    open_run_inputs(compose_config([*earlier_branch, budget]), None)

    branch = fit(*overrides, "data.passes=2")
    assert f"training reads {100 * 240 / num_tokens:.3g}% of the training tokens" in (branch / "run.log").read_text()
