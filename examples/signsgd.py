"""signSGD (Bernstein et al. 2018, arXiv:1802.04434) with decoupled weight decay; see conf/optim/signsgd.yaml.

llama-c4 train --config-dir conf experiment=demo optim=signsgd
"""

import torch


class SignSGD(torch.optim.Optimizer):
    def __init__(self, params, lr, weight_decay):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.mul_(1 - group["lr"] * group["weight_decay"])
                    p.sub_(p.grad.sign(), alpha=group["lr"])
