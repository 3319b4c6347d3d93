"""Start the same training run many times, to kill and resume it."""

import subprocess
import sys

from tests.checkout import ROOT
from tests.command_line import quiet_environment


class ForkServer:
    """A process that imports everything once and forks a training run on request."""

    CODE = """
import os, sys
import torch._dynamo, torch._inductor.config  # otherwise optimizers and deterministic runs import these in every child
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
config = compose_config(sys.argv[1:])
for line in sys.stdin:
    pid = os.fork()
    if pid == 0:
        os.dup2(2, 1)  # stdout is reserved for the server's replies
        os._exit(run_training(config))
    print(pid, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
"""

    def __init__(self, overrides: list[str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", self.CODE, *overrides, "run.on_finished=skip"],
            cwd=ROOT,
            env=quiet_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> ForkServer:
        return self

    def __exit__(self, *_: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait()

    def fork(self) -> int:
        assert self.process.stdin is not None
        self.process.stdin.write("fork\n")
        self.process.stdin.flush()
        return int(self._line())

    def wait(self) -> int:
        return int(self._line())

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()
