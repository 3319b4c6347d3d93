"""Models and callbacks whose FLOPs or batches change during training."""

import torch
import torch.distributed as dist

from llama_c4.model.llama import Llama


class Repeating(Llama):
    """Applies its first layer `repeats` times, and counts its training passes in a buffer."""

    def __init__(self, config, communicates=False, **options):
        super().__init__(config, **options)
        self.communicates = communicates
        self.register_buffer("repeats", torch.ones((), dtype=torch.long))
        self.register_buffer("num_passes", torch.zeros(()))

    def hidden(self, tokens):
        if self.training:
            self.num_passes += 1
            if self.communicates and dist.is_initialized():
                dist.all_reduce(torch.ones(1))
        rope = self.rotary(tokens.shape[-1])
        (mask,) = self.build_masks(tokens)
        x = torch.nn.functional.dropout(self.embedding(tokens), 0.1, self.training)
        for _ in range(int(self.repeats)):
            x = self.layers[0](x, rope, mask)
        return self.norm(x)


class Adapted(Llama):
    """Freezes its layers, and adds a trainable matrix after the final norm."""

    def __init__(self, config, **options):
        super().__init__(config, **options)
        self.layers.requires_grad_(False)
        self.adapter = torch.nn.Linear(config.hidden_size, config.hidden_size, bias=False)

    def hidden(self, tokens):
        return self.adapter(super().hidden(tokens))


class SharedRandomDepth(Repeating):
    """Trains with a depth that rank 0 draws for all ranks."""

    def hidden(self, tokens):
        if self.training and dist.is_initialized():
            if dist.get_rank() == 0:
                self.repeats.random_(1, 4)
            dist.broadcast(self.repeats, src=0)
        return super().hidden(tokens)


class Deepen:
    """Triples the depth of `Repeating` after the second update."""

    def on_update_end(self, run):
        if run.step == 2:
            run.model.repeats.fill_(3)


class DeepenBriefly:
    """Triples the depth of `Repeating` for the third update only."""

    def on_update_end(self, run):
        run.model.repeats.fill_(3 if run.step == 2 else 1)


class Freeze:
    """Freezes the layers after the second update, which spares their weights' gradients."""

    def on_update_end(self, run):
        if run.step == 2:
            run.model.layers.requires_grad_(False)


class AddSequences:
    """Doubles every micro-batch."""

    def on_micro_batch_start(self, run):
        run.tokens = torch.cat([run.tokens, run.tokens.flip(1)])
        run.targets = torch.cat([run.targets, run.targets.flip(1)])


class ReadBatch:
    """Only looks at every micro-batch."""

    def on_micro_batch_start(self, run):
        run.log({"sequences": len(run.tokens)})


class BreakModel:
    """Leaves a model whose next pass fails."""

    def on_train_end(self, run):
        run.model.norm = None


class LogCovariance:
    """Observes with a costly hook, which fails once training has ended."""

    def on_train_start(self, run):
        self.norms = []
        run.model.norm.register_forward_hook(lambda module, inputs, x: self.norms.append((x.mT @ x).norm().item()))

    def on_train_end(self, run):
        self.norms = None


def penalize_later(logits, step):
    """Multiply the logits by a square matrix, but only after the second update."""
    if step > 2:
        logits = logits @ torch.eye(logits.shape[-1])
    return 1e-3 * logits.square().mean()


def select_callback(name, *, affects_training=True):
    """Return the overrides that add a callback of this module."""
    return [f"+callbacks.mine._target_={__name__}.{name}", f"+callbacks.mine.affects_training={affects_training}"]


REPEATING = f"model._target_={__name__}.Repeating"
DEEPENED = [REPEATING, *select_callback("Deepen")]
