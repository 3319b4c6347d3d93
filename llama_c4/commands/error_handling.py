"""From a mistake or a signal to a message and an exit code."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.runtime.atomic_io import UNWRITABLE, disk_fault
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED


def guarded(command: Callable[..., int], *arguments: Any) -> int:
    """Run a command; a user's mistake becomes its message and exit code, only a fault of ours shows a traceback."""
    try:
        code = command(*arguments)
        sys.stdout.flush()
        return code
    except (UserError, TrainingError) as error:
        print(error, file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader went away: what is still buffered has nowhere to go, and the interpreter must not try at its end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except OSError as error:
        if error.errno not in UNWRITABLE:
            raise
        print(disk_fault(error), file=sys.stderr)
        return 1
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else 0 if stop.code is None else 1
