"""Record training and evaluation passes of a disposable model, to compare two ways of running its class.

Notation: B batch size, T sequence length.
"""

import pickle
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.seeding import fork_global_generators, make_generator
from llama_c4.runtime.torch_modes import default_torch_modes, full_precision

BATCH_SIZE = 2
NUM_MICRO_BATCHES = 2
"""The second training pass shows the state that the first has left in attributes, and gets other random numbers."""
LOSS_TOLERANCE = 1e-4
"""Relative difference between float32 losses that is attributed to rounding."""
TENSOR_TOLERANCE = 1e-3
"""Relative difference between float32 gradients or buffers that is attributed to rounding."""
BFLOAT16_TOLERANCE = 0.1
"""Replaces both tolerances in bfloat16."""
NEGLIGIBLE_SHARE = 1e-3
"""Lower bound on the denominator of a gradient tensor's relative error, as a fraction of the whole gradient's norm.

Without it, the rounding noise in a vanishing gradient would appear as a large relative error.
"""


@dataclass(frozen=True)
class PassResult:
    """The results of a `ProbePass`.

    Attributes:
        gradients: Parameters without a gradient are missing.
        updated_buffer: The name of a buffer that the passes have changed in place, if there is one.
        next_draws: The next number of each global generator. They reveal a rare random event, such as a dropped layer,
            that is drawn a second time even if it did not occur.
        attributes: The modules' counters and own generators that the passes have advanced. These may affect the loss
            only later.
    """

    losses: Mapping[str, Tensor]
    gradients: Mapping[str, Tensor]
    buffers: Mapping[str, Tensor]
    updated_buffer: str | None
    next_draws: tuple[float, ...]
    attributes: Mapping[str, object]


