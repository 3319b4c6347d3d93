"""docs/appendix/development.md lists the files from the command to the optimizer's step, and those of one update."""

import re
import runpy
import sys
import traceback
from pathlib import Path

import pytest
from torch.optim.optimizer import register_optimizer_step_pre_hook

import llama_c4
from llama_c4.runtime.process_state import restore_process_state
from llama_c4.training_plan import Progress
from tests.checkout import ROOT


def read_section(title: str) -> str:
    page = (ROOT / "docs/appendix/development.md").read_text()
    return page.partition(f"## {title}")[2].partition("\n## ")[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "other_command"),
    [("train.py", "`llama-c4 train`"), ("llama_c4/__main__.py train", "`python train.py`")],
)
def test_the_stack_at_the_step_has_the_documented_files(command, other_command, micro, monkeypatch):
    script, *arguments = command.split()
    monkeypatch.setattr(sys, "argv", [script, *arguments, *micro])
    stacks = []
    with (
        register_optimizer_step_pre_hook(lambda *_: stacks.append(traceback.extract_stack())),
        restore_process_state(),
        pytest.raises(SystemExit, match=r"^0$"),
    ):
        runpy.run_path(str(ROOT / script), run_name="__main__")

    paths = dict.fromkeys(Path(frame.filename) for frame in stacks[-1])  # in the order of their first frames
    own_paths = [path for path in paths if path == ROOT / "train.py" or path.is_relative_to(ROOT / "llama_c4")]
    entered = [path.relative_to(ROOT).as_posix() for path in own_paths]

    documented = []
    for row in read_section("From the command to the step").splitlines():
        if other_command not in row:
            documented += re.findall(r"\]\(\.\./\.\./(.+?)\)", row)
    assert sorted(entered) == sorted(documented)
    # The two commands enter the files of `commands` in different orders.
    first_shared = documented.index("llama_c4/launch/training.py")
    assert entered[first_shared:] == documented[first_shared:]


@pytest.mark.slow
def test_an_update_enters_the_documented_files(micro, monkeypatch):
    package, entered, finish = Path(llama_c4.__file__).parent, set(), Progress.finish

    def finish_and_trace(progress, update):
        """Trace from the end of the second update to the end of the third."""
        finish(progress, update)
        sys.setprofile((lambda frame, *_: entered.add(frame.f_code.co_filename)) if update.number == 2 else None)

    monkeypatch.setattr(Progress, "finish", finish_and_trace)
    llama_c4.train(llama_c4.compose(*micro))
    files = {Path(file).relative_to(package).as_posix() for file in entered if Path(file).is_relative_to(package)}
    documented = re.findall(r"^\d+\. \[(.+?)\]", read_section("One update"), flags=re.MULTILINE)
    assert {file for file in files if file.startswith(("trainer/", "model/", "optim/"))} == set(documented)
    assert len(documented) <= 16
