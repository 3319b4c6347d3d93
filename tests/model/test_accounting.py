"""Parameter counts, FLOPs and memory estimates, against published sizes and measured allocations."""

import subprocess
import sys
from typing import Any

import pytest
import torch

from llama_c4.config.schema import LlamaConfig, ModelConfig, WindowConfig
from llama_c4.data.batch import Batch
from llama_c4.model import accounting
from llama_c4.model.family import get_family
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops import tiling
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from llama_c4.runtime.hardware import matmul
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from tests.model.peak_memory import measure_peak_bytes, measure_training_peak
from tests.tiny_llama import llama_config
from tests.tiny_packed import packed_config, packed_engine, update_at
from tests.tiny_speedrun import speedrun_config

PRESETS = {
    "20m": (20_403_520, 10_163_520),
    "50m": (48_507_392, 32_123_392),
    "90m": (91_605_120, 71_125_120),
    "250m": (251_943_360, 221_223_360),
    "500m": (516_814_080, 475_854_080),
}


def preset(name: str) -> LlamaConfig:
    return compose_config([f"model={name}"]).model


@pytest.mark.parametrize(("name", "counts"), PRESETS.items())
def test_presets_have_their_published_parameter_counts(name: str, counts: tuple[int, int]) -> None:
    config = preset(name)
    assert (accounting.num_parameters(config), get_family(config).num_non_embedding_parameters) == counts


@pytest.mark.parametrize("name", PRESETS)
def test_meta_model_has_the_counted_parameters(name: str) -> None:
    model = Llama(preset(name), attention="auto", loss="plain", device="meta")
    assert all(p.is_meta for p in model.parameters())
    assert sum(p.numel() for p in model.parameters()) == PRESETS[name][0]
    assert sum(t.numel() for t in model.state_dict().values()) == PRESETS[name][0]


def test_20m_preset_needs_154_mflops_per_target() -> None:
    assert get_family(preset("20m")).flops_per_token == 6 * 20_403_520 + 12 * 8 * 1024 * 320
    assert round(get_family(preset("20m")).flops_per_token / 1e6) == 154


