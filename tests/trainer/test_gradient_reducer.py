"""The synchronous engine on real ranks: equality with one process in float64, checkpoints and overlap.

All cases of a world size run in one process group, through the training loop.
"""

import copy
import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.data.loading.sharding import RankStream
from llama_c4.run.build import build_engine
from llama_c4.run.compose import compose_config
from llama_c4.run.extensions import build_callback_runner
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.trainer import gradient_reducer
from llama_c4.trainer.callbacks.interface import TrainingContext
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress, TrainingPlan, Update, build_plan
from tests.end_to_end.runs import assert_same
from tests.hidden_names import hide
from tests.tiers import mark_release
from tests.tiny_training import tiny_runtime, training
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

V, T, MICRO_BATCH_SIZE = 64, 4, 3
COMMON = [
    *(f"model.vocab_size={V}", f"model.context_length={T}", "data=markov", "runtime=cpu", "runtime.precision=float64"),
    *(f"training.batch_tokens={14 * T}", f"training.micro_batch_size={MICRO_BATCH_SIZE}", "optim.grad_clip=0.5"),
]
LLAMA = ["model=tiny", "model.num_layers=2", "model.hidden_size=16", "model.num_heads=2", "model.intermediate_size=24"]
SPEEDRUN = ["model=speedrun_tiny", "model.hidden_size=48", "model.intermediate_size=8", "model.segment_cap=3"]
IRREGULAR = ["model._target_=tests.custom_models.Irregular", "+model.dropout=0.2"]


def build_test_plan(total: int, epoch: int) -> TrainingPlan:
    budget = training(total_tokens=total * T, epoch_tokens=epoch * T, batch_tokens=14 * T)
    return build_plan(budget, num_parameters=1, context_length=T)


SHORT_PLAN = build_test_plan(14 + 12 + 14 + 12 + 2, 26)
"""With four ranks: a second micro-step for one rank, a full single micro-step, and an update for one rank."""
FIFTY_UPDATES = build_test_plan(25 * 19, 19)
"""Every second update is shortened to five sequences."""


