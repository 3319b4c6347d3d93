"""Train and read toy runs in the working directory, which the fixture `project` provides."""

import io
import tempfile
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.commands.main import main
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.command_line import quiet_environment
from tests.end_to_end.runs import StopAt, records
from tests.warm_start import WarmStart

VALIDATION_TOKENS = 512
ROUNDING = {"float64": 1e-9, "float32": 1e-4, "bfloat16": 1e-2}
"""Precision → the largest difference, in nats, between losses that are summed in different orders."""


def reserve_folder() -> Path:
    """Return the path of a new folder. It has no siblings, so a run in it cannot reuse the work of another run."""
    return Path(tempfile.mkdtemp(prefix="outputs-", dir=Path.cwd())) / "run"


def locate(folder: Path) -> list[str]:
    """Return the overrides that select a run folder."""
    return [f"run.output_dir={folder.parent}", f"run.name={folder.name}"]


def train(overrides: list[str], folder: Path | None = None, stop: StopAt | None = None) -> Path:
    """Train a run to its end, and return its folder."""
    folder = folder or reserve_folder()
    config = compose_config([*overrides, *locate(folder)])
    assert run_training(config, stop=stop or StopAt(None)) == 0
    return folder


def train_on_two_ranks(overrides: list[str], warm: WarmStart, folder: Path | None = None, exit_code: int = 0) -> Path:
    """Start or resume a run on two ranks, wait for it to end with this exit code, and return its folder."""
    folder = folder or reserve_folder()
    command = ["train.py", *overrides, *locate(folder)]
    for rank in warm.start_ranks(command, 2, cwd=Path.cwd(), environment=quiet_environment()):
        assert rank.wait() == exit_code, rank.output()
    return folder


def run_command(*arguments: str) -> str:
    """Run `llama-c4`, which must succeed, and return its output."""
    with redirect_stdout(io.StringIO()) as output:
        exit_code = main(list(arguments))
    assert exit_code == 0, output.getvalue()
    return output.getvalue()


def read_losses(folder: Path) -> dict[tuple[str, int, str], float]:
    """Read (kind of record, update, key) → loss."""
    losses = {}
    for record in records(folder):
        for key in record.keys() & {"loss", "ema_loss"}:
            losses[record["kind"], record["update"], key] = record[key]
    return losses


def export_to_transformers(source: Path) -> nn.Module:
    """Export weights, and load them with transformers."""
    import transformers

    folder = reserve_folder()
    run_command("export", str(source), "--to", str(folder))
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def compute_loss(model: nn.Module, split: Any, length: int, start: int = 0, end: int = VALIDATION_TOKENS) -> Tensor:
    """Compute the mean cross-entropy of the tokens `start` to `end` of a cache's split, in sequences of `length`."""
    token_ids = split.read(0, end + 1)[start:]
    tokens = torch.from_numpy(token_ids.astype("int64"))
    output = model(tokens[:-1].view(-1, length))
    logits = getattr(output, "logits", output)
    return F.cross_entropy(logits.flatten(0, 1).double(), tokens[1:])
