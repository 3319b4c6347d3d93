"""Train our weights through the forward pass of transformers' Llama or Qwen3. Only this parity module uses them."""

from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import require_scalar
from llama_c4.model.llama import Llama
from llama_c4.optim.build import build_optimizer
from llama_c4.run.build import build_packed_model
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.storage.checkpoint.huggingface import build_hf_config, map_to_hf_names
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import TrainingPlan


class _HuggingFaceAdapter(nn.Module):
    """Module that owns our parameters, under our names, and runs them through the Hugging Face forward pass."""

    def __init__(self, model: Llama, hf_model: nn.Module) -> None:
        super().__init__()
        for name, child in model.named_children():
            self.add_module(name, child)
        self._hf_model = [hf_model]  # the list keeps its parameters from being registered
        self.config = model.config  # for the optimizer's muP factors
        self._names = map_to_hf_names(model.config)

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        weights: dict[str, Tensor] = {self._names[name]: p for name, p in self.named_parameters()}
        output: Any = functional_call(self._hf_model[0], weights, kwargs={"input_ids": tokens, "use_cache": False})
        return F.cross_entropy(output.logits.flatten(0, -2), targets.flatten(), reduction="sum")


def build_transformers_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> SyncEngine:
    """Build an engine with our optimizer and initial weights around the Hugging Face model.

    Raises:
        ConfigError: transformers is not installed, or rejects the model's shape.
    """
    try:
        from transformers import AutoConfig, AutoModelForCausalLM
    except ImportError as error:
        raise ConfigError("transformers is not installed") from error

    model = build_packed_model(config, runtime, workers=None)
    if model.config.hidden_size % model.config.num_heads and not model.config.qk_norm:
        raise ConfigError("transformers' Llama needs model.num_heads to divide model.hidden_size")

    hf_config = build_hf_config(model.config, dtype=str(runtime.param_dtype).removeprefix("torch."), eos_id=None)
    hf_model: nn.Module = AutoModelForCausalLM.from_config(AutoConfig.for_model(**hf_config))
    hf_model = hf_model.to(device=runtime.device, dtype=runtime.param_dtype)
    adapter = _HuggingFaceAdapter(model, hf_model)
    return SyncEngine(
        adapter,
        build_optimizer(config.optim, adapter, kernel=runtime.optimizer_kernel, num_updates=plan.num_updates),
        runtime,
        grad_clip=require_scalar(config.optim.grad_clip),
        micro_batch_shape=(config.training.micro_batch_size, config.model.context_length),
    )