class Reentrant(nn.Module):
    """Uses one layer in two reentrant checkpoints, so its gradient arrives twice, from nested backward passes."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.embedding, self.layer, self.head = nn.Embedding(vocab_size, 8), nn.Linear(8, 8), nn.Linear(8, vocab_size)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for _ in range(2):
            x = checkpoint(self.layer, x, use_reentrant=True).tanh()
        return self.head(x)


class Hooks:
    """Registers module and tensor hooks, which also take a Llama off its fast path."""

    def on_train_start(self, run: Any) -> None:
        run.model.layers[0].register_forward_hook(lambda module, inputs, output: 0.9 * output)
        run.model.norm.weight.register_hook(lambda gradient: 2 * gradient)


class Meddler:
    """Freezes and unfreezes parameters, and runs a backward pass of its own."""

    def on_update_start(self, run: Any) -> None:
        if run.step == 2:
            run.optimizer.param_groups[0]["params"] += run.model.frozen.parameters()

    def on_micro_batch_start(self, run: Any) -> None:
        run.model.frozen.requires_grad_(run.step > 1)
        run.model.scale.requires_grad_(run.step != 3)

    def on_before_optimizer_step(self, run: Any) -> None:
        if run.step % 2 == 0:
            (run.model.unused.weight.square().sum() + run.model.head.square().sum()).backward()


class DropGradient:
    """Removes one gradient after every micro-batch."""

    def on_micro_batch_end(self, run: Any) -> None:
        run.model.head.grad = None


class GradientNorms:
    """Logs the gradient norm that an observer sees after the last micro-batch, and before the step."""

    def on_micro_batch_end(self, run: TrainingContext) -> None:
        self.norm = self.measure(run)

    def on_before_optimizer_step(self, run: TrainingContext) -> None:
        run.log({"summed": self.norm, "mean": self.measure(run)})

    def measure(self, run: TrainingContext) -> Tensor:
        return torch.nn.utils.get_total_norm([p.grad for p in run.model.parameters() if p.grad is not None])


def penalty(logits: Tensor, model: Any) -> Tensor:
    return 0.1 * logits.logsumexp(-1).square() + model.unused.bias.square().sum()


def callback(name: str, *, affects_training: bool = True) -> list[str]:
    return [f"+callbacks.test._target_={__name__}.{name}", f"+callbacks.test.affects_training={affects_training}"]


def optimizer(class_path: str, *arguments: str) -> list[str]:
    return [f"optim._target_={class_path}", "optim.weight_decay=0", "run.debug=true", *arguments]  # without a trial


SHARDED = [*LLAMA, *optimizer("tests.combinations.lab.Sharded")]
CASES = {
    "adamw": [*LLAMA, "runtime.loss=chunked"],
    "muon": [*LLAMA, "optim=muon"],
    "speedrun": SPEEDRUN,
    "activation checkpointing": [*LLAMA, "runtime.recompute=true", "model.tie_embeddings=false"],
    "hooks": [*LLAMA, *callback("Hooks")],
    "tied": ["model._target_=tests.custom_models.Nano"],
    "irregular": [*IRREGULAR, *callback("GradientNorms", affects_training=False)],
    "reentrant": [f"model._target_={__name__}.Reentrant"],
    "auxiliary loss": [*IRREGULAR, f"+aux_losses.penalty._target_={__name__}.penalty"],
    "freezing callback": [*IRREGULAR, *callback("Meddler")],
    "gradient callback": [*IRREGULAR, *callback("DropGradient")],
    "kept gradient": [*LLAMA, *optimizer("tests.combinations.lab.KeepsGradient")],
    "closure": [*IRREGULAR, *optimizer("examples.sam.SAM")],
    "other loss": [*IRREGULAR, *optimizer("examples.sophia.Sophia", "optim.batch_tokens=5000", "optim.interval=2")],
}


@cache
def compose(case: str) -> Any:
    return compose_config([*(SHARDED if case == "sharded" else CASES[case]), *COMMON])


class RandomStream:
    """Random sequences, a fifth of whose labels are ignored."""

    rows = torch.randint(V, (500, T + 1), generator=torch.Generator().manual_seed(0))

    def batch(self, first: int, count: int) -> Batch:
        rows = self.rows[first : first + count]
        targets = rows[:, 1:].masked_fill(rows[:, 1:] % 5 == 0, IGNORE_INDEX)
        return Batch(rows[:, :-1].contiguous(), targets, int((targets != IGNORE_INDEX).sum()))


Checkpoint = tuple[dict[str, Any], Progress]


@dataclass
class Outcome:
    """What a run leaves. `checkpoints` has one entry per micro-step."""

    state: dict[str, Any] = field(default_factory=dict)
    metrics: list[list[float]] = field(default_factory=list)
    bytes_sent: list[float] = field(default_factory=list)
    records: list[Any] = field(default_factory=list)
    checkpoints: list[Checkpoint] = field(default_factory=list)


def run(
    ranks: Ranks,
    config: Any,
    plan: TrainingPlan = SHORT_PLAN,
    *,
    saves: bool = False,
    start: Checkpoint | None = None,
    prepare: Callable[[Any], None] = lambda engine: None,
    compile_mode: str | None = None,
) -> Outcome:
    """Train with buckets so small that even a toy model has several."""
    runtime, outcome, progress = tiny_runtime(ranks=ranks, compile_mode=compile_mode), Outcome(), Progress()
    torch.manual_seed(0)
    small_buckets = partial(DistributedDataParallel, bucket_cap_mb=0.002)
    with patch.object(gradient_reducer, "DistributedDataParallel", small_buckets):
        engine = build_engine(config, runtime, plan)
    if start is not None:
        state, progress = copy.deepcopy(start)
        engine.load_state_dict(state)
    shared: Any = SimpleNamespace(runtime=runtime, plan=plan)
    hooks: Any = build_callback_runner(config, shared, engine, progress, Path(), outcome.records.append, print)
    engine.attach(hooks=hooks)
    if hooks is not None:
        hooks.start_training()
    prepare(engine)

    @contextmanager
    def save_after(batch: Batch, update: Update) -> Iterator[Batch]:
        yield batch
        position = replace(progress)
        position.advance(min(MICRO_BATCH_SIZE * ranks.size, update.end_sequence - progress.sequences))
        engine.state_dict()  # a second call must not sum again
        outcome.checkpoints.append((copy.deepcopy(engine.state_dict()), position))

    def log_update(progress: Progress, update: Update, step: Any, lr: float) -> None:
        outcome.metrics.append([float(step.loss), float(step.grad_norm)])
        outcome.bytes_sent.append(step.communication.bytes_sent if step.communication else 0)

    stream: Any = RandomStream()
    train(
        engine,
        RankStream(stream, rank=ranks.rank, micro_batch_size=MICRO_BATCH_SIZE, context_length=T),
        plan,
        progress,
        micro_batch_size=MICRO_BATCH_SIZE * ranks.size,
        get_lr=lambda update: 0.003,
        checkpoints=Mock(),
        logger=Mock(log_update=log_update, phase=nullcontext),
        probes=[],
        stop=StopRequest(),
        ranks=ranks,
        hooks=Mock(micro_batch=save_after, stopped_by=None) if saves else hooks,
    )
    outcome.state = engine.state_dict()
    return outcome


def list_events(ranks: Ranks, config: Any, first_layer: str, compile_mode: str | None = None) -> str:
    """List the events of training: A starts a bucket's all-reduce, and G starts computing `first_layer`'s gradient.

    A space precedes each backward pass.
    """
    events, all_reduce = [], dist.all_reduce

    def spy(tensor: Tensor, *args: Any, async_op: bool = False, **kwargs: Any) -> Any:
        events.append("A" * (async_op and tensor.is_floating_point()))
        return all_reduce(tensor, *args, async_op=async_op, **kwargs)

    def watch(engine: Any) -> None:
        compute_loss = engine.loss_function

        def loss_function(tokens: Tensor, targets: Tensor) -> Tensor:
            loss = compute_loss(tokens, targets)
            events.append(" ")
            find_consumer(loss, engine.model.get_parameter(first_layer)).register_prehook(lambda _: events.append("G"))
            return loss

        engine.loss_function = loss_function

    with patch.object(dist, "all_reduce", spy):
        run(ranks, config, build_test_plan(24, 12), prepare=watch, compile_mode=compile_mode)
    return "".join(events)


def find_consumer(loss: Tensor, parameter: Tensor) -> Any:
    """Find the node of the backward graph that computes a parameter's gradient."""
    nodes: list[Any] = [loss.grad_fn]
    for node in nodes:
        children = [child for child, _ in node.next_functions if child is not None]
        if any(getattr(child, "variable", None) is parameter for child in children):
            return node
        nodes += [child for child in children if child not in nodes]
    raise AssertionError("the parameter is not in the graph")


