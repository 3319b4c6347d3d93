"""A source neither replaces the user's choices nor runs code, and is neither moved nor continued misleadingly."""

import json
import math
import shutil
from pathlib import Path

import hydra
import pytest

from llama_c4.config.composition.hydra_files import get_version_base_kwargs
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.log import log_once
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from llama_c4.run.sources.start import open_start
from tests.config.composition.plain_hydra import compose_plain
from tests.end_to_end.sources.runs import EPOCH_1, KEEP_EPOCHS, PARENT, fit

pytestmark = pytest.mark.slow

BRANCH, INIT = f"training.branch_from={EPOCH_1}", f"training.init_from={EPOCH_1}"


def test_recorded_origin_never_runs_code(base: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path.cwd())
    Path("planted.py").write_text("open('imported', 'w').close()")
    fit(*base, *KEEP_EPOCHS)
    command = [*base, INIT, "run.name=child"]
    file = fit(*command, stop_at=0) / "origin.json"
    expected, origin = compose_config(command), json.loads(file.read_text())
    shutil.rmtree(PARENT)
    model = {"name": "custom", "class_path": "planted.Model", "init_args": {}, "vocab_size": 64, "context_length": 16}
    model |= {"num_parameters": 1, "num_embedding_parameters": 0}
    for recipe in None, origin["recipe"]:
        file.write_text(json.dumps(origin | {"recipe": recipe, "config": origin["config"] | {"model": model}}))
        with pytest.raises(ConfigError, match=r"model\._target_=planted\.Model.* never runs code"):
            compose_config([INIT, "run.name=child"])
    file.write_text(json.dumps(origin | {"tokenizer": {"name": "custom", "class_path": "planted.Corpus"}}))
    assert compose_config([INIT, "run.name=child"]).data.name == "c4"
    assert compose_config(command) == expected and not Path("imported").exists()


@pytest.mark.release
def test_dict_config_keeps_the_users_values(base: list[str], caplog: pytest.LogCaptureFixture) -> None:
    fit(*base, "lr_schedule=linear", "optim.weight_decay=0.5", "runtime.seed=1", *KEEP_EPOCHS)
    for overrides in (
        f"{BRANCH} optim.weight_decay=0.0 optim.beta2=0.95 optim.grad_clip=null",  # values of other built-in files
        f"{BRANCH} lr_schedule=wsd",
        f"{INIT} model.context_length=256",
        f"{INIT} data=files data.files=texts",
        f"{INIT} optim=custom optim._target_=torch.optim.SGD",
    ):
        assert to_run_config("train", compose_plain(overrides)) == compose_config(overrides.split())

    defaults = [BRANCH, "lr_schedule=cosine", "runtime.seed=42", "optim.weight_decay=0.1"]
    caplog.clear()
    log_once.cache_clear()
    assert to_run_config("train", compose_plain(" ".join(defaults))) == compose_config([BRANCH])
    for change in "lr_schedule.name: cosine → linear", "runtime.seed: 42 → 1", "optim.weight_decay: 0.1 → 0.5":
        assert change in caplog.text

    Path("app.yaml").write_text(
        "defaults: [train, _self_]\nhydra: {searchpath: ['pkg://llama_c4.conf']}\noptim: {weight_decay: 0.1}"
    )
    with hydra.initialize_config_dir(str(Path.cwd()), **get_version_base_kwargs()):
        config = hydra.compose("app", defaults[:-1], return_hydra_config=True)
    assert to_run_config("train", config) == compose_config(defaults)


