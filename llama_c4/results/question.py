"""Preregister a research question before the first result, to separate confirmatory from exploratory findings."""

from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import current_timestamp, quote_path
from llama_c4.results.runs.run_summary import scan
from llama_c4.runtime.atomic_io import read_json, write_json

QUESTION_FILE = "question.json"


def write_question(folder: Path, question: str) -> None:
    """Write the question to the folder of the planned runs, creating the folder if needed.

    Raises:
        ConfigError: The question is empty, the folder already has a question, or a run already has a final loss.
    """
    if not question.strip():
        raise ConfigError("--ask is empty. Pass a question, such as --ask 'Does beta2 0.999 beat 0.98?'")
    if (existing := read_question(folder)) is not None:
        raise ConfigError(f"{folder}: a question was already registered on {existing['time']}: {existing['question']}")
    runs = scan(folder) if folder.is_dir() else []
    finished = [run for run in runs if run.final_loss is not None]
    if finished:
        raise ConfigError(
            f"{folder}: {finished[0].name} already has a final loss, so it is too late to preregister a question. "
            f"Use a new folder, such as run.output_dir={quote_path(folder)}-2"
        )
    folder.mkdir(parents=True, exist_ok=True)
    write_json(folder / QUESTION_FILE, {"question": question.strip(), "time": current_timestamp()})


def read_question(folder: Path) -> dict[str, str] | None:
    """Read the `question` and its `time`; return None if no question was registered.

    Raises:
        CheckpointError: The file is corrupt.
    """
    if not (folder / QUESTION_FILE).is_file():
        return None
    record = read_json(folder / QUESTION_FILE)
    if not isinstance(record, dict) or not {"question", "time"} <= set(record):
        raise CheckpointError(
            f"{folder / QUESTION_FILE}: expected the keys `question` and `time`. Restore or delete the file."
        )
    return record
