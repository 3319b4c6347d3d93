"""Hydra's logging settings neither hide the package's warnings nor move them to stdout."""

import logging

import pytest

from llama_c4.log import get_logger
from llama_c4.run.hydra.job_logging import configure_logging

CONSOLE = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}},
    "root": {"level": "INFO", "handlers": ["console"]},
    "disable_existing_loggers": False,
}
DISABLED = {"version": 1, "root": {"level": "ERROR"}, "disable_existing_loggers": True}
QUIET = CONSOLE | {"loggers": {"llama_c4": {"level": "WARNING"}}}


@pytest.mark.parametrize(
    ("settings", "stdout"),
    [(CONSOLE, ["status", "user"]), (DISABLED, ["status"]), (QUIET, ["user"])],
    ids=["console", "disabled", "quiet"],
)
def test_warnings_stay_on_stderr_and_the_defaults_return_afterwards(settings, stdout, capsys):
    logger = get_logger("llama_c4.example")
    with configure_logging("hydra.job_logging", settings):
        logger.info("status")
        logger.warning("careful")
        logging.getLogger("my_code").info("user")
    logger.info("afterwards")
    captured = capsys.readouterr()
    assert captured.out.splitlines() == [*stdout, "afterwards"]
    assert captured.err == "warning: careful\n"


def test_verbose_shows_debug_messages_only_during_the_job(capsys):
    logger = get_logger("llama_c4.example")
    with configure_logging("hydra.job_logging", CONSOLE, verbose=True):
        logger.debug("during")
    logger.debug("afterwards")
    assert capsys.readouterr().out == "during\n"
