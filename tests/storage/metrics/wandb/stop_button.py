"""A callback that holds a run while W&B delivers a stop request."""

import time
from pathlib import Path


class AwaitStopButton:
    """Pauses every update of the run with seed 1, until its log reports that it ignores the button."""

    def on_update_end(self, run):
        if run.config.runtime.seed != 1:
            return
        logs = Path(run.config.run.output_dir).glob("*/run.log")
        if not any("warning: ignoring" in log.read_text() for log in logs):
            time.sleep(1)
