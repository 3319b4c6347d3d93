"""Callbacks that hold or crash a run."""

import time
from pathlib import Path


class Hold:
    """Slows the run down until the file `gate` exists, so that it still reacts to signals."""

    def __init__(self, gate):
        self.gate = Path(gate)

    def on_update_end(self, run):
        if not self.gate.exists():
            time.sleep(1)


class Crash:
    def on_update_end(self, run):
        raise ZeroDivisionError("a planted crash")
