"""Compare every optimizer class of some libraries with a plain PyTorch loop: `python -m tests.optim.census [NAME ...]`.

The *usual use* of a class has a rate, a cosine with a warm-up, and a decay if the class takes one. A plain loop with
torch's LambdaLR is its reference. Replaying that loop's gradients with one setting changed shows what the class
ignores. If it ignores something, the usual use must be refused, and the *proper use* without that setting must train.
A refusal is also right if the plain loop fails or cannot resume.
"""

import argparse
import importlib
import inspect
import io
import logging
import math
import sys
import warnings
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache

import torch

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.compose import compose_config
from llama_c4.runtime.seeding import seed_global_generators
from tests.optim.survey import TOY, make_batch, train
from tests.tiny_training import tiny_runtime

LIBRARIES = ("torch.optim", "pytorch_optimizer", "heavyball", "schedulefree", "transformers.optimization")
OUTCOMES = ("right", "rightly refused", "falsely refused", "wrong")
NOT_OPTIMIZERS = ("LayerWiseDummyOptimizer", "PCGrad")  # one is meant to do nothing, and one replaces backward()
NUM_UPDATES, RESUME_UPDATE, WARMUP = 12, 7, 3
TOLERANCE = 1e-3
"""The largest distance from the plain loop's weights, as a fraction of the distance trained."""
COMMON = [
    "model=tiny",  # it has a default rate
    *(text for text in TOY if not text.startswith(("model=", "lr_schedule"))),
    f"training.total_updates={NUM_UPDATES}",
    f"training.epoch_updates={NUM_UPDATES}",
    "optim.grad_clip=null",
]
COSINE = [f"lr_schedule.warmup_steps={WARMUP}", "lr_schedule.min_lr_ratio=0.1"]
CONSTANT = ["lr_schedule=constant", "lr_schedule.warmup_steps=0"]
REQUIRED_ARGUMENTS = {"num_iterations": 100, "total_steps": NUM_UPDATES, "num_data": 1000, "t_max": 100}
CAUSES = {"rate": "optim.lr", "schedule": "schedule", "decay": "weight_decay"}
"""What a class may ignore → a word that its refusal must contain."""


def cosine(index):
    number = index + 1
    if number <= WARMUP:
        return number / WARMUP
    progress = min((number - WARMUP) / (NUM_UPDATES - WARMUP), 1)
    return 0.1 + 0.9 * (1 + math.cos(math.pi * progress)) / 2


@cache
def compose_model():
    return compose_config(COMMON)


def is_required(function, name):
    parameter = inspect.signature(function).parameters.get(name)
    return parameter is not None and parameter.default is parameter.empty


def is_wrapper(target):
    return next(iter(inspect.signature(target).parameters)) == "optimizer"


def list_required_arguments(target):
    return {name: value for name, value in REQUIRED_ARGUMENTS.items() if is_required(target, name)}


