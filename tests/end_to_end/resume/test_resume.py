"""A run that is stopped at any moment, any number of times, is bit-identical to an uninterrupted run."""

import json
import re
import shutil
import socket
from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from llama_c4.run.train import run_training
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Update
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow

TWO_EPOCHS = "training.total_tokens=1120"


def run(overrides: list[str], *, stop_at: int | None = None) -> tuple[int, int]:
    """Train, and return the exit code and the number of times that the run checked for a stop request."""
    stop = StopAt(stop_at)
    return run_training(compose_config([*overrides, "logging.progress=off"]), stop=stop), stop.asked


def run_with_interruptions(overrides: list[str]) -> int:
    """Stop and resume a run until it finishes, and return the number of stops."""
    config, stops = compose_config([*overrides, "logging.progress=off"]), 0
    while (code := run_training(config, stop=StopAt(12))) == 75:
        stops += 1
    assert code == 0
    return stops


@pytest.fixture(scope="module")
def uninterrupted(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("uninterrupted")
    assert run(micro_overrides(micro_cache, runs))[0] == 0
    return runs / "micro"


def assert_equal_runs(a: Path, b: Path) -> None:
    assert records(a) == records(b)
    assert_same(final_parts(a), final_parts(b))


def test_resume_from_every_stop_check_is_exact(micro: list[str], tmp_path: Path) -> None:
    micro = [*micro, TWO_EPOCHS]
    num_checks = run([*micro, "run.name=reference"])[1]
    assert num_checks > 30  # 10 updates of up to 3 micro-steps, 2 validations, and the final evaluation
    for k in range(num_checks):
        config = compose_config([*micro, f"run.name=stopped-{k}", "logging.progress=off"])
        assert run_training(config, stop=StopAt(k)) == 75
        assert run_training(config, stop=StopAt(None)) == 0
        assert_equal_runs(tmp_path / "runs" / "reference", tmp_path / "runs" / f"stopped-{k}")


def test_resume_may_change_micro_batch_size_and_prefetch(micro: list[str], uninterrupted: Path, tmp_path: Path) -> None:
    assert run(micro, stop_at=10)[0] == 75
    assert run([*micro, "training.micro_batch_size=2", "data.prefetch=false"])[0] == 0
    actual, expected = records(tmp_path / "runs" / "micro"), records(uninterrupted)
    assert [r["loss"] for r in actual] == pytest.approx([r["loss"] for r in expected], rel=1e-6)


VARIANTS = {
    "the full batch of a fixed set": [
        *("data.fixed_tokens=560", "training.batch_tokens=560", "training.total_tokens=2240"),
        *("lr_schedule.warmup_steps=1", "logging.log_every=1"),
    ],
    "small batches of a fixed set": ["data.fixed_tokens=320"],
    "several shuffle groups inside an epoch": ["data.shuffle_group_size=1", "data.shard_tokens=128"],
}


@pytest.mark.parametrize("variant", VARIANTS)
def test_repeated_resume_is_exact_in_each_variant(
    variant: str, micro: list[str], micro_cache: Path, tmp_path: Path
) -> None:
    cache = tmp_path / "cache" if "shuffle groups" in variant else micro_cache
    overrides = [*micro, TWO_EPOCHS, *VARIANTS[variant], f"data.cache_dir={cache}"]
    if cache != micro_cache:
        assert run_preparation(compose_config(overrides), verify=False) == 0
    assert run([*overrides, "run.name=reference"])[0] == 0
    assert run_with_interruptions(overrides) >= 3
    assert_equal_runs(tmp_path / "runs" / "reference", tmp_path / "runs" / "micro")


@pytest.mark.parametrize("changes", [[], ["runtime.threads=1", "data.prefetch=false"]])
def test_resume_flag_is_exact(changes: list[str], micro: list[str], uninterrupted: Path, tmp_path: Path) -> None:
    folder = tmp_path / "runs" / "micro"
    assert run(micro, stop_at=30)[0] == 75
    assert main(["train", "--resume", str(folder), *changes]) == 0
    assert_equal_runs(uninterrupted, folder)
    attempts = [json.loads(line) for line in (folder / "lineage.jsonl").read_text().splitlines()]
    assert [bool(attempt["resumed_from"]) for attempt in attempts] == [False, True]
    assert attempts[1]["machine_changes"] == (["data.prefetch: true → false"] if changes else [])


@pytest.mark.parametrize("policy", ["interval", "final"])
def test_epoch_checkpoint_is_enough_to_resume(
    policy: str, micro: list[str], uninterrupted: Path, tmp_path: Path
) -> None:
    every_epoch = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1"]
    folder = tmp_path / "runs" / "micro"
    assert run([*micro, *every_epoch], stop_at=30)[0] == 75  # in the second of four epochs
    shutil.rmtree(folder / "rescue")
    assert [str(p.relative_to(folder)) for p in folder.rglob("*.pt")] == ["checkpoints/epoch-0001/state.pt"]
    assert run([*micro, *(every_epoch if policy == "interval" else [])])[0] == 0
    assert_equal_runs(uninterrupted, folder)
    assert "checkpoints/epoch-0001/state.pt" in (folder / "lineage.jsonl").read_text()


@pytest.mark.parametrize("policy", ["none", "final", "interval", "explicit"])
def test_checkpoint_policy_selects_the_files_and_keeps_the_loss(
    policy: str, micro: list[str], uninterrupted: Path, tmp_path: Path
) -> None:
    settings = {"interval": ["training.checkpoint_every_epochs=2"], "explicit": ["training.checkpoint_epochs=[3,1,3]"]}
    assert run([*micro, f"training.checkpoint_policy={policy}", *settings.get(policy, [])])[0] == 0
    folder = tmp_path / "runs" / "micro"
    epochs = sorted(p.name for p in folder.glob("checkpoints/*"))
    expected = {"interval": ["epoch-0002", "epoch-0004"], "explicit": ["epoch-0001", "epoch-0003"]}
    assert epochs == expected.get(policy, [])
    assert (folder / "final.pt").exists() == (policy != "none")
    assert not (folder / "rescue").exists()
    assert records(folder) == records(uninterrupted)


def test_on_finished_rejects_skips_or_restarts_a_finished_run(micro: list[str], tmp_path: Path) -> None:
    assert run(micro)[0] == 0
    with pytest.raises(CheckpointError, match="on_finished=skip"):
        run(micro)
    with pytest.raises(CheckpointError, match=r"run\.name") as error:
        run([*micro, "training.total_tokens=4480"])
    assert "training.extend" not in str(error.value)  # a cosine schedule cannot be extended
    assert run([*micro, "run.on_finished=skip"])[0] == 0
    assert run([*micro, "run.on_finished=restart"])[0] == 0
    assert (tmp_path / "runs" / "micro.old-1" / "result.json").exists()


def test_resume_flag_ignores_a_saved_restart_setting(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([*micro, "run.on_finished=restart"])[0] == 0  # saved in config.yaml
    resume = ["train", "--resume", str(tmp_path / "runs" / "micro")]
    assert main([*resume, "runtime.threads=2", f"data.cache_dir={tmp_path / 'gone'}"]) == 0
    assert re.search(r"micro: already finished.*loss \d", capsys.readouterr().out)
    for override in ("optim.lr=1e-3", "training.total_tokens=1120", "training.total_tokens=4480"):
        assert main([*resume, override]) == 2
        stderr = capsys.readouterr().err
        assert "recipe" in stderr and override.partition("=")[0] in stderr
    assert [path.name for path in (tmp_path / "runs").iterdir()] == ["micro"]
    assert main([*resume, "run.on_finished=restart"]) == 0
    assert str(tmp_path / "runs" / "micro.old-1") in capsys.readouterr().out


def test_longer_constant_schedule_suggests_an_extension(micro: list[str]) -> None:
    flat = [*micro, "lr_schedule=constant", "lr_schedule.warmup_steps=2"]
    assert run([*flat, TWO_EPOCHS])[0] == 0
    with pytest.raises(CheckpointError, match=r"training\.extend=true"):
        run(flat)


WSD = ["lr_schedule=wsd", "lr_schedule.warmup_steps=2"]  # 2,016 of 2,240 targets at the peak, then the decay


def test_wsd_extended_before_its_decay_equals_a_longer_run(micro: list[str], tmp_path: Path) -> None:
    long = [*micro, *WSD, "training.total_tokens=4480"]
    assert run([*long, "run.name=long"])[0] == 0
    assert run([*micro, *WSD], stop_at=60)[0] == 75  # 1,680 targets or a little more
    assert run([*long, "training.extend=true"])[0] == 0
    assert_equal_runs(tmp_path / "runs" / "micro", tmp_path / "runs" / "long")


def test_wsd_in_its_decay_can_be_resumed_but_not_extended(micro: list[str], tmp_path: Path) -> None:
    short = [*micro, *WSD]
    assert run([*short, "run.name=reference"])[0] == 0
    assert run(short, stop_at=74)[0] == 75  # 2,064 targets or more
    with pytest.raises(CheckpointError, match=r"decay.* 2016 tokens"):
        run([*short, "training.total_tokens=4480", "training.extend=true"])
    with pytest.raises(CheckpointError, match=r"run\.name") as error:
        run([*short, "run.name=reference", "training.total_tokens=4480"])
    assert "training.extend" not in str(error.value)
    assert run(short)[0] == 0
    assert_equal_runs(tmp_path / "runs" / "micro", tmp_path / "runs" / "reference")


def test_different_recipe_is_rejected_with_the_changed_keys(micro: list[str]) -> None:
    assert run(micro, stop_at=4)[0] == 75
    with pytest.raises(CheckpointError, match=r"optim\.lr: 0\.004 → 0\.001"):
        run([*micro, "optim.lr=0.001"])


def test_out_of_memory_error_suggests_a_smaller_micro_batch(
    micro: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    def accumulate(engine: SyncEngine, batch: Batch, update: Update) -> None:
        raise torch.OutOfMemoryError(
            "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.00 GiB of which 0.50 GiB "
            "is free. Process 123 has 78.00 GiB memory in use. Of the allocated memory 1.00 MiB is allocated by PyTorch"
        )

    with monkeypatch.context() as patched:
        patched.setattr(SyncEngine, "accumulate", accumulate)
        assert main(["train", *micro]) == 1
    stderr = capsys.readouterr().err
    assert "CUDA out of memory" in stderr and "training.micro_batch_size" in stderr
    assert "Process 123 has 78.00 GiB" in stderr and f"[on {socket.gethostname()}]" in stderr
    assert json.loads((tmp_path / "runs/micro/status.json").read_text())["state"] == "failed"
    assert main(["train", *micro, "training.micro_batch_size=1"]) == 0
