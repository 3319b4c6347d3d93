"""`training.init_from`: a run starts at update 0 from the weights of anything that `load` reads."""

import shutil
from pathlib import Path

import pytest
import torch
from hydra import compose, initialize_config_module

import llama_c4
from llama_c4.config.errors import CheckpointError, ConfigError, DataError, UserError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.stored import load_config
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.run.compose import compose_config
from llama_c4.storage.checkpoint.json_records import read_origin
from tests import custom_models
from tests.command_line import Command
from tests.end_to_end.packed.runs import GOSSIP, SEPARATE, packed_overrides
from tests.end_to_end.pretrained.tiny_model import COMMIT, Hub, edit_json, folder, hub
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.end_to_end.sources.runs import (
    EPOCH_1,
    FULL_BATCH,
    KEEP_EPOCHS,
    PARENT,
    TINY_RUN,
    corpus_overrides,
    fit,
    hash_files,
)
from tests.micro_run import remove_tokenizer, text_overrides

__all__ = ["folder", "hub"]  # fixtures

pytestmark = pytest.mark.slow

INIT = f"training.init_from={PARENT}"
NO_STEP = ["optim.lr=0", "run.name=null"]


def load_weights(path: Path | str, worker: int | None = None) -> dict[str, torch.Tensor]:
    return dict(llama_c4.load(path, worker).model.state_dict())


def test_every_engine_starts_from_the_weights_at_update_zero(base: list[str], micro_cache: Path) -> None:
    fit(*base, *KEEP_EPOCHS)
    expected, before = load_weights(PARENT), hash_files(PARENT)
    for overrides in base, [*base, *FULL_BATCH]:
        run = fit(*overrides, INIT, *NO_STEP)
        assert_same(load_weights(run), expected)
        assert records(run)[0]["update"] <= 2
    packed = fit(*packed_overrides(micro_cache, Path("outputs"), SEPARATE), INIT, *NO_STEP)
    for worker in range(3):
        assert_same(load_weights(packed, worker), expected)
    assert hash_files(PARENT) == before
    origin = read_origin(packed)
    assert origin is not None and (origin.kind, origin.update, origin.targets) == ("init", 0, 0)
    with pytest.raises(ConfigError, match=r"independent models.* Name one worker"):
        compose_config([f"training.init_from={packed}"])


def test_packed_source_gives_its_mean_or_one_worker(base: list[str], micro_cache: Path) -> None:
    fit(*packed_overrides(micro_cache, Path("outputs"), GOSSIP), *KEEP_EPOCHS)
    for suffix, worker in ("", None), ("/worker-002", 2):
        run = fit(*base, f"training.init_from={EPOCH_1}{suffix}", *NO_STEP)
        assert_same(load_weights(run), load_weights(EPOCH_1, worker))


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_initial_weights_as_the_source_reproduce_training_from_scratch(base: list[str], train: Command) -> None:
    """This holds on two ranks too, and with an optimizer whose state is new."""
    fit(*base, "optim.lr=0", "runtime.seed=1", "run.name=parent")
    same_data = ["runtime.data_seed=5", "runtime.processes=2"]
    for overrides in ["runtime.seed=1"], [INIT, "run.name=second"]:
        done = train(*base, *same_data, *overrides, cwd=Path.cwd())
        assert done.returncode == 0, done.stderr
    assert records(Path("outputs/second")) == records(Path("outputs/micro"))
    assert_same(*(final_parts(Path("outputs", name))["engine"] for name in ("second", "micro")))


def test_custom_model_starts_from_its_weights_and_buffers(micro_cache: Path) -> None:
    nano, recurrent = ([*custom_models.select(name), f"data.cache_dir={micro_cache}"] for name in ("Nano", "Recurrent"))
    fit(*nano, "run.name=parent")
    assert_same(load_weights(fit(*nano, INIT, *NO_STEP, "runtime.seed=3")), load_weights(PARENT))
    with pytest.raises(ConfigError, match=r"trained with model\._target_=tests\.custom_models\.Nano"):
        compose_config([INIT])
    with pytest.raises(CheckpointError, match="the weights do not fit the model"):
        fit(*recurrent, INIT, "run.name=other")
    assert not Path("outputs/other").exists()