def is_discarded_engine_freed(ranks: Ranks, config: Any) -> bool:
    """Build an engine on rank 0 only, which would block if the constructor communicated, and discard it."""
    if not ranks.is_rank_zero:
        return True
    engine: Any = build_engine(config, tiny_runtime(ranks=ranks), SHORT_PLAN)
    weight = weakref.ref(engine.model.embedding.weight)
    del engine
    gc.collect()
    return weight() is None


def run_cases(ranks: Ranks, configs: dict[str, Any], checkpoints: list[Checkpoint]) -> dict[str, Any]:
    """Run everything for one world size. `checkpoints` come from the next smaller world size."""
    results: dict[str, Any] = {
        case: run(ranks, config, FIFTY_UPDATES if case in ("adamw", "muon") else SHORT_PLAN)
        for case, config in configs.items()
    }
    irregular = replace(configs["irregular"], callbacks={})
    results["saving"] = run(ranks, irregular, saves=True)
    results["resumed"] = [run(ranks, irregular, start=start) for start in checkpoints]
    if ranks.size == 2:
        wq = "layers.0.attention.wq.weight"
        results["events"] = {case: list_events(ranks, configs[case], wq) for case in ("adamw", "hooks")}
        results["events"]["tied"] = list_events(ranks, configs["tied"], "transformer.wpe.weight")
        with hide(torch._C, "_current_graph_task_id"):
            results["without pass ids"] = {case: run(ranks, configs[case]) for case in ("tied", "reentrant")}
            results["events"]["without pass ids"] = list_events(ranks, configs["adamw"], wq)
        results["is freed"] = is_discarded_engine_freed(ranks, configs["adamw"])
    if ranks.size == 4:
        two_updates = run(ranks, configs["adamw"], build_test_plan(26, 26))
        start = two_updates.state, Progress(update=2, sequences=26, observed=2)
        results["exact"] = [run(ranks, configs["adamw"], start=position).state for position in (None, start)]
    return results


