"""Overrides that record training dynamics, and readers for exact comparisons of two runs."""

from pathlib import Path

from tests.end_to_end.runs import records

EVERYTHING = [
    "dynamics=archive", "dynamics.blocks=2", "dynamics.singular_values=2", "dynamics.line=log",
    "dynamics.curvature=2", "dynamics.sharpness=null", "dynamics.spectrum=null",
    "dynamics.token_losses=2", "dynamics.on_event=[noise,blocks]", "dynamics.probe_sequences=6",
    "dynamics.loss_spike=0.001",
]  # fmt: skip
FOLDERS = ("dynamics", "gradients", "updates", "token_losses")


def measured(run_dir: Path) -> dict[str, bytes]:
    """Read all dynamics files of a run, by relative path."""
    files = (path for folder in FOLDERS for path in (run_dir / folder).rglob("*") if path.is_file())
    return {str(path.relative_to(run_dir)): path.read_bytes() for path in files}


def without_times(run_dir: Path) -> list[dict[str, object]]:
    return [row for row in records(run_dir) if row["kind"] != "dynamics_time"]
