"""Reconstructed weights are exact at a checkpoint, within the error bound elsewhere, and rejected if unreachable."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.storage.checkpoint.format import write_checkpoint
from llama_c4.storage.checkpoint.paths import FINAL_FILE
from llama_c4.storage.checkpoint.rebuild_weights import rebuild_weights
from tests.storage.checkpoint.parts import HEADER

UPDATES = 9


def distance(a: dict[str, Tensor], b: dict[str, Tensor]) -> float:
    return float(sum((a[name].double() - b[name].double()).square().sum() for name in a)) ** 0.5


def write_weights(path: Path, weights: dict[str, Tensor], update: int) -> None:
    path.parent.mkdir(exist_ok=True)
    progress = {"update": update, "sequences": 10 * update, "micro_step": 0}
    write_checkpoint(path, {"engine": {"model": weights}}, header=HEADER.to_json(), progress=progress)


@pytest.fixture(params=[torch.float32, torch.bfloat16])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Path, list[dict[str, Tensor]]]:
    """A run with checkpoints after updates 3 and 9 and all updates but the fifth stored, and its true weights."""
    random = torch.Generator().manual_seed(0)
    trajectory = [{"a": torch.randn(20, 30, generator=random), "b": torch.ones(7)}]
    (tmp_path / "updates").mkdir()
    for number in range(1, UPDATES + 1):
        trajectory.append(
            {name: t + 0.01 * torch.randn(t.shape, generator=random) for name, t in trajectory[-1].items()}
        )
        step = {name: (trajectory[-1][name] - trajectory[-2][name]).to(request.param) for name in trajectory[-1]}
        if number != 5:
            save_file(step, tmp_path / "updates" / f"update_{number:08d}.safetensors")
    write_weights(tmp_path / "rescue" / "update-00000003-sequence-000000000030.pt", trajectory[3], 3)
    write_weights(tmp_path / FINAL_FILE, trajectory[9], 9)
    return tmp_path, trajectory


@pytest.mark.parametrize(
    ("update", "base", "added"), [(3, 3, 0), (4, 3, 1), (0, 3, 3), (6, 9, 3), (5, 9, 4), (9, 9, 0)]
)
def test_weights_are_rebuilt_within_the_stated_error(
    run: tuple[Path, list[dict[str, Tensor]]], update: int, base: int, added: int
) -> None:
    folder, trajectory = run
    rebuilt = rebuild_weights(folder, update)
    assert (rebuilt.base.position.update, rebuilt.num_applied) == (base, added)
    assert distance(dict(rebuilt.weights), trajectory[update]) <= rebuilt.error
    assert (rebuilt.error > 0) == (added > 0)
    assert rebuilt.error < 0.05 and rebuilt.relative_error == pytest.approx(
        rebuilt.error
        / distance(trajectory[update], {name: torch.zeros_like(t) for name, t in trajectory[update].items()}),
        rel=1e-3,
    )


def test_parameters_without_stored_updates_are_kept_and_listed(run: tuple[Path, list[dict[str, Tensor]]]) -> None:
    folder, trajectory = run
    update_file = folder / "updates" / "update_00000004.safetensors"
    save_file({"a": load_file(update_file)["a"]}, update_file)
    rebuilt = rebuild_weights(folder, 4)
    assert rebuilt.untracked == ("b",) and torch.equal(rebuilt.weights["b"], trajectory[3]["b"])
    assert distance({"a": rebuilt.weights["a"]}, trajectory[4]) <= rebuilt.error


def test_unreachable_update_is_rejected_with_the_missing_updates(
    run: tuple[Path, list[dict[str, Tensor]]],
) -> None:
    folder, _ = run
    (folder / "updates" / "update_00000007.safetensors").unlink()
    with pytest.raises(CheckpointError, match=r"(?s)update 7 .*not stored.*update 5 .*not stored.*dynamics\.updates=1"):
        rebuild_weights(folder, 6)
    with pytest.raises(CheckpointError, match="no checkpoint"):
        rebuild_weights(folder / "updates", 1)
