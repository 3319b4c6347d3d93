"""Building a run's callbacks on one of its ranks."""

from pathlib import Path
from types import SimpleNamespace

import pytest

import llama_c4
from llama_c4.config.errors import ConfigError
from llama_c4.run.build import build_engine
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.extensions import build_callback_runner
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.training_plan import Progress
from tests.micro_run import BUDGET, SHAPE
from tests.tiny_training import tiny_runtime


class Observer:
    def on_train_start(self, run):
        run.folder.mkdir()


@pytest.mark.parametrize("rank", [0, 1])
def test_every_rank_starts_its_callbacks_but_only_the_first_has_observers(tmp_path, rank):
    config = llama_c4.compose(*SHAPE, *BUDGET, "data=markov", f"+callbacks.watch._target_={__name__}.Observer")
    plan = build_run_plan(config)
    runtime = tiny_runtime(ranks=Ranks(rank=rank))  # of one process, so that no collective waits
    engine = build_engine(config, runtime, plan)
    shared = SimpleNamespace(runtime=runtime, plan=plan)
    folder = tmp_path / "run"
    runner = build_callback_runner(config, shared, engine, Progress(), folder, print, print)
    engine.attach(hooks=runner)
    runner.start_training()
    assert folder.exists() == (rank == 0)

    state = runner.state_dict()
    assert list(state["callbacks"]) == (["watch"] if rank == 0 else [])
    assert folder in map(Path, state["folders"])


class Rejects(Observer):
    def __init__(self, hook):
        raise OSError(f"no answer from {hook}")


def test_an_observer_needs_its_variable_and_its_constructors_error_hides_the_text(tmp_path, monkeypatch):
    monkeypatch.setenv("HOOK", "Zk3PqR9vX2mT")
    observer = [f"+callbacks.watch._target_={__name__}.Rejects", "+callbacks.watch.hook=${oc.env:HOOK}"]
    config = llama_c4.compose(*SHAPE, *BUDGET, "data=markov", *observer)
    shared = SimpleNamespace(runtime=tiny_runtime(), plan=build_run_plan(config))
    engine = build_engine(config, shared.runtime, shared.plan)
    with pytest.raises(ConfigError, match=r"no answer from <part of \$HOOK>"):
        build_callback_runner(config, shared, engine, Progress(), tmp_path, print, print)
    monkeypatch.delenv("HOOK")
    with pytest.raises(ConfigError, match="Export HOOK"):
        build_callback_runner(config, shared, engine, Progress(), tmp_path, print, print)
