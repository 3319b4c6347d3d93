"""The Python entry point for lm-evaluation-harness. Importable without the harness."""

import importlib.util
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.process_state import restore_process_state
lazy from llama_c4.analysis.tasks.harness_model import HarnessModel
lazy from llama_c4.run.loading.inference import LoadedRun, load


def require_harness(subject: str) -> None:
    """Raise ConfigError if lm-evaluation-harness is missing, or lacks the interface of version 0.4.13."""
    spec = importlib.util.find_spec("lm_eval")
    if spec is None or spec.origin is None or not (Path(spec.origin).parent / "tasks" / "manager.py").is_file():
        raise ConfigError(f"{subject}: needs lm-evaluation-harness 0.4.13. Run: pip install 'llama-c4[tasks]'")


@restore_process_state()
def load_harness_model(
    model: str | Path | LoadedRun, *, batch_size: int | None = None, context_length: int | None = None
) -> HarnessModel:
    """Wrap a model for lm-evaluation-harness: `lm_eval.simple_evaluate(load_harness_model(run), tasks=[…])`.

    Args:
        model: Anything that `load` reads, or its result.
        batch_size: Sequences per forward pass. None batches by the number of tokens.
        context_length: The most tokens that the model reads at once. None uses the run's validation length, or the
            limit of a Hugging Face model.
    Raises:
        UserError: The extra `tasks` is not installed, the model cannot be loaded, or an argument is invalid.
    """
    require_harness("load_harness_model")

    for name, value in (("batch_size", batch_size), ("context_length", context_length)):
        if value is not None and (not isinstance(value, int) or value < 1):
            raise ConfigError(f"{name}={value!r}: expected an integer >= 1, or None.")
    run = model if isinstance(model, LoadedRun) else load(model)
    limit = max(run.config.model.context_length, run.config.evaluation.context_length or 0)
    if context_length is not None and context_length > limit:
        raise ConfigError(f"context_length={context_length}: the model reads at most {limit} tokens. Lower it.")
    return HarnessModel(run, batch_size=batch_size, context_length=context_length)
