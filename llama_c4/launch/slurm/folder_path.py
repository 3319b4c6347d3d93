"""Reject a job folder whose path would not survive the batch script."""

import re
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.formatting import escape_control_characters
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.paths import locate_submitit_folder

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")
# See "filename pattern" in sbatch's manual; submitit's patterns are a subset. SLURM reads digits after % as a width,
# whatever follows them. It removes a backslash, and then replaces none of the patterns in the log's file name.
_FILENAME_PATTERN = re.compile(r"%(\d*[%AabJjNnrSstux]|\d+)|\\")
_HINT = "Choose another --folder or run.output_dir."


def check_folder_path(folder: Path, arrays: Sequence[JobArray]) -> list[str]:
    """Return an error if a job folder's absolute path has a control character, or a pattern that would be replaced.

    SLURM would misread a backslash, or a pattern such as `%j` or `%20`. Only `submitit_folder` may have patterns.
    """
    path = folder.resolve()
    printable_path = escape_control_characters(str(path))
    if match := _CONTROL_CHARACTER.search(str(path)):
        character = escape_control_characters(match[0])
        return [f"{printable_path}: on SLURM, expected a path without the control character {character}. {_HINT}"]

    log_folders = [locate_submitit_folder(path, array.resources) for array in arrays]
    has_logs = any(log_folder.is_relative_to(path) for log_folder in log_folders)
    if has_logs and (match := _FILENAME_PATTERN.search(str(path))):
        return [f"{printable_path}: expected a path without `{match[0]}`, a filename pattern of SLURM. {_HINT}"]
    return []
