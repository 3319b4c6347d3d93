"""Find the folders in which a command trains. A folder's name ends with a hash of the run's identity."""

import hashlib
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from llama_c4 import compose
from llama_c4.config.identity import run_folder
from llama_c4.run.sweep import plan_sweep

FOLDERS_FILE = Path(__file__).with_name("released_run_folders.yaml")


def describe_run_folders(command: str) -> str:
    """Return a run's folder, or the count and a hash of a sweep's folders, such as `6 runs, a41449c21f2445f3`."""
    overrides = command.split()
    # Existing token caches and runs would affect the result.
    with TemporaryDirectory() as empty_folder, chdir(empty_folder):
        if not command.startswith("sweep="):
            return str(run_folder(compose(*overrides)))
        folders = sorted(str(run_folder(job.config)) for job in plan_sweep(overrides))

    digest = hashlib.sha256(" ".join(folders).encode()).hexdigest()
    return f"{len(folders)} runs, {digest[:16]}"
