"""An error in `load_state_dict` restarts an observer, and stops a run whose training depends on the callback."""

import pytest

from tests.end_to_end.extensions.callback_project import CallbackProject, find_log_lines, read_column, use

SOURCE = """
class Broken:
    def __init__(self):
        self.updates, self.steps = 0, []

    def on_update_end(self, run):
        self.updates += 1
        self.steps.append(run.step)
        run.log({"updates": self.updates, "steps": len(self.steps)})

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]
        self.steps = state["steps"]
"""


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    return CallbackProject(lab, micro_cache)


def test_an_observer_starts_afresh(project):
    folder = project.train_in_parts("run", *use("mine.Broken"))
    assert read_column(folder, "updates") == read_column(folder, "steps") == [1, 2, 3, 1, 2, 3, 4, 5]
    (line,) = find_log_lines(folder, "callbacks.mine: starts afresh")
    assert "KeyError: 'steps' (mine.py, line" in line


@pytest.mark.slow
def test_a_training_callback_stops_the_run(project):
    overrides = use("mine.Broken", trains=True)
    project.stop("run", *overrides)
    with pytest.raises(KeyError, match="steps"):
        project.train("run", *overrides)
