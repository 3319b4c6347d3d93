"""Text token by token: against the full forward pass, and the choice of a token against its probabilities."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.model.generation import Reader, choose, write_tokens
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops import attention_masks
from llama_c4.model.sampling import Sampling
from tests.tiny_llama import llama_config
from tests.tiny_training import tiny_runtime

T, V, END = 12, 17, 0
MODELS: dict[str, dict[str, Any]] = {
    "ordinary": {},
    "documents": {"document_end": END},
    "pieces of documents": {"document_end": END, "segment_cap": 3},
    "windows": {"window_blocks": (1, 2, 1)},
    "all of it": {"document_end": END, "segment_cap": 5, "window_blocks": (2, 1)},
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
def test_every_step_has_the_logits_of_the_full_forward_pass(attention: str, kind: str, pieces: list[int]) -> None:
    own, tokens = model(attention, **MODELS[kind]), random_tokens(2, T)
    full, reader, end = own(tokens), Reader(own), 0
    for piece in pieces:
        end += piece
        torch.testing.assert_close(reader.read(tokens[:, end - piece : end]), full[:, end - 1], rtol=0, atol=1e-10)
    with pytest.raises(ValueError, match="more than the context length"):
        reader.read(tokens[:, :1])


@torch.no_grad()
def test_one_sequence_is_read_under_a_forced_kernel_too() -> None:
    """It has no leading axis, and the fused kernels want one."""
    own, tokens = model("flash"), random_tokens(T)
    reader = Reader(own)
    found = torch.stack([reader.read(token) for token in tokens.split(1)])
    torch.testing.assert_close(found, own(tokens), rtol=0, atol=1e-10)


@torch.no_grad()
def test_packed_workers_read_side_by_side() -> None:
    own, tokens = model(workers=3, **MODELS["all of it"]), random_tokens(3, 2, T)
    full, reader = own(tokens), Reader(own)
    for t in range(T):
        torch.testing.assert_close(reader.read(tokens[..., t : t + 1]), full[..., t, :], rtol=0, atol=1e-10)


def write(own: Llama, text: list[int], **sampling: Any) -> list[int]:
    return list(write_tokens(own, text, Sampling(**sampling), end=END, runtime=tiny_runtime()))


def test_the_likeliest_tokens_are_those_of_full_passes_and_a_long_text_goes_on_from_half_of_its_context() -> None:
    own = model()
    with torch.no_grad():
        own.embedding.weight[END] = 0  # never the likeliest, so the text does not end
    text, seen = [3, 5], [3, 5]
    for _ in range(3 * T):
        if len(seen) > T:
            seen = seen[-(T // 2) :]
        with torch.no_grad():
            seen.append(int(own(torch.tensor([seen]))[0, -1].argmax()))
        text.append(seen[-1])
    assert write(own, [3, 5], tokens=3 * T, temperature=0) == text[2:]


def test_a_text_ends_with_its_document() -> None:
    own = model()
    written = [write(own, [3], tokens=200, temperature=1.0, top_k=None, seed=seed) for seed in range(5)]
    assert any(len(one) < 200 for one in written) and all(END not in one for one in written)


def test_equal_seeds_write_equally_and_the_callers_gradients_and_random_numbers_stay() -> None:
    own, state = model(), torch.get_rng_state()
    one, same, other = (write(own, [3], tokens=10, temperature=2.0, seed=seed) for seed in (1, 1, 2))
    assert one == same != other and torch.equal(state, torch.get_rng_state())
    steps = write_tokens(own, [3], Sampling(tokens=3), end=END, runtime=tiny_runtime())
    next(steps)
    assert torch.is_grad_enabled()


@pytest.mark.parametrize(("temperature", "top_k"), [(1.0, None), (0.5, None), (2.0, 3)])
def test_tokens_are_drawn_by_their_probabilities(temperature: float, top_k: int | None) -> None:
    logits = torch.tensor([0.3, -1.0, 2.0, 1.0, 0.0])
    chances = (logits / temperature).exp()
    if top_k is not None:
        chances[[1, 4]] = 0  # the two least likely
    random, sampling = torch.Generator().manual_seed(1), Sampling(temperature=temperature, top_k=top_k)
    drawn = torch.tensor([choose(logits, sampling, random) for _ in range(4000)]).bincount(minlength=5) / 4000
    torch.testing.assert_close(drawn, chances / chances.sum(), rtol=0, atol=0.03)


def test_what_means_nothing_is_refused_and_a_broken_model_writes_nothing() -> None:
    with pytest.raises(ConfigError) as refused:
        Sampling(tokens=-1, temperature=float("nan"), top_k=0)
    assert [fault.split("=")[0] for fault in refused.value.faults] == ["tokens", "temperature", "top_k"]
    own = model()
    with torch.no_grad():
        own.norm.weight.fill_(float("nan"))
    with pytest.raises(DivergedError, match="not finite"):
        write(own, [3])