def load_with_other_betas(ranks: Ranks, config: Any, state: dict[str, Any]) -> Any:
    """Load a state through rank 0, as a branch that changes `betas` does, and return this rank's value."""
    engine: Any = build_engine(config, tiny_runtime(ranks=ranks), SHORT_PLAN)
    engine.optimizer.param_groups[0]["betas"] = (0.5, 0.5)
    if ranks.is_rank_zero:
        with ranks.rank_zero_work():
            engine.load_state_dict(state, {"optim.init_args.betas": "changed"})
    ranks.agree()
    return engine.optimizer.param_groups[0]["betas"]


def run_custom_optimizers(ranks: Ranks, configs: dict[str, Any], starts: dict[str, Checkpoint]) -> dict[str, Any]:
    """Train with checkpoints, then resume from one of them and from a single process's checkpoint."""
    results = {}
    for case, config in configs.items():
        saving = run(ranks, config, saves=True)
        own_start = ranks.broadcast_state(saving.checkpoints[4])  # within the second update
        resumed = run(ranks, config, start=own_start, saves=True)  # saving changes the order of summation
        results[case] = saving, resumed, run(ranks, config, start=starts[case])
    assert load_with_other_betas(ranks, configs["closure"], starts["closure"][0]) == (0.5, 0.5)
    return results


@pytest.mark.release
def test_custom_optimizers_resume_on_the_same_and_on_other_ranks(warm: WarmStart) -> None:
    configs = {case: compose(case) for case in ("closure", "sharded")}
    single = {case: run(SINGLE_PROCESS, config, saves=True) for case, config in configs.items()}
    starts = {case: outcome.checkpoints[6] for case, outcome in single.items()}
    results = warm.call_on_ranks(2, run_custom_optimizers, configs, starts)[0]
    for case, (saving, resumed, from_single) in results.items():
        assert_close(saving, single[case])
        assert_close(from_single, single[case])
        assert_same(resumed.state["model"], saving.state["model"])

    # Only the state that differs between the ranks needs their number.
    assert_close(run(SINGLE_PROCESS, configs["closure"], start=results["closure"][0].checkpoints[3]), single["closure"])
    with pytest.raises(CheckpointError, match=r"runtime\.processes=2"):
        run(SINGLE_PROCESS, configs["sharded"], start=results["sharded"][0].checkpoints[3])


Worlds = Callable[[int], list[dict[str, Any]]]
WORLD_SIZES = mark_release([2, 4], 4)


