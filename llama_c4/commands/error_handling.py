"""Turn expected errors and interrupts into a message and an exit code."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.runtime.atomic_io import UNWRITABLE_ERRNOS, describe_disk_error
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED


def run_with_error_handling(command: Callable[..., int], *arguments: Any) -> int:
    """Run a command and return its exit code. Expected errors print a message; only bugs show a traceback."""
    try:
        exit_code = command(*arguments)
        sys.stdout.flush()
        return exit_code
    except (UserError, TrainingError) as error:
        print(error, file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # The pipe was closed. Redirect stdout so that the interpreter's flush at exit does not fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except OSError as error:
        if error.errno not in UNWRITABLE_ERRNOS:
            raise
        print(describe_disk_error(error), file=sys.stderr)
        return 1
    except SystemExit as exit_request:
        return exit_request.code if isinstance(exit_request.code, int) else 0 if exit_request.code is None else 1
