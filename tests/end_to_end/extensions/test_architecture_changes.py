"""A subclass of Llama trains like a plain PyTorch loop over the same class, and `load` returns that function."""

import pytest
import torch
import torch.nn.functional as F

import llama_c4
from llama_c4.runtime.seeding import fork_global_generators, get_rng_state, restore_rng_state
from tests import llama_variants
from tests.custom_models import TOY
from tests.micro_run import SHAPE

pytestmark = pytest.mark.slow
LR = 0.01
CLASSES = [
    "Unchanged",
    "AttentionDropout",
    "DifferentialAttention",
    "NoPositions",
    "RunningMean",
    "LogitSoftCap",
    "ALiBi",
    "PartialRoPE",
    "ValueResidual",
    "SharedLayers",
    "StochasticDepth",
    "FrozenEmbedding",
    "LayerDrop",
    "GatedAttention",
    "LayerNormScaling",
]
MAIN_CLASSES = ("Unchanged", "AttentionDropout", "DifferentialAttention", "RunningMean")
HARD_TO_RECOMPUTE = ["AttentionDropout", "RunningMean", "ValueResidual", "SharedLayers", "FrozenEmbedding", "LayerDrop"]
OVERRIDES = [
    *SHAPE,
    *TOY,
    "model.num_layers=3",
    "model.init_std=0.2",
    "runtime.precision=float64",
    "runtime.loss=chunked",
    "training.micro_batch_size=8",
    "lr_schedule=constant",
    "lr_schedule.warmup_steps=1",
    f"optim.lr={LR}",
    "optim.beta2=0.999",
    "optim.weight_decay=0",
    "optim.grad_clip=null",
    f"+callbacks.batches._target_={__name__}.SaveBatches",
]


class SaveBatches:
    """Saves the tokens and the random state with which the model is called. A hook would turn off the fast path."""

    def on_micro_batch_start(self, run):
        with fork_global_generators(run.config.runtime.seed, "micro-batch", run.step - 1, 0):
            torch.save((run.tokens, run.targets, get_rng_state()), run.folder / f"batch-{run.step}.pt")


def compute_loss(model, tokens, targets):
    return F.cross_entropy(model(tokens).flatten(0, 1), targets.flatten())


def construct(name, config):
    """Construct a class in float64 without a cast, with no fast path and no activation checkpointing."""
    model = getattr(llama_variants, name)(config.model, seed=config.runtime.seed, dtype=torch.float64)
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.data = tensor.data.double()
    return model


def list_cases():
    """List each class with and without activation checkpointing. CI runs one case of each main class."""
    cases = []
    for name in CLASSES:
        is_recomputed = name in HARD_TO_RECOMPUTE
        marks = () if name in MAIN_CLASSES else pytest.mark.release
        cases.append(pytest.param(name, is_recomputed, marks=marks))
        cases.append(pytest.param(name, not is_recomputed, marks=pytest.mark.release))
    return cases


@pytest.mark.parametrize(("name", "recompute"), list_cases())
def test_run_matches_a_plain_loop(name, recompute, micro_cache, tmp_path):
    config = llama_c4.compose(
        *OVERRIDES,
        f"model._target_=tests.llama_variants.{name}",
        f"runtime.recompute={recompute}",
        f"data.cache_dir={micro_cache}",
        f"run.output_dir={tmp_path}",
    )
    folder = llama_c4.train(config)

    model = construct(name, config)
    optimizer = torch.optim.Adam(model.parameters(), lr=LR)
    for step in range(1, config.training.total_updates + 1):
        tokens, targets, rng_state = torch.load(folder / f"batch-{step}.pt")
        restore_rng_state(rng_state)
        compute_loss(model, tokens, targets).backward()
        optimizer.step()
        optimizer.zero_grad()

    loaded = llama_c4.load(folder)
    model.eval()
    # Adam amplifies the float64 rounding of small gradients. The weights move by about 0.01 in each update.
    torch.testing.assert_close(loaded.model.state_dict(), model.state_dict(), rtol=0, atol=1e-9)
    torch.testing.assert_close(loaded.model(tokens), model(tokens), rtol=0, atol=1e-8)
    evaluated_loss = loaded.language_model.loss_sum(tokens, targets) / targets.numel()
    torch.testing.assert_close(evaluated_loss, compute_loss(model, tokens, targets), rtol=0, atol=1e-8)
    needs_plain_modules = recompute and name == "ValueResidual"
    assert ("is turned off" in (folder / "run.log").read_text()) == needs_plain_modules
