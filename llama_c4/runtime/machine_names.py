"""Name the machine in the message of a failure, as in `CUDA error: … [on node7, GPU 1]`. Does not import torch.

The name ends the first line, because tables show only that line. The message in status.json is stored without it,
since reports quote that message; the file has a field for the host.
"""

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from llama_c4.config.errors import DivergedError, TrainingError, UserError
from llama_c4.runtime.atomic_io import explain_disk_errors
from llama_c4.runtime.hardware.gpu_reservation import read_assigned_gpus

_RANK_AND_HOST = re.compile(r"\b(rank \d+) on [\w.-]+")
_HOSTS = r"(?:[\w.,-]|\[[\d,-]+\])+"  # a host, or SLURM's list of nodes, such as `gpu[07-08],cpu3`
_MACHINE_TAG = re.compile(rf" \[(on {_HOSTS}|GPU [\w,/-]+|on {_HOSTS}, GPU [\w,/-]+)\]")


def name_machine(message: str, host: str, gpus: str = "") -> str:
    """Add the host and the GPUs to a message, unless it names them already. A failed rank's host takes precedence."""
    first_line = message.partition("\n")[0]
    if _MACHINE_TAG.search(first_line):
        return message
    has_host = _RANK_AND_HOST.search(first_line) or re.search(rf"\bon {re.escape(host)}\b", first_line)
    names = []
    if host and not has_host:
        names.append(f"on {host}")
    if gpus:
        names.append(f"GPU {gpus}")
    return add_tag(message, ", ".join(names)) if names else message


def name_this_machine(message: str) -> str:
    """Add this process's host and assigned GPUs to a message."""
    return name_machine(message, socket.gethostname(), read_assigned_gpus())


def add_tag(message: str, tag: str) -> str:
    """Append a tag in brackets to the first line of a message."""
    first_line, newline, other_lines = message.partition("\n")
    return f"{first_line} [{tag}]{newline}{other_lines}"


def remove_machine(message: str) -> str:
    """Remove the tags and the ranks' hosts from a message, to publish it or to compare it with another."""
    without_tags = _MACHINE_TAG.sub("", message)
    return _RANK_AND_HOST.sub(r"\1", without_tags)


@contextmanager
def name_machine_in_errors() -> Iterator[None]:
    """Add this machine to the message or the traceback of an error, unless the run's inputs or settings caused it."""
    try:
        with explain_disk_errors():
            yield
    except UserError, DivergedError:
        raise
    except TrainingError as error:
        error.args = (name_this_machine(str(error)),)
        raise
    except Exception as error:  # hardware errors have no common class, so each error is annotated and raised again
        error.add_note(name_this_machine("The run has failed"))
        raise
