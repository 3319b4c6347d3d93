"""The top-level Python API: cheap to import, typed, and sufficient for training."""

import ast
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.config.errors import StoppedError
from llama_c4.runtime.stop_signals import StopRequest
from tests.checkout import ROOT
from tests.end_to_end.runs import assert_same, final_parts

NAMES = [
    "Callback",
    "TrainingContext",
    "TrainingError",
    "UserError",
    "Workers",
    "compose",
    "curves",
    "load",
    "load_harness_model",
    "plot",
    "prepare",
    "recipes",
    "search_ladder",
    "train",
    "trial",
    "tune",
]
"""The public API. Names may be added but never removed."""


@pytest.mark.slow
def test_public_names_exist_and_are_imported_lazily() -> None:
    code = "import sys; known = {*sys.modules, *sys.stdlib_module_names}; import llama_c4; "
    code += "print(*{name.split('.')[0] for name in sys.modules} - known)"
    process = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert {name for name in process.stdout.split() if not name.startswith("_")} == {"llama_c4"}, process.stderr
    assert llama_c4.__all__ == NAMES and set(NAMES) < set(dir(llama_c4))
    assert all(callable(getattr(llama_c4, name)) for name in NAMES)
    assert {path.stem for path in (ROOT / "llama_c4").iterdir()}.isdisjoint(NAMES)  # a submodule would shadow the name
    with pytest.raises(AttributeError, match="'generate'"):
        llama_c4.generate  # noqa: B018


def test_type_checkers_see_every_public_name() -> None:
    tree = ast.parse((ROOT / "llama_c4" / "__init__.py").read_text())
    (typed,) = [node for node in tree.body if isinstance(node, ast.If)]
    imports = {alias.name: node.module for node in typed.body for alias in node.names}  # type: ignore[attr-defined]
    assert imports == {name: getattr(llama_c4, name).__module__ for name in NAMES}
    assert (ROOT / "llama_c4" / "py.typed").is_file()


@pytest.mark.parametrize("call", [llama_c4.train, llama_c4.prepare, lambda override: llama_c4.compose([override])])
def test_wrong_argument_type_suggests_the_compose_call(call: Callable[[str], object]) -> None:
    with pytest.raises(llama_c4.UserError, match=r"compose\('"):
        call("experiment=demo")


INTERRUPTED_IMPORT = """
import signal, sys
import llama_c4

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "torch._ops":
            signal.raise_signal(signal.SIGINT)

sys.meta_path.insert(0, Finder())
try:
    llama_c4.load
except KeyboardInterrupt:
    print("interrupted", "torch._ops" in sys.modules)
print(llama_c4.load.__name__)
"""


@pytest.mark.slow
def test_interrupt_does_not_leave_torch_half_imported() -> None:
    process = subprocess.run([sys.executable, "-c", INTERRUPTED_IMPORT], cwd=ROOT, capture_output=True, text=True)
    assert process.stdout.splitlines() == ["interrupted True", "load"], process.stderr


@pytest.mark.slow
def test_run_is_prepared_trained_and_loaded(micro: list[str], tmp_path: Path) -> None:
    overrides = [*micro, f"data.cache_dir={tmp_path / 'cache'}", "logging.progress=off", "run.on_finished=skip"]
    config = llama_c4.compose(*overrides)
    with pytest.raises(llama_c4.UserError, match=r"`llama-c4 prepare .*markov"):
        llama_c4.train(config)
    assert llama_c4.prepare(config) == tmp_path / "cache"
    trained: list[Path] = []
    thread = threading.Thread(target=lambda: trained.append(llama_c4.train(config)))
    thread.start()
    thread.join()
    assert trained == [tmp_path / "runs" / "micro"] == [llama_c4.train(config)]  # the second call finds it finished
    run = llama_c4.load(trained[0])
    assert len(run.records("validation")) == 4 and run.config == config
    with pytest.raises(llama_c4.UserError, match=r"(?s)2 errors.*optim\.lr=x.*typo"):
        llama_c4.compose("optim.lr=x", "optim.typo=1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signum", "error"), [(signal.SIGINT, KeyboardInterrupt), (signal.SIGUSR2, StoppedError)], ids=["SIGINT", "SIGUSR2"]
)
def test_stop_signal_raises_and_repeating_the_call_resumes(
    signum: int, error: type[BaseException], micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, is_requested = llama_c4.compose(*micro, "logging.progress=off"), StopRequest.requested.fget
    run_dir, handlers = tmp_path / "runs" / "micro", signal.getsignal(signum)

    def requested(stop: StopRequest) -> bool:
        if not is_requested(stop) and (run_dir / "metrics.jsonl").exists():
            signal.raise_signal(signum)
        return is_requested(stop)

    with monkeypatch.context() as patch, pytest.raises(error, match="resume"):
        patch.setattr(StopRequest, "requested", property(requested))
        llama_c4.train(config)
    assert signal.getsignal(signum) == handlers
    assert json.loads((run_dir / "status.json").read_text())["state"] == "interrupted"
    assert llama_c4.train(config) == run_dir
    assert json.loads((run_dir / "status.json").read_text())["state"] == "finished"


@pytest.mark.release
@pytest.mark.slow
def test_first_api_calls_preserve_the_random_state(micro):
    script = f"""
import random, llama_c4
before = random.getstate()
llama_c4.load(llama_c4.train(llama_c4.compose(*{micro!r})))
assert random.getstate() == before
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.slow
def test_training_ignores_and_restores_the_callers_autocast_and_grad_mode(micro):
    plain = llama_c4.train(llama_c4.compose(*micro, "run.name=plain"))
    with torch.inference_mode(), torch.autocast("cpu"):
        nested = llama_c4.train(llama_c4.compose(*micro))
        assert torch.is_inference_mode_enabled() and torch.is_autocast_enabled("cpu")
    assert_same(final_parts(nested), final_parts(plain))