@pytest.fixture(scope="module")
def worlds(warm: WarmStart) -> Worlds:
    """`worlds(size)` returns each rank's results, cached for the module."""
    configs = {case: compose(case) for case in CASES}

    @cache
    def run_world(size: int) -> list[dict[str, Any]]:
        if size == 1:
            return [run_cases(SINGLE_PROCESS, configs, [])]
        checkpoints = run_world(size // 2)[0]["saving"].checkpoints
        return warm.call_on_ranks(size, run_cases, configs, checkpoints)

    return run_world


def assert_close(actual: Outcome, expected: Outcome) -> None:
    torch.testing.assert_close(actual.state["model"], expected.state["model"], rtol=0, atol=1e-12)
    remaining = expected.metrics[len(expected.metrics) - len(actual.metrics) :]
    torch.testing.assert_close(actual.metrics, remaining, rtol=0, atol=1e-12)


@pytest.mark.parametrize("size", WORLD_SIZES)
@pytest.mark.parametrize("case", CASES)
def test_ranks_match_one_process(worlds: Worlds, case: str, size: int) -> None:
    expected, first = worlds(1)[0][case], worlds(size)[0][case]
    assert len(first.metrics) == (50 if case in ("adamw", "muon") else 5)
    assert_close(first, expected)
    for results in worlds(size)[1:]:
        assert_same(results[case].state, first.state)


@pytest.mark.parametrize("size", WORLD_SIZES)
def test_observing_callbacks_see_the_gradients_of_one_process(worlds: Worlds, size: int) -> None:
    actual, expected = ([(r["summed"], r["mean"]) for r in worlds(n)[0]["irregular"].records] for n in (size, 1))
    assert len(expected) == 5
    torch.testing.assert_close(actual, expected, rtol=1e-12, atol=0)


@pytest.mark.parametrize("size", WORLD_SIZES)
def test_checkpoint_after_any_micro_step_resumes_with_another_world_size(worlds: Worlds, size: int) -> None:
    """This includes each update's last micro-step, after which no backward pass is left."""
    expected, source = worlds(1)[0]["irregular"], worlds(size // 2)[0]["saving"]
    assert len(worlds(size)[0]["resumed"]) == len(source.checkpoints) > 10
    for results in worlds(size):
        for outcome in (results["saving"], *results["resumed"]):
            assert_close(outcome, expected)
    config = replace(compose("irregular"), callbacks={})
    for start in worlds(size)[0]["saving"].checkpoints:
        assert_close(run(SINGLE_PROCESS, config, start=start), expected)


@pytest.mark.release
def test_four_ranks_resume_between_updates_bit_for_bit(worlds: Worlds) -> None:
    assert_same(*worlds(4)[0]["exact"])


def assert_overlaps(events: str) -> None:
    """Check two updates of two micro-steps: only the second communicates, before and after the first layer."""
    passes = events.split()
    assert passes[::2] == ["G", "G"], events
    assert all(events.startswith("AA") and "GA" in events for events in passes[1::2]), events


@pytest.mark.parametrize("case", ["adamw", "hooks", "tied"])
def test_all_reduce_starts_before_backward_reaches_the_first_layer(worlds: Worlds, case: str) -> None:
    for results in worlds(2):
        assert_overlaps(results["events"][case])


def test_reduction_follows_backward_if_torch_cannot_identify_backward_passes(worlds: Worlds) -> None:
    for results in worlds(2):
        assert "GAA" in results["events"]["without pass ids"] and "AG" not in results["events"]["without pass ids"]
        for case, outcome in results["without pass ids"].items():
            assert_close(outcome, worlds(1)[0][case])


def run_compiled(ranks: Ranks, config: Any) -> str:
    def compile_without_inductor(function: Any, compile_function: Any = torch.compile, **options: Any) -> Any:
        """Inductor would add a minute, and gets the same graphs."""
        return compile_function(function, backend="aot_eager", dynamic=False, fullgraph=options["fullgraph"])

    with (
        patch.object(torch, "compile", compile_without_inductor),
        patch.object(dist, "_DEFAULT_FIRST_BUCKET_BYTES", 1000),  # the compiler requires at most the bucket size
    ):
        return list_events(ranks, config, "layers.0.attention.wq.weight", compile_mode="default")


@pytest.mark.release
def test_compiled_backward_overlaps_too(warm: WarmStart) -> None:
    for events in warm.call_on_ranks(2, run_compiled, compose("adamw")):
        assert_overlaps(events)


def test_engine_is_built_without_communication_and_can_be_freed(worlds: Worlds) -> None:
    assert worlds(2)[0]["is freed"]


@pytest.mark.parametrize(("size", "factor"), [(1, 0), (2, 1), pytest.param(4, 1.5, marks=pytest.mark.release)])
def test_bytes_are_those_of_a_ring_all_reduce(worlds: Worlds, size: int, factor: float) -> None:
    outcome = worlds(size)[0]["adamw"]
    assert outcome.bytes_sent == [factor * sum(weight.nbytes for weight in outcome.state["model"].values())] * 50


def test_a_closure_sends_the_gradients_again(worlds: Worlds) -> None:
    usual = worlds(2)[0]["irregular"].bytes_sent
    assert worlds(2)[0]["closure"].bytes_sent == [2 * num_bytes for num_bytes in usual]
