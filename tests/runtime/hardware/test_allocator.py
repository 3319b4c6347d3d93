"""The C heap settings, measured by page faults in a subprocess."""

import platform
import subprocess
from functools import cache

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.hardware import cpu_tuning
from llama_c4.runtime.hardware.cpu_tuning import configure_allocator
from tests.runtime.hardware.forks import Arguments, run_in_forks

glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")

PAGE_FAULT_SCRIPT = """
import resource, sys
import numpy as np
from llama_c4.runtime.hardware.cpu_tuning import configure_allocator
configure_allocator(sys.argv[1], on_cpu=sys.argv[2] == "cpu")
def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
np.ones(2**23, dtype=np.uint8)
before = faults()
for _ in range(20):
    np.ones(2**23, dtype=np.uint8)
print(faults() - before)
"""


@cache
def run_page_fault_scripts() -> dict[Arguments, subprocess.CompletedProcess[str]]:
    cases = [("retain", "cuda"), ("auto", "cpu"), ("retain", "cpu"), ("default", "cpu"), ("auto", "cuda")]
    return run_in_forks(PAGE_FAULT_SCRIPT, cases)


def count_page_faults(choice: str, device: str) -> int:
    """Count the page faults of allocating and freeing 20 blocks of 2048 pages each."""
    done = run_page_fault_scripts()[choice, device]
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


@pytest.mark.slow
@glibc
def test_retained_pages_are_not_faulted_in_again() -> None:
    assert count_page_faults("retain", "cuda") < 2_048
    assert count_page_faults("auto", "cpu") < 2_048


@pytest.mark.slow
@glibc
def test_default_and_auto_on_gpu_leave_heap_unchanged() -> None:
    # Huge pages, if enabled, cover 512 pages per fault. By default glibc returns every block to the kernel.
    retained = count_page_faults("retain", "cpu")
    for choice, device in (("default", "cpu"), ("auto", "cuda")):
        assert count_page_faults(choice, device) > max(20, 2 * retained)


def test_without_glibc_auto_falls_back_and_retain_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_tuning.platform, "libc_ver", lambda: ("", ""))
    assert configure_allocator("auto", on_cpu=True) == "default"
    with pytest.raises(ConfigError, match=r"runtime.allocator=retain needs glibc.*set runtime.allocator=auto"):
        configure_allocator("retain", on_cpu=True)
