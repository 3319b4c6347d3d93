"""A subclass of Llama with an additional embedding and matrix."""

from typing import Any

from torch import nn

from llama_c4.model.llama import Llama


class Extended(Llama):
    def __init__(self, config: Any, **kwargs: Any) -> None:
        super().__init__(config, **kwargs)
        self.extra = nn.ModuleDict({"table": nn.Embedding(9, 16), "linear": nn.Linear(16, 16, bias=False)})
        self.init_matrices(self.extra)
        self.norm = nn.RMSNorm(config.hidden_size)