@dataclass(frozen=True)
class ProbePass:
    """Passes over fixed random tokens [B, length], with fixed random numbers.

    Attributes:
        uses_autocast: Compute in bfloat16 instead of full precision, for kernels that need it.
    """

    length: int
    uses_autocast: bool = False

    def run(self, build: Callable[[], LanguageModel], *, averages_loss: bool = False) -> PassResult:
        """Construct a model and run it. A deep copy would not do, because closures would still refer to the original.

        Args:
            averages_loss: Backpropagate the mean loss, as a plain loop does. Otherwise backpropagate the sum and divide
                the gradient, as the trainer does.
        """
        with default_torch_modes():
            model = build()
            with fork_global_generators(0, "probe pass", device=model.device), full_precision(model.device):
                randomize_constant_parameters(model)
                return self._record(model, averages_loss)

    def _record(self, model: LanguageModel, averages_loss: bool) -> PassResult:
        token_ids = torch.randint(model.config.vocab_size, (2, BATCH_SIZE, self.length))
        tokens, targets = token_ids.to(model.device)
        if model.config.document_end is not None:
            tokens[0, self.length // 2] = model.config.document_end
        initial_attributes = _read_attributes(model)
        original_buffers = _get_buffers(model)
        initial_values = {name: buffer.clone() for name, buffer in original_buffers.items()}

        num_tokens = NUM_MICRO_BATCHES * targets.numel()
        training_losses = []
        for _ in range(NUM_MICRO_BATCHES):
            with self._autocast(model):
                loss = model.train().loss_sum(tokens, targets)
            objective = loss / num_tokens if averages_loss else loss
            objective.backward()
            training_losses.append(loss.detach())
        gradients = {name: p.grad.to_dense() for name, p in model.named_parameters() if p.grad is not None}
        if not averages_loss:
            for gradient in gradients.values():
                gradient.div_(num_tokens)

        with self._autocast(model), torch.no_grad():
            token_losses = model.eval().token_losses(tokens, targets)
        losses = {"training loss": torch.stack(training_losses), "validation loss": token_losses}

        updated_buffer = _find_different_tensor(original_buffers, initial_values, tolerance=0.0)
        next_draws = (
            random.random(),
            np.random.random(),  # noqa: NPY002 (user code may use the global generator)
            torch.rand(()).item(),
            torch.rand((), device=model.device).item(),
        )
        attributes = dict(_read_attributes(model).items() - initial_attributes.items())
        return PassResult(losses, gradients, _get_buffers(model), updated_buffer, next_draws, attributes)

    def _autocast(self, model: LanguageModel) -> AbstractContextManager[object]:
        return torch.autocast(model.device.type, dtype=torch.bfloat16) if self.uses_autocast else nullcontext()

    def find_difference(self, actual: PassResult, expected: PassResult) -> str | None:
        """Name the first result that differs by more than rounding, as in "the gradient of norm.weight"."""
        loss_tolerance = BFLOAT16_TOLERANCE if self.uses_autocast else LOSS_TOLERANCE
        tolerance = BFLOAT16_TOLERANCE if self.uses_autocast else TENSOR_TOLERANCE
        if name := _find_different_tensor(actual.losses, expected.losses, loss_tolerance):
            return f"the {name}"

        norms = torch.tensor([float(gradient.norm()) for gradient in expected.gradients.values()])
        min_norm = NEGLIGIBLE_SHARE * float(_zero_nonfinite(norms).norm())
        if name := _find_different_tensor(actual.gradients, expected.gradients, tolerance, min_norm):
            return f"the gradient of {name}"

        if name := _find_different_tensor(actual.buffers, expected.buffers, tolerance):
            return f"the value of {name}"
        if actual.next_draws != expected.next_draws:
            return "the random numbers"
        if differing := actual.attributes.items() ^ expected.attributes.items():
            return f"the value of {min(name for name, _ in differing)}"
        return None


@torch.no_grad()
def randomize_constant_parameters(model: nn.Module) -> None:
    """Add noise to each parameter whose elements are equal. Zeros would hide a branch, and ones a permuted scale."""
    for name, parameter in model.named_parameters():
        if not parameter.requires_grad or not parameter.is_floating_point() or parameter.numel() == 0:
            continue
        if parameter.min() == parameter.max():
            noise = torch.randn(parameter.shape, generator=make_generator(0, f"noise of {name}"))
            parameter.add_(noise.to(parameter), alpha=0.02)


def _read_attributes(model: nn.Module) -> dict[str, object]:
    """Read the modules' integers and the states of their random number generators, as hashable values."""
    attributes: dict[str, object] = {}
    for name, value in _list_attributes(model):
        if type(value) is int:
            attributes[name] = value
        elif isinstance(value, torch.Generator):
            attributes[name] = value.get_state().numpy().tobytes()
        elif type(value) in (random.Random, np.random.Generator, np.random.RandomState):
            attributes[name] = pickle.dumps(value)
    return attributes


def _list_attributes(model: nn.Module) -> Iterator[tuple[str, object]]:
    for module_name, module in model.named_modules():
        for name, value in vars(module).items():
            yield f"{module_name}.{name}".removeprefix("."), value


def _get_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Collect the buffers, and the scalars that the modules keep in attributes instead."""
    buffers = {name: buffer.detach().to_dense() for name, buffer in model.named_buffers()}
    for name, value in _list_attributes(model):
        if isinstance(value, float) or (isinstance(value, Tensor) and value.numel() == 1):
            buffers[name] = torch.as_tensor(value).detach()
    return buffers


def _find_different_tensor(
    actual: Mapping[str, Tensor], expected: Mapping[str, Tensor], tolerance: float, min_norm: float = 0.0
) -> str | None:
    """Name a tensor that only one side has, or for which |actual - expected| > tolerance max(|expected|, min_norm)."""
    if unmatched := actual.keys() ^ expected.keys():
        return min(unmatched)
    for name in expected:
        if actual[name].shape != expected[name].shape:
            return name
        reference = _zero_nonfinite(expected[name])
        error = _zero_nonfinite(actual[name]).sub_(reference).norm()
        if error > tolerance * max(float(reference.norm()), min_norm):
            return name
    return None


def _zero_nonfinite(tensor: Tensor) -> Tensor:
    """Return a floating-point copy without NaN and infinity, which masks contain."""
    dtype = torch.promote_types(tensor.dtype, torch.float32)
    return tensor.to(dtype).nan_to_num(0.0, 0.0, 0.0)