def test_chunked_loss_is_chosen_for_large_logits() -> None:
    def chosen(device: str, batch: int, context: int, vocabulary: int) -> str:
        return tiling.choose_loss(
            device_type=device, micro_batch_size=batch, context_length=context, vocab_size=vocabulary
        )

    assert chosen("cpu", 4, 1024, 32_000) == "chunked"
    assert chosen("cpu", 2, 128, 32_000) == "plain"  # a single chunk
    assert chosen("cuda", 128, 1024, 32_000) == "chunked"
    assert chosen("cuda", 4, 1024, 32_000) == "plain"  # 0.5 GB


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["plain", "chunked"])
@pytest.mark.parametrize("precision", ["float32", "bfloat16", "emulated bfloat16", "float64"])
@pytest.mark.parametrize("vocabulary, layers", [(2048, 1), (64, 4)], ids=["mostly head", "mostly layers"])
def test_memory_estimate_is_within_a_sixth_of_the_allocation(
    vocabulary: int, layers: int, precision: str, loss: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if precision == "emulated bfloat16":
        precision = "bfloat16"
        monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", False)
    config = LlamaConfig(
        name="llama", vocab_size=vocabulary, context_length=128, num_layers=layers, hidden_size=64, num_heads=2,
        intermediate_size=192, rope_theta=1e4, norm_eps=1e-5, init_std=0.02,
        document_end=None, segment_cap=None, window_blocks=None,
    )  # fmt: skip
    measured = measure_training_peak(config, micro_batch_size=8, precision=precision, loss=loss)
    estimate = accounting.estimate_memory_bytes(config, micro_batch_size=8, precision=precision, loss=loss)
    assert 5 / 6 < estimate / measured < 7 / 6, (estimate, measured)


@pytest.mark.slow
@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("precision", ["float32", "bfloat16", "emulated bfloat16"])
@pytest.mark.parametrize("architecture", ["llama", pytest.param("speedrun", marks=pytest.mark.release)])
def test_memory_estimate_accounts_for_activation_checkpointing(
    architecture: str, precision: str, recompute: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    upper_bound = 7 / 6
    if precision == "emulated bfloat16":
        precision = "bfloat16"
        monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", False)
    elif precision == "bfloat16" and architecture == "speedrun" and matmul.cpu_supports_bfloat16():
        # The estimate does not know the CPU, and must cover emulated bfloat16, which runs attention in float32.
        # Native kernels allocate up to 14% less than that.
        upper_bound = 6 / 5
    elif precision == "bfloat16" and matmul.cpu_supports_bfloat16():
        upper_bound = 1.55  # the same holds for the attention probabilities, which are half of this model's memory
    config: ModelConfig = llama_config(
        vocab_size=64, context_length=1024, num_layers=8, hidden_size=64, intermediate_size=192
    )
    if architecture == "speedrun":
        windows = {
            f"{name}_window": WindowConfig(positions=size, scale=0.2, grown_from=())
            for name, size in (("short", 128), ("long", 256))
        }
        config = speedrun_config(hidden_size=96, intermediate_size=352, context_length=1024, segment_cap=512, **windows)
    shape: Any = {"micro_batch_size": 1, "precision": precision, "loss": "chunked", "recompute": recompute}
    measured = measure_training_peak(config, **shape)
    estimate = accounting.estimate_memory_bytes(config, **shape)
    assert 5 / 6 < estimate / measured < upper_bound, (estimate, measured)


@pytest.mark.parametrize("batch_workers", [True, False])
def test_packed_memory_estimate_covers_batched_and_sequential_workers(
    batch_workers: bool,
) -> None:
    config = llama_config(vocab_size=2048, context_length=128, hidden_size=64, intermediate_size=192)
    tokens = torch.randint(0, config.vocab_size, (4, 8, config.context_length))

    def train() -> None:
        model = build_model(
            config, seed=0, device="cpu", dtype=torch.float32, attention="auto", loss="plain", num_workers=4
        )
        engine = packed_engine(
            model, packed_config("complete"), kernel="fused", precision="float32", batch_workers=batch_workers
        )
        for t in range(2):
            engine.accumulate(Batch(tokens, tokens, tokens.numel()), update_at(t, 32))
            engine.apply(0.01, update_at(t, 32))

    estimate = accounting.estimate_memory_bytes(
        config, micro_batch_size=8, precision="float32", loss="plain", num_workers=4, batch_workers=batch_workers
    )
    measured = measure_peak_bytes(train)
    assert 5 / 6 < estimate / measured < 7 / 6, (estimate, measured)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bfloat16", "float64"])
def test_memory_estimate_includes_document_masks(precision: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", True)
    config = llama_config(vocab_size=64, context_length=256, num_layers=4, hidden_size=16, document_end=0)
    measured = measure_training_peak(config, micro_batch_size=8, precision=precision, loss="plain")
    estimate = accounting.estimate_memory_bytes(config, micro_batch_size=8, precision=precision, loss="plain")
    assert 5 / 6 < estimate / measured < 7 / 6, (estimate, measured)


def test_run_estimate_includes_accumulators_and_dynamics_vectors() -> None:
    def vectors(*overrides: str) -> float:
        config = compose_config(["model=20m", *overrides])
        return estimate_run_memory(config, "cpu") / (4 * accounting.num_parameters(config.model))

    full_batch = ["experiment=full_batch", "model=20m", "dynamics=off"]
    plain, summed = vectors(*full_batch), vectors(*full_batch, "trainer.accumulator=float64")
    assert summed - plain == pytest.approx(1)
    assert vectors("dynamics.norms=1") - vectors() == pytest.approx(10)
    assert vectors("dynamics.norms=1", "dynamics.sharpness=100") - vectors() == pytest.approx(55)
    small = "training.micro_batch_size=4"  # below a rank's share of the batch
    assert vectors(small, "runtime.processes=2") - vectors(small) == pytest.approx(1)  # DDP's buckets
    assert vectors("dynamics.spectrum=log") - vectors() == pytest.approx(30)
    assert vectors("dynamics.on_event=[sharpness]") - vectors() == pytest.approx(55)


def test_run_estimate_caps_micro_batch_at_the_batch_size() -> None:
    overrides = ["model=20m", "training.batch_tokens=1024"]
    needed = {
        estimate_run_memory(compose_config([*overrides, f"training.micro_batch_size={size}"]), "cpu")
        for size in (1, 128)
    }
    assert len(needed) == 1


@pytest.mark.parametrize("name", ACCUMULATORS)
def test_accumulator_sizes_match_the_estimate(name: str) -> None:
    state = ACCUMULATORS[name]([torch.zeros(1000)], 1).state_dict()
    sums = [tensor for key in ("sums", "lost") for tensor in state.get(key, [])]
    assert sum(tensor.nbytes for tensor in sums) == 1000 * accounting.ACCUMULATOR_BYTES[name]


def test_accounting_does_not_import_torch() -> None:
    code = "import sys, llama_c4.model.accounting; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_loss_chunk_size_matches_the_estimate() -> None:
    from llama_c4.model.ops import cross_entropy as loss

    assert loss.CHUNK_ROWS is tiling.CHUNK_ROWS
    assert torch.device("cpu").type in tiling.CHUNK_ROWS
