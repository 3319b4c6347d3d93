"""Train a model: `python train.py model=50m optim=adamw_b2_099`.

Every argument is a choice of a group (`model=50m`) or the value of a key (`optim.lr=1e-3`); docs/configuration.md has
them all. With `-m`, commas sweep and each job is a run of its own. `--help`, `--cfg job` and `--info` are those of
`@hydra.main`, by whose name Hydra's completion of fish knows its programs.

Exit codes: 0 finished, 1 the run failed, 2 a mistake in the command or its data, 75 stopped by SIGTERM, SIGUSR2 or a
deadline with a state to go on from, 130 the same for SIGINT.
"""

import sys
from importlib.util import find_spec

from llama_c4.runtime.platform_check import exit_on_windows

if __name__ == "__main__":
    exit_on_windows()
    if find_spec("hydra") is None:
        print(f"{sys.executable} has no hydra; `source .venv/bin/activate` first, or `make setup`", file=sys.stderr)
        sys.exit(2)
    try:
        from llama_c4.commands.train import train_main
    except KeyboardInterrupt:  # while modules are imported
        sys.exit(130)
    sys.exit(train_main(sys.argv[1:]))
