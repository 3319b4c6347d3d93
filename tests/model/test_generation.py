"""Generation: the KV cache against full forward passes, and sampling against its probabilities."""

from typing import Any

import pytest
import torch

from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.model.generation import CachedDecoder, generate_tokens, sample_token
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops import attention as attention_masks
from llama_c4.model.sampling import Sampling
from tests.tiny_llama import llama_config
from tests.tiny_training import tiny_runtime

T, V, END = 12, 17, 0
MODELS: dict[str, dict[str, Any]] = {
    "causal": {},
    "documents": {"document_end": END},
    "capped segments": {"document_end": END, "segment_cap": 3},
    "windows": {"window_blocks": (1, 2, 1)},
    "combined": {"document_end": END, "segment_cap": 5, "window_blocks": (2, 1)},
}


def model(attention: str = "auto", *, workers: int | None = None, **changes: Any) -> Llama:
    config = llama_config(**({"context_length": T, "num_layers": 3} | changes))
    seed = 1 if workers is None else list(range(workers))
    return build_model(
        config, seed=seed, device="cpu", dtype=torch.float64, attention=attention, loss="plain", num_workers=workers
    )


@pytest.fixture(autouse=True)
def _short_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attention_masks, "WINDOW_UNIT", 2)


def random_tokens(*shape: int) -> torch.Tensor:
    tokens = torch.randint(0, V, shape, generator=torch.Generator().manual_seed(3))
    tokens[..., 4] = END
    return tokens


@pytest.mark.parametrize("attention", ["auto", "reference"])
@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("pieces", [[1] * T, [5, 1, 3, 1, 2], [T]], ids=str)
@torch.no_grad()
def test_cached_logits_match_the_full_forward_pass(attention: str, kind: str, pieces: list[int]) -> None:
    llama, tokens = model(attention, **MODELS[kind]), random_tokens(2, T)
    full, decoder, end = llama(tokens), CachedDecoder(llama), 0
    for piece in pieces:
        end += piece
        torch.testing.assert_close(decoder.feed(tokens[:, end - piece : end]), full[:, end - 1], rtol=0, atol=1e-10)
    with pytest.raises(ValueError, match="context length"):
        decoder.feed(tokens[:, :1])


@torch.no_grad()
def test_unbatched_sequence_works_with_a_forced_kernel() -> None:
    """Fused kernels require a batch dimension, which this input lacks."""
    llama, tokens = model("flash"), random_tokens(T)
    decoder = CachedDecoder(llama)
    logits = torch.stack([decoder.feed(token) for token in tokens.split(1)])
    torch.testing.assert_close(logits, llama(tokens), rtol=0, atol=1e-10)


@torch.no_grad()
def test_kv_cache_works_with_packed_workers() -> None:
    llama, tokens = model(workers=3, **MODELS["combined"]), random_tokens(3, 2, T)
    full, decoder = llama(tokens), CachedDecoder(llama)
    for t in range(T):
        torch.testing.assert_close(decoder.feed(tokens[..., t : t + 1]), full[..., t, :], rtol=0, atol=1e-10)


def generate(llama: Llama, text: list[int], **sampling: Any) -> list[int]:
    return list(generate_tokens(llama, text, Sampling(**sampling), eos_id=END, runtime=tiny_runtime()))


def test_greedy_decoding_matches_full_passes_and_restarts_from_half_the_context() -> None:
    llama = model()
    with torch.no_grad():
        llama.embedding.weight[END] = 0  # never the argmax, so generation does not stop
    text, context = [3, 5], [3, 5]
    for _ in range(3 * T):
        if len(context) > T:
            context = context[-(T // 2) :]
        with torch.no_grad():
            context.append(int(llama(torch.tensor([context]))[0, -1].argmax()))
        text.append(context[-1])
    assert generate(llama, [3, 5], tokens=3 * T, temperature=0) == text[2:]


def test_generation_stops_at_the_end_token() -> None:
    llama = model()
    samples = [generate(llama, [3], tokens=200, temperature=1.0, top_k=None, seed=seed) for seed in range(5)]
    assert any(len(sample) < 200 for sample in samples) and all(END not in sample for sample in samples)


def test_generation_is_seeded_and_leaves_grad_mode_and_rng_unchanged() -> None:
    llama, state = model(), torch.get_rng_state()
    first, same, other = (generate(llama, [3], tokens=10, temperature=2.0, seed=seed) for seed in (1, 1, 2))
    assert first == same != other and torch.equal(state, torch.get_rng_state())
    steps = generate_tokens(llama, [3], Sampling(tokens=3), eos_id=END, runtime=tiny_runtime())
    next(steps)
    assert torch.is_grad_enabled()


@pytest.mark.parametrize(("temperature", "top_k"), [(1.0, None), (0.5, None), (2.0, 3)])
def test_sampled_frequencies_match_the_probabilities(temperature: float, top_k: int | None) -> None:
    logits = torch.tensor([0.3, -1.0, 2.0, 1.0, 0.0])
    probabilities = (logits / temperature).exp()
    if top_k is not None:
        probabilities[[1, 4]] = 0  # the two least likely
    random, sampling = torch.Generator().manual_seed(1), Sampling(temperature=temperature, top_k=top_k)
    drawn = torch.tensor([sample_token(logits, sampling, random) for _ in range(4000)]).bincount(minlength=5) / 4000
    torch.testing.assert_close(drawn, probabilities / probabilities.sum(), rtol=0, atol=0.03)


def test_invalid_sampling_settings_and_nan_logits_are_rejected() -> None:
    with pytest.raises(ConfigError) as raised:
        Sampling(tokens=-1, temperature=float("nan"), top_k=0)
    assert [error.split("=")[0] for error in raised.value.messages] == ["tokens", "temperature", "top_k"]
    llama = model()
    with torch.no_grad():
        llama.norm.weight.fill_(float("nan"))
    with pytest.raises(DivergedError, match="not finite"):
        generate(llama, [3])
