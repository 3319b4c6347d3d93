"""Name the code that runs a model's training passes. Training times are comparable only if the names are equal."""

from torch import nn

from llama_c4.model.language_model import LanguageModel, has_hooks
from llama_c4.runtime.device_and_precision import Runtime


def name_implementation(runtime: Runtime, model: nn.Module, *, needs_logits: bool, uses_cuda_graph: bool) -> str:
    """Name the code that the next training pass would run, as in `fast path, compiled, CUDA graph`.

    Args:
        needs_logits: An auxiliary loss reads the logits, which only the modules compute.
    """
    fused = model.find_fused_head_model() if isinstance(model, LanguageModel) else None
    uses_fast_path = fused is not None and fused.can_use_fast_path() and not needs_logits
    parts = ["fast path" if uses_fast_path else "modules"]
    if runtime.compile_mode is not None and not has_hooks(model):
        parts.append("compiled")
    if uses_cuda_graph:
        parts.append("CUDA graph")
    return ", ".join(parts)
