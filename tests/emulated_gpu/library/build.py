"""Build the emulated GPU: a CUDA build of torch, and one stub library that replaces all NVIDIA libraries.

    make null-device

Both are installed into the folder given as the argument. torch's other dependencies come from the current environment.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
NVIDIA = re.compile(r" U ((?:_*cuda|cu[A-Z]|cublas|cudnn|cufft|cupti|curand|cusolver|cusparse|nccl|nvrtc|nvshmem)\w+)")
MATMUL = re.compile(r"cublas.*(gemm|gemv|dot)", re.IGNORECASE)
NCCL_TRANSFER = re.compile(r"nccl(All|Broadcast|Gather|Reduce|CommInit|CommGrow|CommShrink|.*Signal)")


def install_packages(folder: Path) -> None:
    """Install torch and Triton without the NVIDIA packages, unless the pinned versions are there."""
    pins = re.findall(r"^(\w+)==(\S+)", REQUIREMENTS.read_text(), re.MULTILINE)
    if all((folder / f"{name}-{version}.dist-info").exists() for name, version in pins):
        return
    for name, _ in pins:
        for metadata in folder.glob(f"{name}-*.dist-info"):
            shutil.rmtree(metadata)  # with --target, pip keeps the metadata of a replaced version
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([*pip, "--no-deps", "--upgrade", "--target", folder, "--requirement", REQUIREMENTS], check=True)


def build_library(folder: Path) -> None:
    """Compile the stub library, and link it under the names of the NVIDIA libraries that torch needs."""
    include, library = folder / "triton/backends/nvidia/include", folder / "torch/lib/libcuda.so.1"
    clients = [*library.parent.glob("*.so"), *(folder / "torch").glob("_C*.so")]
    names = set(NVIDIA.findall(_output("nm", "-D", *clients)))
    names |= set(re.findall(r"\bcu[A-Z]\w+", (include / "cuda.h").read_text()))
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        defaults, built = Path(temporary, "defaults.c"), Path(temporary, library.name)
        declarations = "int emulated_product(void), emulated_reject(const char*);\n"
        defaults.write_text(declarations + "".join(map(_define_default, sorted(names))))
        subprocess.run(["gcc", "-w", "-fPIC", "-c", defaults, "-o", defaults.with_suffix(".o")], check=True)
        options = ["-std=c++17", "-O1", "-shared", "-fPIC", "-pthread", f"-I{include}", f"-Wl,-soname,{library.name}"]
        sources = sorted(Path(__file__).parent.glob("*.cpp"))
        subprocess.run(["g++", *options, *sources, defaults.with_suffix(".o"), "-o", built], check=True)
        built.replace(library)  # running tests keep the old file
    needed = set(re.findall(r"NEEDED.*\[(lib(?:cu|nccl|nv)\S+)\]", _output("readelf", "-d", *clients)))
    for name in needed:
        if not (link := library.with_name(name)).exists():
            link.symlink_to(library.name)


def _define_default(name: str) -> str:
    """Return the C definition of a function that applies unless the C++ sources define it."""
    result = "0"
    if MATMUL.match(name):
        result = "emulated_product()"
    elif NCCL_TRANSFER.match(name):
        result = f'emulated_reject("{name}")'
    return f"__attribute__((weak)) int {name}() {{ return {result}; }}\n"


def _output(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    install_packages(Path(sys.argv[1]))
    build_library(Path(sys.argv[1]))
