"""The question of a study, written down before its first result: what was asked afterwards was found, not tested."""

from __future__ import annotations

from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import now, path_word
from llama_c4.results.run_summary import scan
from llama_c4.runtime.atomic_io import read_json, write_json

FILE = "question.json"


def ask(study: Path, question: str) -> None:
    """Write the question into the folder of the study's runs, which need not be there yet.

    Raises:
        ConfigError: It has one, no question was typed, or a run has its final loss already.
    """
    if not question.strip():
        raise ConfigError("--ask is empty; write the question, such as --ask 'Does beta2 0.999 beat 0.98?'")
    if (earlier := read_question(study)) is not None:
        raise ConfigError(f"{study}: asks already, since {earlier['time']}: {earlier['question']}")
    if study.is_dir() and (done := [run for run in scan(study) if run.final_loss is not None]):
        raise ConfigError(
            f"{study}: {done[0].name} has its final loss already, so it is too late to ask before the first result; "
            f"take a new folder for the runs that answer it, such as run.output_dir={path_word(study)}-2"
        )
    study.mkdir(parents=True, exist_ok=True)
    write_json(study / FILE, {"question": question.strip(), "time": now()})


def read_question(study: Path) -> dict[str, str] | None:
    """`question` and `time`; None where nothing was asked. Raises CheckpointError where the file is damaged."""
    if not (study / FILE).is_file():
        return None
    found = read_json(study / FILE)
    if not isinstance(found, dict) or not {"question", "time"} <= set(found):
        raise CheckpointError(f"{study / FILE}: is no question of a study; put it back as it was, or delete it")
    return found
