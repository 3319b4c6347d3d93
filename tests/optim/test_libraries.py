"""Optimizers of other libraries, selected by config, match a plain PyTorch loop in float64 and resume exactly."""

import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import build_engine, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from tests.optim.census import LIBRARIES, take_census
from tests.optim.custom.pickle_payload import CALLS, Payload
from tests.optim.survey import classify, compose_toy, make_batch, train
from tests.tiers import release_after_first_case, slow_after_first_case
from tests.tiny_training import bitwise_equal, tiny_runtime

heavyball, schedulefree, po = map(pytest.importorskip, ("heavyball", "schedulefree", "pytorch_optimizer"))

LR, DECAY, NUM_UPDATES = 0.01, 0.1, 12
GALORE = {"rank": 4, "update_proj_gap": 5, "scale": 0.25, "projection_type": "std"}
SOAP = {"precondition_frequency": 10, "storage_dtype": "float64"}
Parameters = list[Tensor]


def decayed(parameters: Parameters, **options: Any) -> dict[str, Any]:
    return {"params": parameters, "weight_decay": DECAY, **options}


def plain(parameters: Parameters, **options: Any) -> dict[str, Any]:
    return {"params": parameters, "weight_decay": 0.0, **options}


# Name → (overrides, function from the embedding, the matrices and the norm scales to the optimizers of a plain loop).
CASES: dict[str, tuple[list[str], Callable[[Parameters, Parameters, Parameters], list[Any]]]] = {
    "soap": (
        # SOAP's eigenvectors amplify rounding errors. Without clipping, both loops compute identical gradients.
        ["optim=soap", "optim.grad_clip=null"],
        lambda e, m, n: [
            heavyball.SOAP([decayed(e + m), plain(n)], LR, (0.95, 0.95), **SOAP)
        ],
    ),
    "schedule_free": (
        ["optim=schedule_free", "optim.betas=[0.9,0.98]"],
        lambda e, m, n: [schedulefree.AdamWScheduleFree([decayed(e + m), plain(n)], LR, (0.9, 0.98))],
    ),
    "galore": (
        ["optim._target_=pytorch_optimizer.GaLore", *(f"optim.groups.matrix.{k}={v}" for k, v in GALORE.items())],
        lambda e, m, n: [po.GaLore([decayed(e), decayed(m, **GALORE), plain(n)], LR)],
    ),
    "torch_muon": (
        ["optim._target_=torch.optim.Muon", "optim.groups.norm.lr=0.002"],
        lambda e, m, n: [
            torch.optim.Muon(m, LR, DECAY),
            torch.optim.AdamW([decayed(e), plain(n, lr=0.002)], 0.35 * LR, (0.9, 0.95)),
        ],
    ),
    "use_muon": (
        ["optim._target_=pytorch_optimizer.Muon", "optim.adamw_lr=0.003"],
        lambda e, m, n: [
            po.Muon(
                [decayed(m, use_muon=True), decayed(e, use_muon=False), plain(n, use_muon=False)], LR, adamw_lr=0.003
            )
        ],
    ),
    "wrapper": (
        ["optim._target_=pytorch_optimizer.Lookahead", "optim.optimizer={_target_:torch.optim.AdamW,_partial_:true}"],
        lambda e, m, n: [po.Lookahead(torch.optim.AdamW([decayed(e + m), plain(n)], LR))],
    ),
}  # fmt: skip


@slow_after_first_case
@pytest.mark.parametrize("name", CASES)
def test_resumed_run_matches_a_plain_loop(name: str) -> None:
    overrides, build_optimizers = CASES[name]
    config = compose_toy([*overrides, f"optim.lr={LR}", f"optim.weight_decay={DECAY}"], NUM_UPDATES)
    model = build_run_model(config, tiny_runtime())
    embedding, *others = model.parameters()
    optimizers = build_optimizers([embedding], *([p for p in others if p.dim() == dim] for dim in (2, 1)))
    peaks = [(group, group["lr"]) for optimizer in optimizers for group in optimizer.param_groups]
    plan = build_run_plan(config)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    if name == "schedule_free":
        optimizers[0].train()
    for index in range(NUM_UPDATES):
        model.zero_grad()
        for batch in (make_batch(2 * index), make_batch(2 * index + 1)):
            (model.loss_sum(batch.tokens, batch.targets) / config.training.batch_tokens).backward()
        if config.optim.grad_clip is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), config.optim.grad_clip)
        for group, peak in peaks:
            group["lr"] = peak / LR * get_lr(plan.update(index))
        with torch.compiler.set_stance("force_eager"):
            for optimizer in optimizers:
                optimizer.step()
    expected = {key: p.detach().clone() for key, p in model.named_parameters()}
    if name == "schedule_free":
        optimizers[0].eval()
    expected |= {f"evaluation.{key}": p.detach() for key, p in model.named_parameters()}

    actual = train(config, resume_after=(7, 16), precision="float64")
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-13)
    assert bitwise_equal(actual, train(config, precision="float64"))


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("class_path", "outcome"),
    [
        ("torch.optim.Adafactor", "exact"),
        ("pytorch_optimizer.StableSPAM", "exact"),  # overrides state_dict
        ("pytorch_optimizer.MADGRAD", "exact"),  # keeps state under a key that is not a parameter
        ("pytorch_optimizer.AdaShift", "exact"),  # keeps a deque
        ("pytorch_optimizer.SPlus", "exact"),  # has train() and eval()
        ("heavyball.SFAdamW", "exact"),
        ("heavyball.PSGDKron", "exact"),  # pickles a function, and draws random numbers
        ("pytorch_optimizer.SophiaH", "rejected"),
        ("pytorch_optimizer.SAM", "rejected"),
    ],
)
def test_class_resumes_exactly_or_is_rejected(class_path: str, outcome: str) -> None:
    result = classify(class_path, num_updates=10, resume_after=(7,))
    assert result.startswith(outcome), result


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("library", LIBRARIES)
def test_every_class_trains_as_in_a_plain_loop_or_is_refused_for_a_true_cause(library: str) -> None:
    results = take_census(library)
    assert [result for result in results if result[1] in ("falsely refused", "wrong")] == []
    assert any(outcome == "right" for _, outcome, _ in results)


@pytest.mark.slow
def test_wrapper_does_not_add_a_decay_to_that_of_its_inner_optimizer() -> None:
    inner = "optim.optimizer={_target_:torch.optim.AdamW,_partial_:true}"
    target = "optim._target_=pytorch_optimizer.ScheduleFreeWrapper"
    config = compose_toy([target, inner, f"optim.lr={LR}", f"optim.weight_decay={DECAY}"], NUM_UPDATES)
    wrapper: Any = build_optimizer(config.optim, build_run_model(config, tiny_runtime()), kernel="auto")
    assert wrapper.weight_decay == 0
    assert [group["weight_decay"] for group in wrapper.optimizer.param_groups] == [DECAY, 0]


@pytest.mark.slow
def test_checkpoint_cannot_make_heavyball_unpickle_code() -> None:
    config = compose_toy(["optim=soap", f"optim.lr={LR}"], 2)
    engine = build_engine(config, tiny_runtime(), build_run_plan(config))
    state = engine.state_dict()
    state["optimizer"]["state_dict"]["heavyball"]["precond_schedule"]["contents"][0] = pickle.dumps(Payload()).hex()
    CALLS.clear()
    with pytest.raises(CheckpointError, match=r"heavyball\.precond_schedule.*record_call"):
        engine.load_state_dict(state)
    assert not CALLS
