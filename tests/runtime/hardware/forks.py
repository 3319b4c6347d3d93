"""Try settings that a process cannot undo, each in a fork of one new interpreter, which imports torch only once."""

import json
import subprocess
import sys
from collections.abc import Sequence

Arguments = tuple[str, ...]

PARENT = """
import json, os, sys, tempfile, traceback
import numpy, torch
import llama_c4.runtime.hardware.cpu_tuning

def run_child(script, arguments, stdout, stderr):
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    sys.argv[1:] = arguments
    code = 0
    try:
        exec(script, {})
    except Exception:
        traceback.print_exc()
        code = 1
    sys.stdout.flush()
    os._exit(code)

results = []
for arguments in json.loads(sys.argv[2]):
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        pid = os.fork()
        if pid == 0:
            run_child(sys.argv[1], arguments, stdout, stderr)
        _, status = os.waitpid(pid, 0)
        stdout.seek(0)
        stderr.seek(0)
        results.append([os.waitstatus_to_exitcode(status), stdout.read(), stderr.read()])
print(json.dumps(results))
"""


def run_in_forks(script: str, cases: Sequence[Arguments]) -> dict[Arguments, subprocess.CompletedProcess[str]]:
    """Run a script once with each tuple of arguments."""
    command = [sys.executable, "-c", PARENT, script, json.dumps(cases)]
    parent = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    results = json.loads(parent.stdout)
    return {case: subprocess.CompletedProcess(case, *result) for case, result in zip(cases, results, strict=True)}
