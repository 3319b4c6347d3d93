"""Status messages go through `logging`. Each case runs in a new process, because logging state is global."""

import subprocess
import sys

import pytest

MESSAGES = """
from llama_c4.log import PROGRESS_LOGGER, get_logger
logger = get_logger("llama_c4.example")
logger.debug("detail"); logger.info("50% done"); logger.warning("careful"); logger.error("failed")
"""


def run(before="", after=""):
    code = f"import logging, sys\n{before}\n{MESSAGES}\n{after}"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return process.stdout.splitlines(), process.stderr.splitlines()


def test_status_goes_to_stdout_and_problems_to_stderr_by_default():
    assert run() == (["50% done"], ["warning: careful", "failed"])


@pytest.mark.slow
@pytest.mark.parametrize(("level", "stderr"), [("WARNING", ["warning: careful", "failed"]), ("CRITICAL", [])])
def test_a_level_set_before_the_import_silences_messages(level, stderr):
    assert run(f"logging.getLogger('llama_c4').setLevel('{level}')") == ([], stderr)


@pytest.mark.slow
def test_an_application_console_handler_receives_each_message_once():
    stdout, stderr = run("logging.basicConfig(format='app %(message)s')")
    assert (stdout, stderr) == ([], ["app 50% done", "app careful", "app failed"])


@pytest.mark.slow
def test_a_file_handler_also_receives_progress_and_leaves_the_console_unchanged(tmp_path):
    path = tmp_path / "app.log"
    before = f"logging.basicConfig(filename={str(path)!r}, format='%(message)s')"
    assert run(before, "get_logger(PROGRESS_LOGGER).info('update 1')") == run()
    assert path.read_text().splitlines() == ["50% done", "careful", "failed", "update 1"]