@dataclass(frozen=True)
class PlainLoop:
    """A use of a class in the loop that its authors would write. `schedule` maps an update to a factor, or is None."""

    target: type
    lr: float | None
    decay: float
    schedule: object

    def build(self, model):
        embedding, *others = model.parameters()
        matrices = [p for p in others if p.dim() == 2]
        vectors = {"params": [p for p in others if p.dim() == 1], "weight_decay": 0.0}

        def decayed(parameters):
            return {"params": parameters, "weight_decay": self.decay}

        if is_wrapper(self.target):
            return [self.target(torch.optim.AdamW([decayed([embedding, *matrices]), vectors], self.lr))]
        arguments = list_required_arguments(self.target)
        if self.lr is not None:
            arguments["lr"] = self.lr
        if "weight_decay" in inspect.signature(self.target).parameters:
            arguments["weight_decay"] = self.decay
        if self.target is torch.optim.Muon:
            adamw = torch.optim.AdamW([decayed([embedding]), vectors], 0.35 * self.lr, (0.9, 0.95))
            return [self.target([decayed(matrices)], **arguments), adamw]
        try:
            return [self.target([decayed([embedding, *matrices]), dict(vectors)], **arguments)]
        except Exception as error:
            if "use_muon" not in str(error):
                raise
        adam_groups = [group | {"use_muon": False} for group in (decayed([embedding]), vectors)]
        return [self.target([decayed(matrices) | {"use_muon": True}, *adam_groups], **arguments)]

    def start(self, model):
        optimizers = self.build(model)
        schedulers = []
        for optimizer in optimizers:
            if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
                optimizer.train()
            if self.schedule and all(group.get("lr") is not None for group in optimizer.param_groups):
                schedulers.append(torch.optim.lr_scheduler.LambdaLR(optimizer, self.schedule))
        return optimizers, schedulers

    def resume(self, model, optimizers, schedulers):
        file = io.BytesIO()
        torch.save([model.state_dict(), *(part.state_dict() for part in (*schedulers, *optimizers))], file)
        file.seek(0)
        generator_state = torch.get_rng_state()
        optimizers, schedulers = self.start(model)
        states = torch.load(file, weights_only=False)
        for part, state in zip((model, *schedulers, *optimizers), states, strict=True):
            part.load_state_dict(state)
        torch.set_rng_state(generator_state)
        return optimizers, schedulers

    def train(self, replayed=None, *, resumes=False):
        """Return the initial weights, the final weights, and the gradients, which another loop can replay."""
        config = compose_model()
        seed_global_generators(0)
        model = build_run_model(config, tiny_runtime(precision="float32"))
        initial = copy_weights(model)
        optimizers, schedulers = self.start(model)

        gradients = []
        for index in range(NUM_UPDATES):
            if resumes and index == RESUME_UPDATE:
                optimizers, schedulers = self.resume(model, optimizers, schedulers)

            @torch.enable_grad()
            def closure(index=index):
                model.zero_grad()
                for batch in (make_batch(2 * index), make_batch(2 * index + 1)):
                    (model.loss_sum(batch.tokens, batch.targets) / config.training.batch_tokens).backward()
                return torch.ones(())

            if replayed:
                for p, gradient in zip(model.parameters(), replayed[index], strict=True):
                    p.grad = gradient.clone()
            else:
                closure()
            gradients.append([p.grad.clone() for p in model.parameters()])
            for optimizer in optimizers:
                optimizer.step(*[closure] if is_required(optimizer.step, "closure") else [])
            for scheduler in schedulers:
                scheduler.step()

        final = copy_weights(model)
        if not all(p.isfinite().all() for p in final.values()):
            raise FloatingPointError("diverged")
        return initial, final, gradients

    def list_ignored(self):
        """Find out which keys of `CAUSES` the class ignores."""
        initial, final, gradients = self.train()
        moved = final.keys() - list_same(initial, final)

        def replay(**changes):
            return replace(self, **changes).train(gradients)[1]

        ignored = set()
        unscheduled = moved & list_same(final, replay(schedule=lambda index: cosine(index) * (1 + 8 * index)))
        # A scheduler undoes a class's own changes of its rate.
        is_reset = list_same(replay(schedule=None), replay(schedule=lambda _: 1)) != final.keys()
        if unscheduled or is_reset:
            ignored.add("schedule")
        if moved and unscheduled == moved and (self.lr is None or moved <= list_same(final, replay(lr=self.lr / 2))):
            ignored.add("rate")
        if moved and self.decay and list_same(final, replay(decay=0.9)) == final.keys():
            ignored.add("decay")
        return ignored

    def can_resume(self):
        try:
            initial, final, _ = self.train()
            return measure_distance(initial, final, self.train(resumes=True)[1]) < 1e-6
        except Exception:
            return False


def copy_weights(model):
    return {name: p.detach().clone() for name, p in model.named_parameters()}


def list_same(first, second):
    return {name for name in first if torch.equal(first[name], second[name])}


def measure_distance(initial, expected, actual):
    """Return the distance from the expected weights, as a fraction of the distance trained."""
    error = sum(float((expected[name] - actual[name]).square().sum()) for name in expected)
    trained = sum(float((expected[name] - initial[name]).square().sum()) for name in expected)
    return math.sqrt(error / max(trained, 1e-60))


