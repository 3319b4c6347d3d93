"""The same weights trained through the forward pass of Hugging Face's Llama: the one adapter of transformers here."""

from __future__ import annotations

from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call

from llama_c4.checkpoint.huggingface import their_names
from llama_c4.checkpoint.huggingface_config import their_config
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import single
from llama_c4.model.llama import Llama
from llama_c4.optim.build import build_optimizer
from llama_c4.run.build import packed_model_of
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import TrainingPlan


class _Theirs(nn.Module):
    """Parameters of ours, by our names, in a forward pass of theirs."""

    def __init__(self, ours: Llama, theirs: nn.Module) -> None:
        super().__init__()
        for name, part in ours.named_children():
            self.add_module(name, part)
        self._forward = [theirs]  # in a list, so that its parameters are not among these
        self._names = their_names(ours.config)

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        weights: dict[str, Tensor] = {self._names[name]: p for name, p in self.named_parameters()}
        output: Any = functional_call(self._forward[0], weights, kwargs={"input_ids": tokens, "use_cache": False})
        return F.cross_entropy(output.logits.flatten(0, -2), targets.flatten(), reduction="sum")


def their_engine_of(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> SyncEngine:
    """Our engine, optimizer and initial weights around their model.

    Raises:
        ConfigError: transformers is not installed.
    """
    try:
        from transformers import LlamaConfig, LlamaForCausalLM
    except ImportError as error:
        raise ConfigError("transformers is not installed") from error
    model = packed_model_of(config, runtime, workers=None)
    settings = their_config(model.config, dtype=str(runtime.param_dtype).removeprefix("torch."), eos_id=None)
    theirs: nn.Module = LlamaForCausalLM(LlamaConfig.from_dict(settings))
    theirs = theirs.to(device=runtime.device, dtype=runtime.param_dtype)
    both = _Theirs(model, theirs)
    return SyncEngine(
        both,
        build_optimizer(config.optim, both, kernel=runtime.optimizer_kernel, num_updates=plan.num_updates),
        runtime,
        grad_clip=single(config.optim.grad_clip),
        micro_batch_shape=(config.training.micro_batch_size, config.model.context_length),
    )
