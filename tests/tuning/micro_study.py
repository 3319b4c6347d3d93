"""A study of one micro model that really trains."""

import json

from llama_c4.commands.main import main
from llama_c4.launch.manifest import list_submitted_arrays, read_manifest
from tests.micro_run import BUDGET, DATA, SHAPE


def tune(cache, folder, *args):
    return main(list_arguments(cache, folder, *args))


def list_arguments(cache, folder, *args):
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off", f"data.cache_dir={cache}"]
    overrides = [*SHAPE, *DATA, *BUDGET, "training.epoch_tokens=2240", *machine]
    overrides += ["model.hidden_size=8", "runtime.seed=1,2", "optim.lr=0.04"]
    return ["tune", *overrides, *args, "--folder", str(folder)]


def read_losses(folder):
    """Return the relative path of each finished run → its loss."""
    paths = folder.glob("*/*/*/result.json")
    return {str(path.parent.relative_to(folder)): json.loads(path.read_text())["loss"] for path in paths}


def read_arrays(folder):
    return list_submitted_arrays(read_manifest(folder))
