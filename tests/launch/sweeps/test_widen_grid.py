"""`widen=N` extends a grid where the optimum may be outside it, with any launcher."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.launch.sweeps import sweep
from llama_c4.launch.sweeps.sweep import read_sweep, run_sweep
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import Job
from tests.launch.campaign.slots import write_run
from tests.run.fake_training import with_tokens


class Valley:
    """Replaces training: writes a run whose loss has its minimum at a given learning rate."""

    def __init__(self, best: float) -> None:
        self.best, self.seen = best, list[tuple[float, float, int]]()

    def __call__(self, config: RunConfig, work: Any = None) -> int:
        lr, beta2, seed = config.optim.lr, config.optim.beta2, config.runtime.seed  # type: ignore[union-attr]
        best = self.best * (2 if beta2 > 0.99 else 1)
        write_run(config, 3 + 0.1 * math.log(lr / best) ** 2 + 0.0001 * seed)
        self.seen.append((lr, beta2, seed))
        return 0

    @property
    def lrs(self) -> list[float]:
        return [lr for lr, _, _ in self.seen]


@pytest.fixture(autouse=True)
def _without_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", with_tokens)


@pytest.mark.slow
def test_a_grid_grows_until_its_optimum_is_inside(capsys: pytest.CaptureFixture[str]) -> None:
    train = Valley(0.016)
    assert run_sweep(["optim.lr=2e-3,4e-3,8e-3", "widen=3"], train=train) == 0
    assert train.lrs == [0.002, 0.004, 0.008, 0.016, 0.032]
    output = capsys.readouterr().out
    first, last = (line for line in output.splitlines() if line.startswith("optim.lr: optimum"))
    assert "highest" in first and "2 more jobs with 0.016, 0.032" in first
    assert "0.016" in last and "more job" not in last


@pytest.mark.slow
def test_only_combinations_with_an_edge_optimum_grow_with_all_seeds() -> None:
    train = Valley(0.004)  # 0.008 with the larger beta2
    overrides = ["optim.lr=2e-3,4e-3,8e-3", "optim.beta2=0.95,0.999", "runtime.seed=1,2", "widen=3"]
    assert run_sweep(overrides, train=train) == 0
    assert train.seen[12:] == [(lr, 0.999, seed) for lr in (0.016, 0.032) for seed in (1, 2)]


@pytest.mark.slow
def test_the_number_of_extensions_is_limited(capsys: pytest.CaptureFixture[str]) -> None:
    train = Valley(1e-6)
    assert run_sweep(["optim.lr=2e-3,4e-3", "widen=1"], train=train) == 0
    assert train.lrs == [0.002, 0.004, 0.0005, 0.001]
    last = [line for line in capsys.readouterr().out.splitlines() if line.startswith("optim.lr: ")][-1]
    assert last.startswith("optim.lr: optimum unknown; 0.0005") and "lowest" in last and "more job" not in last


@pytest.mark.slow
def test_a_grid_stops_growing_at_invalid_runs(capsys: pytest.CaptureFixture[str]) -> None:
    overrides = ["training.batch_tokens=1024,1536", "training.total_tokens=4096", "training.epoch_tokens=4096"]
    small = ["model=tiny", "model.context_length=256", "training.micro_batch_size=1", "lr_schedule.warmup_steps=0"]
    losses = {1024: 3.1, 1536: 3.0}

    def train(config: RunConfig, work: Any) -> int:
        write_run(config, losses[config.training.batch_tokens])
        return 0

    assert run_sweep([*small, *overrides, "widen=1"], train=train) == 0
    assert "cannot extend" in capsys.readouterr().err


@pytest.mark.slow
def test_a_detached_sweep_grows_when_the_command_is_repeated(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    train, submitted = Valley(0.016), list[list[float]]()

    def submit(jobs: Sequence[Job], **_: object) -> list[Any]:
        submitted.append([job.config.optim.lr for job in jobs])  # type: ignore[union-attr]
        return []

    monkeypatch.setattr(sweep, "run_cluster_sweep", submit)
    command = ["optim.lr=4e-3,8e-3", "widen=3", "hydra/launcher=local", "hydra.launcher.detach=true"]
    assert run_sweep(command, train=train) == 0
    assert "widen: 2 runs" in capsys.readouterr().out
    for job in read_sweep(command).jobs:
        train(job.config)
    assert run_sweep(command, train=train) == 0
    assert submitted == [[0.004, 0.008], [0.004, 0.008], [0.016, 0.032]]


@pytest.mark.slow
def test_a_sweep_file_can_set_widen_and_the_command_line_overrides_it(tmp_path: Path) -> None:
    file = tmp_path / "my" / "sweep" / "grid.yaml"
    file.parent.mkdir(parents=True)
    file.write_text("# @package _global_\nwiden: 2\nhydra:\n  sweeper:\n    params:\n      optim.lr: 0.002,0.004\n")
    overrides = ["--config-dir=my", "sweep=grid"]
    widening = read_sweep(overrides).widening
    assert widening is not None and (widening.key, widening.max_extensions) == ("optim.lr", 2)
    assert read_sweep([*overrides, "widen=0"]).widening is None
    train = Valley(0.008)
    assert run_sweep(overrides, train=train) == 0
    assert train.lrs == [0.002, 0.004, 0.008, 0.016]


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        (["widen=often", "optim.lr=1,2"], "widen=often: expected"),
        (["widen=3", "runtime.seed=1,2"], r"widen=3: .*no positive number"),
        (["widen=3", "optim.beta1=0.8,0.9", "optim.beta2=0.95,0.99"], r"widen=3: .*optim\.beta1 and optim\.beta2"),
        (["widen=3", "optim.lr=1,2", "evaluation.full_at_end=false"], r"evaluation\.full_at_end=true"),
    ],
)
def test_an_unusable_widen_is_rejected_before_any_work(overrides: list[str], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        read_sweep(overrides)


def test_widen_is_rejected_for_a_single_run() -> None:
    with pytest.raises(ConfigError, match=r"widen=3.*-m"):
        compose_config(["widen=3"])
