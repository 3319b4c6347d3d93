"""The process that speaks to Weights & Biases; `wandb_sink` starts it and feeds it. The only importer of wandb.

A process of its own, because wandb in the run's process would patch standard output, raise from `log` once its service
is gone, block for minutes on a network that does not answer, and hold the interpreter at its exit.

Standard input: JSON lines; first the arguments of the run, then records {"step": …, "values": {…}}, then
{"exit_code": …}. When the input ends without one, the run was killed. Standard output: one JSON line,
{"done": true} or {"failed": "why"}. Needs nothing of llama_c4, so it starts fast.
"""

from __future__ import annotations

import json
import os
import queue
import re
import shutil
import sys
import tempfile
import threading
from collections.abc import Mapping
from typing import Any, NoReturn

INIT_SECONDS = 20
"""How long wandb may take to answer."""
FAREWELL_SECONDS = 60
"""How long this process may outlive the run."""
EXIT_CODE_OF_THE_KILLED = 1
PRIVATE_SETTINGS = {
    # The default of 15 seconds loses as many when everything is killed at once.
    "x_transaction_log_flush_interval": 1,
    "x_disable_meta": True,
    "x_disable_stats": True,
}
"""Each is used where this version of wandb has it: they come and go, and an unknown one is an error."""
OF_PARTS = re.compile(r"consensus/.+/|dynamics/.+/.+/")
"""Begins the names of what is measured of every tensor or layer: W&B shall not make a chart of each by itself."""


def start_run(arguments: Mapping[str, Any]) -> Any:
    """Begin or continue a run of W&B, with these arguments of `wandb.init` and an optional `sweep_id`."""
    import wandb

    known = wandb.Settings.model_fields
    run = wandb.init(
        **{name: value for name, value in arguments.items() if name != "sweep_id"},
        resume="allow",
        allow_val_change=True,
        save_code=False,
        settings=wandb.Settings(
            sweep_id=arguments.get("sweep_id"),
            console="off",
            silent=True,
            init_timeout=INIT_SECONDS,
            disable_git=True,
            **{name: value for name, value in PRIVATE_SETTINGS.items() if name in known},
        ),
    )
    run.define_metric("global_step", hidden=True)
    return run


def serve(lines: queue.Queue[str | None]) -> None:
    """Log every line to one run until the input ends."""
    run = start_run(json.loads(lines.get() or ""))
    defined = {"global_step"}
    exit_code = EXIT_CODE_OF_THE_KILLED
    while (line := lines.get()) is not None:
        item = json.loads(line)
        if "exit_code" in item:
            exit_code = item["exit_code"]
        else:
            for name in item["values"].keys() - defined:
                run.define_metric(name, step_metric="global_step", hidden=bool(OF_PARTS.match(name)))
                defined.add(name)
            run.log(item["values"], step=item["step"], commit=True)
    run.finish(exit_code=exit_code)


def clean_up_and_exit(temporary: str, code: int) -> NoReturn:
    """Remove the temporary folder and exit, skipping wandb's exit hooks: they wait for a service that may be gone."""
    shutil.rmtree(temporary, ignore_errors=True)
    os._exit(code)


def drain(lines: queue.Queue[str | None], temporary: str) -> None:
    """Empty the pipe at once, so that the run never waits for W&B; when it ends, set an end to this process too."""
    for line in sys.stdin:
        lines.put(line)
    watchdog = threading.Timer(FAREWELL_SECONDS, clean_up_and_exit, args=(temporary, 1))
    watchdog.daemon = True
    watchdog.start()
    lines.put(None)


def main() -> None:
    answer = os.fdopen(os.dup(1), "w")
    null = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (1, 2):  # what wandb prints is for nobody
        os.dup2(null, descriptor)
    # wandb removes its temporary folders only in exit hooks. The name is short because it is part of a socket path.
    temporary = tempfile.tempdir = os.environ["TMPDIR"] = tempfile.mkdtemp(prefix="wb")
    lines: queue.Queue[str | None] = queue.Queue()
    threading.Thread(target=drain, args=(lines, temporary), daemon=True).start()
    outcome: dict[str, Any] = {"done": True}
    try:
        serve(lines)
    except ImportError:
        outcome = {"failed": "wandb is not installed (pip install 'llama-c4[wandb]')"}
    # Whatever it is, it is W&B's and not the run's: wandb raises its own errors, those of sockets, of json, ….
    except Exception as error:
        outcome = {"failed": f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"}
    try:
        print(json.dumps(outcome), file=answer, flush=True)
    finally:  # the pipe is broken if the run was killed
        clean_up_and_exit(temporary, 0)


if __name__ == "__main__":
    main()