def judge(overrides, loop, ignored=()):
    """Return one of `OUTCOMES` for a use, and a detail. `loop` is None if the plain loop fails."""
    overrides = [*COMMON, *overrides]
    try:
        config = compose_config(overrides)
        check_config(config)
        check_new_runs([config], [True], [overrides])
        whole = train(config)
    except ConfigError as error:
        names_cause = any(CAUSES[key] in str(error) for key in ignored)
        is_right = names_cause or loop is None or not loop.can_resume()
        return "rightly refused" if is_right else "falsely refused", str(error)
    except Exception as error:
        return "wrong", f"fails in training: {error!r}"
    if ignored:
        return "wrong", f"trains, but ignores {sorted(ignored)}"

    if loop is None:
        return "wrong", "trains, but the plain loop fails, so it has no reference"

    resumed = train(apply_settings(config, {"run.debug": True}), resume_after=[2 * RESUME_UPDATE])  # without trials
    initial, expected, _ = loop.train()
    distance = max(measure_distance(initial, expected, weights) for weights in (whole, resumed))
    return "right" if distance < TOLERANCE else "wrong", f"{distance:.0e} from the plain loop"


def judge_class(path, target):
    """Yield the outcome and detail of a class's usual use, and of its proper use if that differs."""
    parameters = inspect.signature(target).parameters
    default_lr = parameters["lr"].default if "lr" in parameters else 0
    lr = 1.0 if default_lr == 1 else 0.001
    decay = 0.1 if "weight_decay" in parameters or is_wrapper(target) else 0.0
    common = [f"optim._target_={path}"]
    common += [f"optim.{name}={value}" for name, value in list_required_arguments(target).items()]
    if is_wrapper(target):
        common.append("optim.optimizer={_target_:torch.optim.AdamW,_partial_:true}")

    loop = None
    ignored = set()
    for plain_lr in [lr, None] if default_lr is None else [lr]:  # Adafactor with relative steps rejects every rate
        try:
            ignored = PlainLoop(target, plain_lr, decay, cosine).list_ignored()
        except Exception:
            continue
        loop = PlainLoop(target, plain_lr, decay, cosine)
        break
    yield judge([*common, *COSINE, f"optim.lr={lr}", f"optim.weight_decay={decay}"], loop, ignored)
    if not ignored:
        return

    if "decay" in ignored:
        loop = replace(loop, decay=0.0)
    if "schedule" in ignored:
        loop = replace(loop, schedule=None)
    rates = [] if "rate" in ignored else [f"optim.lr={lr}", *(COSINE if loop.schedule else CONSTANT)]
    yield judge([*common, *rates, f"optim.weight_decay={loop.decay}"], loop)


def take_census(library):
    """Return (class path, outcome, detail) for each use of a library's classes."""
    module = importlib.import_module(library)
    targets = {}
    for name, target in sorted(vars(module).items()):
        is_optimizer = inspect.isclass(target) and issubclass(target, torch.optim.Optimizer)
        is_own = is_optimizer and target.__module__.partition(".")[0] == library.partition(".")[0]
        if is_own and target is not torch.optim.Optimizer and name not in NOT_OPTIMIZERS:
            targets.setdefault(target, f"{library}.{name}")

    results = []
    with warnings.catch_warnings(action="ignore"), torch.compiler.set_stance("force_eager"):
        for target, path in targets.items():
            results += [(path, *result) for result in judge_class(path, target)]
    return results


def main():
    """Print each use and a table of the counts. Return 1 if a use is wrong or falsely refused."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("libraries", nargs="*", default=LIBRARIES, help="modules with optimizer classes")
    libraries = parser.parse_args().libraries
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)

    counts = {}
    for library in libraries:
        results = take_census(library)
        for result in results:
            print(*result, sep=": ", flush=True)
        counts[library] = Counter(outcome for _, outcome, _ in results)
        counts[library]["classes"] = len({path for path, _, _ in results})
    print("| library | classes |", " | ".join(OUTCOMES), "|")
    for library, count in counts.items():
        print(f"| {library} |", " | ".join(str(count[column]) for column in ("classes", *OUTCOMES)), "|")
    return int(any(count["falsely refused"] or count["wrong"] for count in counts.values()))


if __name__ == "__main__":
    sys.exit(main())
