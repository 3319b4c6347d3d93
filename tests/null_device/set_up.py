"""Build the null device: a CUDA build of torch, and one stub library that replaces all NVIDIA libraries.

    make null-device

Both are installed into the folder given as the argument. torch's other dependencies come from the current environment.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

PACKAGES = ("torch==2.14.1", "triton==3.8.0")
NVIDIA = re.compile(r" U ((?:_*cuda|cu[A-Z]|cublas|cudnn|cufft|cupti|curand|cusolver|cusparse|nccl|nvrtc|nvshmem)\w+)")
MATMUL = re.compile(r"cublas.*(gemm|gemv|dot)", re.IGNORECASE)


def set_up(folder: Path) -> None:
    """Install torch without the NVIDIA packages, and link the stub library under their names."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([*pip, "--no-deps", "--upgrade", "--target", folder, *PACKAGES], check=True)
    include, lib_dir = folder / "triton/backends/nvidia/include", folder / "torch/lib"
    libraries = [*lib_dir.glob("*.so"), *(folder / "torch").glob("_C*.so")]
    symbols = _output("nm", "-D", *libraries)
    names = set(NVIDIA.findall(symbols)) | set(re.findall(r"\bcu[A-Z]\w+", (include / "cuda.h").read_text()))
    stubs = folder / "others.c"
    stubs.write_text(
        "int null_product(void);\n"
        + "".join(
            f"__attribute__((weak)) int {name}() {{ return {'null_product()' if MATMUL.match(name) else 0}; }}\n"
            for name in sorted(names)
        )
    )
    source, device = Path(__file__).with_name("null_device.cpp"), lib_dir / "libcuda.so.1"
    subprocess.run(["gcc", "-w", "-fPIC", "-c", stubs, "-o", folder / "others.o"], check=True)
    subprocess.run(
        ["g++", "-std=c++17", "-O1", "-shared", "-fPIC", f"-I{include}", "-Wl,-soname,libcuda.so.1",
         source, folder / "others.o", "-o", device],
        check=True,
    )  # fmt: skip
    needed = set(re.findall(r"NEEDED.*\[(lib(?:cu|nccl|nv)\S+)\]", _output("readelf", "-d", *libraries)))
    for name in needed - {device.name}:
        (lib_dir / name).unlink(missing_ok=True)
        (lib_dir / name).symlink_to(device.name)


def _output(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    set_up(Path(sys.argv[1]))
