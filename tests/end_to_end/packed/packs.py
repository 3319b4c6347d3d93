"""Micro runs that can train as the lanes of one pack, or each by itself."""

from pathlib import Path

from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob
from llama_c4.run.train import run_training
from tests.micro_run import micro_overrides

LANES = {
    "a": ["optim.lr=1e-3"],
    "b": ["optim.lr=4e-3", "optim.weight_decay=0", "runtime.seed=7"],
    "c": ["optim.lr=4e-3", "optim.beta2=0.9", "optim.grad_clip=0.2", "optim.eps=1e-6", "runtime.seed=7"],
    "d": ["optim.lr=2e-3", "lr_schedule=wsd", "lr_schedule.warmup_steps=3", "runtime.data_seed=7"],
}
PLAIN = [
    "training.total_tokens=1120",  # two epochs
    "runtime.precision=float64",
    "run.on_finished=skip",
    "logging.progress=off",
    "training.checkpoint_policy=interval",
]
EVERY_STATE = ["training.checkpoint_every_epochs=2", "training.rescue.every_minutes=0"]


def job(label: str, cache: Path, runs: Path, lane: list[str], *extra: str) -> PackJob:
    overrides = [*micro_overrides(cache, runs), *PLAIN, *EVERY_STATE, *lane, *extra, f"run.name={label}"]
    return PackJob(label, compose_config(overrides))


def jobs(cache: Path, runs: Path, *extra: str, lanes: dict[str, list[str]] = LANES) -> list[PackJob]:
    return [job(label, cache, runs, lane, *extra) for label, lane in lanes.items()]


def train_solo(cache: Path, runs: Path, *extra: str, lanes: dict[str, list[str]] = LANES) -> None:
    for lane_run in jobs(cache, runs, *extra, lanes=lanes):
        run_training(lane_run.config)