def test_source_inside_the_new_run_folder_is_rejected(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    Path("outputs/host").mkdir()
    Path("outputs/host/link").symlink_to(Path(EPOCH_1).absolute())
    shutil.copytree(EPOCH_1, "outputs/host/copy")
    for name in "link", "copy":
        with pytest.raises(ConfigError, match="the source is inside the new run's folder, outputs/host"):
            compose_config([*base, f"training.init_from=outputs/host/{name}", "run.name=host"])


def test_branch_after_the_decay_warns_and_names_the_trunk(base: list[str]) -> None:
    wsd = [*base, "lr_schedule=wsd", "lr_schedule.decay_fraction=0.5", "training.share_trunk=true", *KEEP_EPOCHS]
    longer, trunk = "training.total_tokens=4480", PARENT / "trunk.pt"
    fit(*wsd)

    def read_log(source: object, *overrides: str) -> str:
        return (fit(f"training.branch_from={source}", *overrides, stop_at=0) / "run.log").read_text()

    log = read_log(PARENT, longer)
    assert "has already decayed, so it jumps from 0 to" in log and f"training.branch_from={trunk.resolve()}" in log
    assert "jumps" not in read_log(trunk, longer) + read_log(PARENT / "checkpoints/epoch-0003", "optim.lr=0.5")
    with pytest.raises(CheckpointError, match=f"training.branch_from={trunk}"):
        fit(*wsd, longer)
    trunk.unlink()
    assert "use an epoch checkpoint" in read_log(PARENT, longer, "run.name=other")
    with pytest.raises(CheckpointError, match="a checkpoint from before the decay"):
        fit(*wsd, longer)


def describe_start(*overrides: str) -> str:
    """Return the lines with which a run would introduce its source, without training it."""
    config = compose_config([*overrides, "run.name=child"])
    start = open_start(config, open_run_inputs(config, None), Path("outputs/child"))
    return "\n".join(start.describe())


def test_branch_warns_with_both_rates_if_any_schedule_lowers_the_rate(base: list[str]) -> None:
    fit(*base, "lr_schedule=constant", "optim.lr=0.01", *KEEP_EPOCHS)
    halfway = f"training.branch_from={PARENT}/checkpoints/epoch-0002"
    progress = 1248 / 2240  # after the branch's first update
    decay_progress = (1248 - 256) / (2240 - 256)  # of a decay that starts after the warm-up
    for overrides, multiplier in {
        "lr_schedule=cosine lr_schedule.min_lr_ratio=0": (1 + math.cos(math.pi * decay_progress)) / 2,
        "lr_schedule=wsd lr_schedule.decay_fraction=1": 1 - math.sqrt(decay_progress),
        "lr_schedule=linear lr_schedule.decay_fraction=1 lr_schedule.min_lr_ratio=0": 1 - decay_progress,
        "lr_schedule.warmup_fraction=1": progress,
        "lr_schedule._target_=torch.optim.lr_scheduler.ExponentialLR +lr_schedule.gamma=0.9": 0.9**10,
    }.items():
        lines = describe_start(halfway, *overrides.split())
        assert lines.count("warning") == 1 and f"drops from 0.01 to {0.01 * multiplier:.3g} " in lines, overrides
        assert lines.endswith("lr_schedule=wsd lr_schedule.decay_fraction=0.5")

    for overrides in (
        "lr_schedule=wsd lr_schedule.decay_fraction=0.5",  # its first update is 34% lower
        "optim.lr=0.001",
        "lr_schedule=cosine optim.lr=0.1",
        "training.batch_tokens=80",
    ):
        assert "warning" not in describe_start(halfway, *overrides.split()), overrides


def test_branch_of_a_custom_schedule_compares_with_its_logged_rate(base: list[str]) -> None:
    custom = ["lr_schedule._target_=torch.optim.lr_scheduler.ExponentialLR", "+lr_schedule.gamma=0.99"]
    without_warmup = [override for override in base if not override.startswith("lr_schedule")]
    fit(*without_warmup, *custom, "optim.lr=0.01", *KEEP_EPOCHS)
    halfway = f"training.branch_from={PARENT}/checkpoints/epoch-0002"
    lines = describe_start(halfway, "lr_schedule=wsd", "lr_schedule.warmup_steps=2", "lr_schedule.decay_fraction=1")
    assert f"drops from {0.01 * 0.99**9:.3g} to " in lines
    assert "warning" not in describe_start(halfway, *custom)


def test_init_notes_only_if_it_repeats_the_batches_of_its_source(base: list[str]) -> None:
    fit(*base, *KEEP_EPOCHS)
    for overrides in "optim.lr=0.001", "training.total_tokens=4480", "runtime.seed=1 runtime.data_seed=42":
        assert "training.branch_from" in describe_start(*base, INIT, *overrides.split()), overrides
    assert "source's batches" in describe_start(*base, INIT)
    note = describe_start(*base, INIT, "model.context_length=8")
    assert "source's text" in note and "runtime.data_seed" in note and "training.branch_from" not in note

    other_cache = "data.cache_dir=other data.train_tokens=4096"
    run_preparation(compose_config([*base, *other_cache.split()]), verify=False)
    for overrides in (
        "runtime.seed=1",
        "runtime.data_seed=1",
        "data.shuffle_blocks=false",
        "data.fixed_tokens=256",
        "loader=v1",
        other_cache,
    ):
        assert "repeats its" not in describe_start(*base, INIT, *overrides.split()), overrides

    unshuffled = [*base, "data.shuffle_blocks=false"]
    source = fit(*unshuffled, "run.name=unshuffled")
    note = describe_start(*unshuffled, f"training.init_from={source}")
    assert "source's batches" in note and "runtime.data_seed" not in note
