"""Measure the GPU memory of a custom model and of auxiliary losses, with eager passes of disposable copies.

No formula can know what such code allocates. Eager passes need no compilation, and even a compiled run makes them: for
its short batches, and while the model has hooks. They change no result, unless the code keeps global state.

The passes start with one and two sequences, and double while they stay small. The line through only the first two peaks
would be too steep for a chunked loss, which stops growing, and too flat where the weights' gradients set the peak.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.instantiate import describe_exception
from llama_c4.config.schema import RunConfig
from llama_c4.run.build import build_run_model, resolve_micro_batch_size
from llama_c4.run.checks.estimate import MeasuredMemory, assume_loss, interpolate_peak
from llama_c4.run.checks.memory_fit import MICRO_BATCH_KEY, check_memory, fit_to_memory, list_smaller_micro_batches
from llama_c4.run.extensions import build_aux_losses
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.hardware.memory import release_gpu_memory
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.runtime.torch_modes import preserve_state

MAX_PROBE_FRACTION = 0.25
"""Fraction of the GPU's memory that a pass on more than two sequences is expected to stay below."""


class _PassFailed(Exception):
    """A pass has raised an error on some rank."""


def fit_to_measured_memory(config: RunConfig, runtime: Runtime, *, resumed: Path | None) -> tuple[RunConfig, Runtime]:
    """Measure the run's code, and fit the sizes of the user's config to the result. All ranks must call this.

    Raises:
        ConfigError: The run does not fit.
    """
    try:
        measured = measure_memory(config, runtime)
    except _PassFailed as error:  # the code may need real data or a callback; otherwise the run reports the error
        measured = MeasuredMemory({}, {})
        warning = f"warning: the memory is estimated without your code's own tensors, because measuring it {error}"
        runtime = replace(runtime, notes=(*runtime.notes, warning))
    release_gpu_memory()
    runtime.reset_peak_memory()

    config, runtime = fit_to_memory(config, runtime, resumed=resumed, measured=measured)
    check_memory(config, runtime, measured=measured)
    return config, runtime


def measure_memory(config: RunConfig, runtime: Runtime) -> MeasuredMemory:
    """Measure training and validation with each loss that a micro-batch size may select. All ranks must call this."""
    training: dict[str, dict[int, int]] = {}
    validation: dict[str, dict[int, int]] = {}
    for settings in [{MICRO_BATCH_KEY: config.training.micro_batch_size}, *list_smaller_micro_batches(config)]:
        candidate = apply_settings(config, settings)
        loss = assume_loss(candidate, "cuda")
        if loss not in training:
            with fork_global_generators(0, "memory probe", device=runtime.device):
                training[loss], validation[loss] = _Probe(candidate, runtime).run()
    return MeasuredMemory(training, validation)


class _Probe:
    """The passes of one model. Every rank makes the same passes, because the user's code may communicate."""

    def __init__(self, config: RunConfig, runtime: Runtime) -> None:
        self._config = config
        self._runtime = runtime
        gpu_bytes = torch.cuda.get_device_properties(runtime.device).total_memory
        self._total_bytes = min(runtime.ranks.gather(gpu_bytes))

        release_gpu_memory()
        # Allocate the cuBLAS workspace now, or only the first run of a process would count it.
        torch.cuda.current_blas_handle()
        self._initial_bytes = torch.cuda.memory_allocated(runtime.device)

    def run(self) -> tuple[dict[int, int], dict[int, int]]:
        """Return the peak bytes of training and of validation, each by the number of sequences."""
        config = self._config
        if self._measure_peak(self._build) >= self._total_bytes:
            return {1: self._total_bytes}, {1: self._total_bytes}
        self._measure_peak(partial(self._train, 1))  # allocates the gradients, to which later passes add
        training = self._measure_sizes(self._train, resolve_micro_batch_size(config, self._runtime.ranks))
        validation = self._measure_sizes(self._validate, config.evaluation.batch_size)
        return training, validation

    def _build(self) -> None:
        self._model = build_run_model(self._config, self._runtime)
        self._objective: LossFunction = self._model.loss_sum
        if self._config.aux_losses:
            eager_runtime = replace(self._runtime, compile_mode=None)
            self._objective = build_aux_losses(self._config, eager_runtime, self._model, self._model.loss_sum)

    def _train(self, num_sequences: int) -> None:
        tokens = self._draw_tokens(num_sequences, self._config.model.context_length)
        with self._runtime.autocast():
            loss = self._objective(tokens, tokens)
        loss.backward()

    def _validate(self, num_sequences: int) -> None:
        length = self._config.evaluation.context_length or self._config.model.context_length
        tokens = self._draw_tokens(num_sequences, length)
        with preserve_state(self._model), self._runtime.autocast():
            self._model.loss_sum(tokens, tokens)

    def _draw_tokens(self, num_sequences: int, length: int) -> Tensor:
        return torch.randint(self._config.model.vocab_size, (num_sequences, length)).to(self._runtime.device)

    def _measure_sizes(self, run_pass: Callable[[int], None], max_size: int) -> dict[int, int]:
        """Measure passes on 1, 2, 4, … sequences, up to `max_size`."""
        peaks = {}
        size = 1
        while size not in peaks:
            peaks[size] = self._measure_peak(partial(run_pass, size))
            if peaks[size] >= self._total_bytes:
                break
            size = min(2 * size, max_size)
            if size > 2 and interpolate_peak(peaks, size) > MAX_PROBE_FRACTION * self._total_bytes:
                break
        return peaks

    def _measure_peak(self, work: Callable[[], None]) -> int:
        """Return the largest peak of any rank. Work that runs out of memory counts as the whole GPU."""
        device = self._runtime.device
        failure = None
        torch.cuda.reset_peak_memory_stats(device)
        try:
            work()
            peak_bytes = torch.cuda.max_memory_allocated(device) - self._initial_bytes
        except torch.OutOfMemoryError:
            peak_bytes = self._total_bytes
        except Exception as error:  # user code may raise anything
            peak_bytes = 0
            failure = describe_exception(error).splitlines()[0]

        results = self._runtime.ranks.gather((peak_bytes, failure))
        if failures := [message for _, message in results if message is not None]:
            raise _PassFailed(f"on random tokens failed with {failures[0]}")
        return max(rank_bytes for rank_bytes, _ in results)
