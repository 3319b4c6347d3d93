"""Weights after any update: exact where a state has them, within the stated error elsewhere, refused where not."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from llama_c4.checkpoint.format import write_state
from llama_c4.checkpoint.paths import FINAL_FILE
from llama_c4.checkpoint.rebuild_weights import weights_after
from llama_c4.config.errors import CheckpointError
from tests.checkpoint.parts import HEADER

UPDATES = 9


def distance(a: dict[str, Tensor], b: dict[str, Tensor]) -> float:
    return float(sum((a[name].double() - b[name].double()).square().sum() for name in a)) ** 0.5


def write_weights(path: Path, weights: dict[str, Tensor], update: int) -> None:
    path.parent.mkdir(exist_ok=True)
    progress = {"update": update, "sequences": 10 * update, "micro_step": 0}
    write_state(path, {"engine": {"model": weights}}, header=HEADER.to_json(), progress=progress)


@pytest.fixture(params=[torch.float32, torch.bfloat16])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Path, list[dict[str, Tensor]]]:
    """A run with states after updates 3 and 9, and every update but the fifth stored; and its weights."""
    random = torch.Generator().manual_seed(0)
    path = [{"a": torch.randn(20, 30, generator=random), "b": torch.ones(7)}]
    (tmp_path / "updates").mkdir()
    for number in range(1, UPDATES + 1):
        path.append({name: t + 0.01 * torch.randn(t.shape, generator=random) for name, t in path[-1].items()})
        step = {name: (path[-1][name] - path[-2][name]).to(request.param) for name in path[-1]}
        if number != 5:
            save_file(step, tmp_path / "updates" / f"update_{number:08d}.safetensors")
    write_weights(tmp_path / "rescue" / "update-00000003-sequence-000000000030.pt", path[3], 3)
    write_weights(tmp_path / FINAL_FILE, path[9], 9)
    return tmp_path, path


@pytest.mark.parametrize(
    ("update", "base", "added"), [(3, 3, 0), (4, 3, 1), (0, 3, 3), (6, 9, 3), (5, 9, 4), (9, 9, 0)]
)
def test_weights_are_rebuilt_within_the_stated_error(
    run: tuple[Path, list[dict[str, Tensor]]], update: int, base: int, added: int
) -> None:
    folder, path = run
    found = weights_after(folder, update)
    assert (found.base.position.update, found.num_added) == (base, added)
    assert distance(dict(found.weights), path[update]) <= found.error
    assert (found.error > 0) == (added > 0)
    assert found.error < 0.05 and found.relative_error == pytest.approx(
        found.error / distance(path[update], {name: torch.zeros_like(t) for name, t in path[update].items()}), rel=1e-3
    )


def test_parameters_without_stored_updates_stay_and_are_named(run: tuple[Path, list[dict[str, Tensor]]]) -> None:
    folder, path = run
    place = folder / "updates" / "update_00000004.safetensors"
    save_file({"a": load_file(place)["a"]}, place)
    found = weights_after(folder, 4)
    assert found.left_out == ("b",) and torch.equal(found.weights["b"], path[3]["b"])
    assert distance({"a": found.weights["a"]}, path[4]) <= found.error


def test_an_update_that_nothing_leads_to_is_refused_with_what_is_missing(
    run: tuple[Path, list[dict[str, Tensor]]],
) -> None:
    folder, _ = run
    (folder / "updates" / "update_00000007.safetensors").unlink()
    with pytest.raises(
        CheckpointError, match=r"(?s)update 7 is not stored.*update 5 is not stored.*dynamics\.updates=1"
    ):
        weights_after(folder, 6)
    with pytest.raises(CheckpointError, match="it has no state"):
        weights_after(folder / "updates", 1)
