"""A machine with emulated GPUs: a fork server whose commands use the CUDA build of torch and the stub library."""

import os
import pickle
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.warm_start import ROOT, Started, WarmStart

DEVICE = ROOT / ".null_device"
LIBRARY = DEVICE / "torch/lib/libcuda.so.1"


class EmulatedGpus(WarmStart):
    """Starts commands and functions on emulated GPUs.

    A process sees one GPU per local rank, unless its environment sets `EMULATED_GPUS`. `library/cuda.cpp` lists the
    other variables, and `controls` the counters and failure switches.
    """

    def __init__(self, folder: Path, **variables: str) -> None:
        """Start the server, or skip the test if the emulated GPU is not built.

        Args:
            folder: Receives NCCL's messages and the compile caches, which all commands share.
            variables: Environment variables for the server and all commands.
        """
        if not LIBRARY.exists():
            pytest.skip("needs the emulated GPU: make null-device")
        self._scratch = folder
        (folder / "nccl").mkdir()
        self._search_path = os.pathsep.join(map(str, (DEVICE, Path(__file__).with_name("startup"), ROOT)))
        self._defaults = {
            "DISABLE_PTXAS_OPT": "1",  # the machine code never runs, and optimizing it takes long
            "EMULATED_NCCL_DIR": str(folder / "nccl"),
            "OMP_NUM_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "TORCHINDUCTOR_CACHE_DIR": str(folder / "compiled"),
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
            "TRITON_CACHE_DIR": str(folder / "triton"),
            "TRITON_DISABLE_LINE_INFO": "1",
            "TRITON_LIBCUDA_PATH": str(LIBRARY.parent),
            **variables,
        }
        super().__init__(self._defaults | {"PYTHONPATH": self._search_path})

    def build_environment(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Extend an environment so that a fresh interpreter runs on the emulated GPUs."""
        # The test's own choices take precedence, but not what it has merely inherited.
        chosen = {name: value for name, value in environment.items() if os.environ.get(name) != value}
        inherited = {name: value for name, value in environment.items() if name != "CUDA_VISIBLE_DEVICES"}
        search_path = os.pathsep.join(filter(None, (self._search_path, environment.get("PYTHONPATH"))))
        size = {"EMULATED_GPUS": environment.get("LOCAL_WORLD_SIZE", "1")}
        return size | inherited | self._defaults | chosen | {"PYTHONPATH": search_path}

    def start(self, args: Sequence[str], *, environment: Mapping[str, str], **options: Any) -> Started:
        return super().start(args, environment=self.build_environment(environment), **options)

    def call(self, function: Callable[..., Any], *args: Any, **variables: str) -> Any:
        """Call a module-level function in a new process with these environment variables, and return its result."""
        with tempfile.NamedTemporaryFile(dir=self._scratch) as result:
            process = self.start_function(
                _store_result, result.name, function, args, environment=os.environ | variables
            )
            assert process.wait() == 0, "".join(process.output())
            return pickle.load(result)


def _store_result(path: str, function: Callable[..., Any], args: Sequence[Any]) -> int:
    Path(path).write_bytes(pickle.dumps(function(*args)))
    return 0