def test_run_with_a_trained_tokenizer_gives_it_to_another_corpus() -> None:
    overrides = [*text_overrides(Path("corpus"), Path("cache"), Path("outputs")), "data.tokenizer=train"]
    overrides += ["data.eos_token='<|endoftext|>'", "run.name=parent"]
    llama_c4.prepare(compose_config(overrides))
    fit(*overrides)
    assert load_config(fit(*overrides, INIT, "run.name=same")).data == load_config(PARENT).data

    other = [INIT, *corpus_overrides("other"), *TINY_RUN]
    llama_c4.prepare(compose_config(other))
    run = fit(*other, "optim.lr=0")
    assert load_config(run).model == load_config(PARENT).model
    assert llama_c4.load(run).loss("the cat sat") == llama_c4.load(PARENT).loss("the cat sat")

    llama_c4.prepare(compose_config(text_overrides(Path("third"), Path("foreign"), Path("outputs"))))
    with pytest.raises(DataError, match=r"data\.cache_dir=foreign has another tokenizer than the source"):
        fit(INIT, "data.cache_dir=foreign", *TINY_RUN, "run.name=rejected")
    assert not Path("outputs/rejected").exists()

    shutil.rmtree("cache")
    next(Path("corpus").rglob("c4-train.00001*")).unlink()
    llama_c4.prepare(compose_config(overrides))
    with pytest.raises(DataError, match="has another tokenizer than the source"):
        fit(*overrides, INIT, "run.name=rejected")
    remove_tokenizer(PARENT)
    with pytest.raises(DataError, match="has trained its own tokenizer"):
        fit(*overrides, INIT, "run.name=rejected")


def test_checkpoint_and_its_export_have_the_same_digest(base: list[str], llama_c4: Command) -> None:
    fit(*base, *KEEP_EPOCHS)
    assert llama_c4("export", str(PARENT), "--to", "export", cwd=Path.cwd()).returncode == 0
    sources = [PARENT, PARENT / "final.pt", PARENT / "checkpoints/epoch-0004", "export", EPOCH_1]
    *same, earlier = (recipe_identity(compose_config([*base, f"training.init_from={path}"])) for path in sources)
    assert len(set(same)) == 1 and earlier not in same


@pytest.mark.release
def test_transformers_folder_may_move_or_vanish(folder: Path) -> None:
    data = [*corpus_overrides("corpus"), *TINY_RUN]
    command = [f"training.init_from={folder}", *data]
    llama_c4.prepare(compose_config(command))
    assert_same(load_weights(fit(*command, "optim.lr=0")), load_weights(folder))
    whole, stopped = fit(*command, "run.name=whole"), fit(*command, stop_at=0)
    folder.rename("moved")
    assert recipe_identity(compose_config(["training.init_from=moved", *data])) == recipe_identity(load_config(whole))
    assert fit(*command) == stopped
    assert_same(final_parts(stopped), final_parts(whole))
    with pytest.raises(ConfigError, match="does not exist"):
        compose_config([*command, "optim.lr=0.5"])


def test_hub_name_is_enough(hub: Hub) -> None:
    command = ["training.init_from=org/tiny", *corpus_overrides("corpus"), *TINY_RUN]
    assert "org--tiny" in llama_c4.prepare(compose_config(command)).name
    run = fit(*command, "optim.lr=0")
    assert_same(load_weights(run), load_weights(hub.folder))
    data = vars(load_config(run).data)
    assert (data["tokenizer"], data["tokenizer_revision"]) == ("org/tiny", COMMIT)
    origin = read_origin(run)
    assert origin is not None and (origin.path, origin.run_id, origin.recipe) == (None, None, None)


def test_unusable_model_is_rejected(folder: Path) -> None:
    source = f"training.init_from={folder}"

    def check(message: str, *overrides: str) -> None:
        with pytest.raises(UserError, match=message):
            fit(source, *overrides)

    check(r"architecture differs \(source → run\): .*model.num_layers: 1 → 8.*Remove the settings", "model=20m")
    check("recipe=modern unties the head", "recipe=modern")
    check("model.tie_embeddings: true → false", "model.tie_embeddings=false")
    check("no optimizer state", "training.init_from=null", f"training.branch_from={folder}")
    weights = folder / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-8])
    check(f"{source}: .*model.safetensors")
    edit_json(folder / "config.json", attention_dropout=0.1)
    check("attention_dropout=0.1")
    edit_json(folder / "config.json", rope_interleaved=True)
    check(f"(?s){source}: .*rope_interleaved")
    assert not Path("outputs").exists()


def test_context_may_not_exceed_a_sliding_window(folder: Path) -> None:
    edit_json(folder / "config.json", sliding_window=4)
    command = [f"training.init_from={folder}", *corpus_overrides("corpus"), *TINY_RUN, "model.context_length=8"]
    llama_c4.prepare(compose_config(command))
    with pytest.raises(ConfigError, match=r"model\.context_length=8: .*sliding_window=4"):
        fit(*command, "run.name=long")
    assert not Path("outputs/long").exists()


def test_config_of_a_hydra_application_inherits_too(base: list[str]) -> None:
    fit(*base, "lr_schedule=constant", "optim=sgd", *KEEP_EPOCHS)
    for overrides in [INIT], [f"training.branch_from={EPOCH_1}", "optim.lr=0.123"]:
        with initialize_config_module("llama_c4.conf", version_base=None):
            config = compose("train", overrides)
        assert to_run_config("train", config) == compose_config(overrides)
