"""A study does not mix the records of two versions of an observer, but its stored command still resumes."""

from pathlib import Path

from llama_c4.commands.main import main
from llama_c4.config.identity import run_folder
from llama_c4.run.code_changes import record_run_code
from tests.user_project import open_project

SOURCE = "class Mark:\n    def on_update_end(self, run):\n        run.log({'mark': 1})\n"


def test_an_edit_of_an_observer_stops_a_repeated_study_but_not_its_resume(lab, capsys):
    arguments = ["+callbacks.mark._target_=marks.Mark", "--no-speedup"]
    with open_project(Path.cwd()) as project:
        project.write("marks.py", SOURCE)
        assert lab.start(*arguments) == 0
        config = lab.trained[-1]
        record_run_code(config, run_folder(config), is_resumed=False)

        project.edit("marks.py", "1", "20")
        capsys.readouterr()
        assert lab.start(*arguments) == 2
        assert "marks.py" in capsys.readouterr().err
        assert main(["resume", "study"]) == 0


def test_other_arguments_of_an_observer_stop_a_grown_study_until_they_are_accepted(lab, capsys):
    arguments = ["+callbacks.mark._target_=marks.Mark", "--no-speedup"]
    with open_project(Path.cwd()) as project:
        project.write("marks.py", SOURCE + "    def __init__(self, p):\n        self.p = p\n")
        assert lab.start(*arguments, "+callbacks.mark.p=2") == 0
        num_runs = len(lab.trained)
        changed = [*arguments, "+callbacks.mark.p=1", "runtime.seed=1,2,3,4"]
        assert lab.start(*changed) == 2
        assert "run.on_finished=skip" in capsys.readouterr().err
        assert len(lab.trained) == num_runs

        assert lab.start(*arguments, "+callbacks.mark.p=2", "runtime.seed=1,2,3", "logging.log_every=3") == 0
        assert lab.start(*changed, "run.on_finished=skip") == 0
        assert lab.trained[-1].callbacks["mark"].init_args == {"p": 1}
