"""Score and continue token sequences in batches. Does not import the harness.

Notation: B batch size, T sequence length, V vocabulary size.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.attention import sdpa_kernel

from llama_c4.config.errors import DivergedError
from llama_c4.model.generation import CachedDecoder, sample_token
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.attention import BACKENDS_WITHOUT_CUDNN
from llama_c4.model.sampling import Sampling
from llama_c4.results.grouping import group_by
from llama_c4.runtime.device_and_precision import Runtime

_MAX_LOGITS = 2**24
"""Number of logits that are normalized at a time, which bounds the memory of the softmax."""


class Window(NamedTuple):
    """A sequence whose last `len(targets)` positions predict `targets`."""

    inputs: tuple[int, ...]
    targets: Sequence[int]


def split_windows(context: Sequence[int], continuation: Sequence[int], length: int) -> list[Window]:
    """Cover a continuation with windows of at most `length` inputs, each with as much context as fits.

    With length 2, the context [1] and the continuation [2, 3, 4] give (1, 2) → (2, 3) and (2, 3) → (4,).
    """
    tokens = (*context, *continuation)
    windows = []
    for start in range(len(context), len(tokens), length):
        end = min(start + length, len(tokens))
        input_end = end - 1  # the last target is not an input
        input_start = max(0, input_end - length)
        windows.append(Window(inputs=tokens[input_start:input_end], targets=tokens[start:end]))
    return windows


@dataclass(frozen=True, kw_only=True)
class Scorer:
    """Batched inference with a model. The caller disables gradients and selects eval mode.

    Attributes:
        batch_size: Sequences per forward pass; None fills `batch_tokens` instead.
        batch_tokens: Input tokens per forward pass, including padding.
    """

    model: LanguageModel
    runtime: Runtime
    batch_size: int | None
    batch_tokens: int

    def score(self, windows: Sequence[Window], progress: Callable[[int, int], None]) -> list[tuple[float, bool]]:
        """Compute each window's log-likelihood in nats, and whether every target is the single most likely token.

        Windows with the same inputs, such as one-token answers to one question, share a forward pass.

        Args:
            progress: Called after each batch with the numbers of finished and of all input tokens.
        Raises:
            DivergedError: A log-likelihood is not finite.
        """
        indices_by_inputs = group_by(range(len(windows)), lambda index: windows[index].inputs)
        # Sorting minimizes padding, and with the longest first, a batch that is too large fails at once.
        sequences = sorted(indices_by_inputs, key=len, reverse=True)
        total_tokens = sum(map(len, sequences))

        results = [(0.0, False)] * len(windows)
        start = 0
        finished_tokens = 0
        while start < len(sequences):
            length = len(sequences[start])
            batch = sequences[start : start + self._count_sequences(length)]

            rows = []
            window_indices = []
            positions: list[int] = []  # of the scored inputs, in the flattened batch [B·T]
            targets: list[int] = []
            for row, inputs in enumerate(batch):
                # Padding follows the scored positions, so a causal model never attends to it.
                padding = inputs[-1:] * (length - len(inputs))
                rows.append(inputs + padding)
                inputs_end = row * length + len(inputs)
                for index in indices_by_inputs[inputs]:
                    window_targets = windows[index].targets
                    window_indices.append(index)
                    positions.extend(range(inputs_end - len(window_targets), inputs_end))
                    targets.extend(window_targets)

            log_probs, is_greedy = self._score_positions(
                self._to_tensor(rows), self._to_tensor(positions), self._to_tensor(targets)
            )
            first = 0
            for index in window_indices:
                end = first + len(windows[index].targets)
                results[index] = math.fsum(log_probs[first:end]), all(is_greedy[first:end])
                first = end

            start += len(batch)
            finished_tokens += sum(map(len, batch))
            progress(finished_tokens, total_tokens)
        return results

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        sampling: Sampling,
        rng: torch.Generator,
        is_finished: Callable[[list[int]], bool],
    ) -> Iterator[list[int]]:
        """Yield the new tokens of each prompt, in order. The prompts must be equally long, so they need no padding.

        Raises:
            DivergedError: The logits are not finite.
        """
        model = self.model
        length = len(prompts[0]) + sampling.tokens
        batch_size = self._count_sequences(length)
        for start in range(0, len(prompts), batch_size):
            tokens = self._to_tensor(prompts[start : start + batch_size])  # [B, T]
            pending = tokens  # the tokens that are not in the KV cache yet
            decoder = CachedDecoder(model, length) if model.can_use_fast_path() else None
            outputs: list[list[int]] = [[] for _ in tokens]
            active = list(range(len(tokens)))

            while active and len(outputs[active[0]]) < sampling.tokens:
                with self.runtime.autocast(), sdpa_kernel(BACKENDS_WITHOUT_CUDNN):
                    if decoder is None:
                        states, project = model.forward_to_head(tokens, fast=False)
                        logits = project(states[:, -1])
                    else:
                        logits = decoder.feed(pending)
                logits = logits[:, : model.config.vocab_size].cpu()  # a custom model may pad its vocabulary

                for row in active:
                    outputs[row].append(sample_token(logits[row], sampling, rng))
                active = [row for row in active if not is_finished(outputs[row])]
                # A finished row stays in the batch, and repeats its last token.
                pending = self._to_tensor([output[-1:] for output in outputs])
                tokens = torch.cat((tokens, pending), dim=1)
            yield from outputs

    def _count_sequences(self, length: int) -> int:
        return self.batch_size or max(1, self.batch_tokens // length)

    def _to_tensor(self, ids: Sequence[object]) -> Tensor:
        return torch.tensor(ids, dtype=torch.int64, device=self.runtime.device)

    def _score_positions(self, tokens: Tensor, positions: Tensor, targets: Tensor) -> tuple[list[float], list[bool]]:
        """Score targets [n] at positions [n] of the flattened tokens [B, T]."""
        chunk_size = max(1, _MAX_LOGITS // self.model.config.vocab_size)
        log_probs = []
        is_greedy = []
        with self.runtime.autocast(), sdpa_kernel(BACKENDS_WITHOUT_CUDNN):
            states, project = self.model.forward_to_head(tokens, fast=self.model.can_use_fast_path())
            states = states.flatten(0, 1)
            for rows, labels in zip(positions.split(chunk_size), targets.split(chunk_size), strict=True):
                logits = project(states[rows]).to(self.runtime.param_dtype)  # [n, V]
                label_column = labels[:, None]  # [n, 1]
                label_logits = logits.gather(1, label_column)
                num_at_least_as_likely = (logits >= label_logits).sum(1)  # includes the label itself
                is_greedy.append(num_at_least_as_likely == 1)
                label_log_probs = logits.log_softmax(1).gather(1, label_column)
                log_probs.append(label_log_probs[:, 0])

        values = torch.cat(log_probs)
        if not values.isfinite().all():
            raise DivergedError(
                "cannot score the tasks: the model's log-likelihoods are not finite. Evaluate a checkpoint from before "
                "it diverged."
            )
        return values.tolist(), torch.cat(is_greedy).tolist()
