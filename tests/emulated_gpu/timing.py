"""Time runs on the emulated GPU without the reference matmul, whose 8192 × 8192 matrices take minutes there."""

from llama_c4.tools.profiling import timed_run


def measure_without_reference_matmul(run, protocol, turns):
    """Replace `timed_run.measure` in a child process, which keeps the stub."""
    timed_run.measure_matmul_flops = lambda runtime: 1e12
    return timed_run.measure(run, protocol, turns)
