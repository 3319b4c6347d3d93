"""Whole runs of a Llama with grouped-query attention, an untied head, QK-norm and RoPE scaling."""

import json
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from tests.micro_run import SHAPE

pytestmark = pytest.mark.slow

OPTIONS = [
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.head_dim=8",
    "model.tie_embeddings=false",
    "model.qk_norm=true",
    "model.rope_scaling={type:linear,factor:2}",
]
SHORT = ["training.total_tokens=512", "training.epoch_tokens=256"]


@pytest.mark.parametrize("variant", ["optim=muon", "topology=packed4_awc"])
def test_run_trains_and_loads(variant: str, micro: list[str], tmp_path: Path) -> None:
    assert main(["train", *micro, *OPTIONS, *SHORT, variant, "training.micro_batch_size=2"]) == 0
    folder = tmp_path / "runs" / "micro"
    model = llama_c4.load(folder).model
    assert json.loads((folder / "result.json").read_text())["num_parameters"] == sum(
        p.numel() for p in model.parameters()
    )
    assert model.can_use_fast_path() and (model.layers[0].attention.k_norm.weight != 1).all()


def test_dynamics_cover_the_optional_parameters(micro: list[str], tmp_path: Path) -> None:
    measurements = [f"dynamics.{name}=4" for name in ("norms", "singular_values", "blocks")]
    assert main(["train", *micro, *OPTIONS, *SHORT, *measurements]) == 0
    text = "".join(path.read_text() for path in (tmp_path / "runs" / "micro").rglob("*.jsonl"))
    for key in ("norm/grad/lm_head", "curv/within/lm_head", "spec/sv/grad/largest/attention.wk.weight"):
        assert f'"{key}"' in text


def test_parity_passes(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("transformers")
    assert main(["parity", *SHAPE, *OPTIONS, "runtime.device=cpu", "runtime.threads=1", "--skip", "compiled"]) == 0
    (row,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("transformers"))
    assert row.endswith("yes")
