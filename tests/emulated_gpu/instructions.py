"""Count the machine instructions of Triton kernels, with the assembler and disassembler that Triton ships."""

import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory


def count_instructions(ptx: str, *, iterations: int) -> int:
    """Count the sm_90 instructions of one thread, assuming that every loop runs `iterations` times.

    The PTX is assembled again, because the emulated GPU's machine code is not optimized.
    """
    from triton import knobs
    from triton.backends.nvidia.compiler import get_ptxas

    with TemporaryDirectory() as folder:
        cubin = Path(folder, "kernel.cubin")
        subprocess.run([get_ptxas(90).path, "--gpu-name=sm_90a", ptx, "-o", cubin], check=True)
        disassemble = [knobs.nvidia.nvdisasm.path, "--print-code", cubin]
        listing = subprocess.run(disassemble, check=True, capture_output=True, text=True).stdout
    count, count_at_label = 0, {}
    for label, instruction in re.findall(r"^(\.L_\w+):|/\*[0-9a-f]{4,}\*/\s+(?!NOP)(\S.*?);", listing, re.MULTILINE):
        if label:
            count_at_label[label] = count
            continue
        count += 1
        target = re.search(r"^@.*BRA.*(\.L_\w+)", instruction)
        if target and target[1] in count_at_label:  # a conditional branch backwards ends a loop
            count += (iterations - 1) * (count - count_at_label[target[1]])
    return count
