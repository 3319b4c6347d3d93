"""Rules over several keys: what no single bound can say.

Each function has the rules about one subject: `if` a configuration breaks it, `yield` the message. A message names the
keys that the rule is about, with their values; behind `;` stands the way out. A setting that would have no effect
breaks a rule; `auto` never does, it resolves to what the others allow.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from operator import attrgetter
from pathlib import Path
from typing import get_args

from llama_c4.config.formatting import show
from llama_c4.config.schema import (
    AdamWConfig,
    C4FilesConfig,
    ConstantConfig,
    DynamicsConfig,
    DynamicsName,
    ElementwiseConfig,
    FilesConfig,
    FullBatchConfig,
    LlamaConfig,
    MarkovConfig,
    PackedConfig,
    RunConfig,
    ScheduledMomentumConfig,
    SpeedrunConfig,
    TokenFilesConfig,
    TrainerConfig,
    WsdConfig,
)
from llama_c4.config.validation.exclusive_keys import exactly_one, is_on_hub
from llama_c4.config.validation.worker_rules import (
    batch_size,
    evaluated_workers,
    lists_for_workers,
    mixing,
    worker_streams,
)

MAX_NAME_BYTES = 200
# Key → the setting and value that it depends on, and an example value if it is then required.
ONLY_WITH = {
    "topology.matching_seed": ("topology.name", "random_matching", "NUMBER"),
    "topology.matrix_file": ("topology.name", "matrix", "FILE.json"),
    "training.checkpoint_every_epochs": ("training.checkpoint_policy", "interval", None),
    "training.checkpoint_epochs": ("training.checkpoint_policy", "explicit", "[1,2]"),
}


def check_rules(config: RunConfig, *, typed: Collection[str] = (), unsure: Collection[str] = ()) -> list[str]:
    """The messages of all broken rules; an empty list for a sound configuration.

    Args:
        typed: Keys that the user set, so that a message can say what to type beside them.
        unsure: Keys whose value here is not what the user meant; messages that name one are left out.
    """
    messages = [*exactly_one(config, typed), *(message for rule in RULES for message in rule(config))]
    return [message for message in messages if not _keys_in(message) & set(unsure)]


def _keys_in(message: str) -> set[str]:
    """The keys that a message names; the choice `topology=` counts as `topology.name`."""
    return {
        word if "." in word else f"{word}.name" for word in re.findall(r"[a-z_]+(?:\.\w+)+|\b[a-z_]+(?==)", message)
    }


def only_with(config: RunConfig) -> Iterator[str]:
    for key, (switch, owner, example) in ONLY_WITH.items():
        group, name = key.split(".")
        value, now = getattr(getattr(config, group), name, None), attrgetter(switch)(config)
        if now == owner and example is not None and value in (None, ()):
            yield f"{key}={show(value)}, and {switch}={now} needs a value; set {key}={example}"
        elif now != owner and value is not None:
            yield f"{key}={show(value)} has no effect with {switch}={now}; set {key}=null or {switch}={owner}"


def attention(config: RunConfig) -> Iterator[str]:
    m = config.model
    if isinstance(m, SpeedrunConfig):
        if m.document_begin >= m.vocab_size:
            yield (
                f"model.document_begin={m.document_begin} is no id of a vocabulary of model.vocab_size={m.vocab_size}; "
                "set the cache's eos_id"
            )
        if isinstance(config.topology, PackedConfig):
            yield (
                f"topology.name={config.topology.name} trains N models in one, which model.name=speedrun cannot; set "
                "topology=sync or model=20m"
            )
        return
    hidden, heads, length, windows = m.hidden_size, m.num_heads, m.context_length, m.window_blocks
    if hidden % (2 * heads):
        good = [h for h in range(1, hidden // 2 + 1) if hidden % (2 * h) == 0] if hidden <= 1_000_000 else []
        near = sorted(sorted(good, key=lambda h: abs(h - heads))[:3])
        way = f"model.num_heads to one of {', '.join(map(str, near))}" if near else "an even model.hidden_size"
        yield (
            f"model.num_heads={heads} does not divide model.hidden_size={hidden} into heads of an even size "
            f"(rotary embedding turns pairs); set {way}"
        )
    if m.document_end is not None and m.document_end >= m.vocab_size:
        yield (
            f"model.document_end={m.document_end} is no id of a vocabulary of model.vocab_size={m.vocab_size}; set the "
            "cache's eos_id, or null"
        )
    if m.segment_cap is not None and m.document_end is None:
        yield (
            f"model.segment_cap={m.segment_cap} has no effect with model.document_end=null, which attends across "
            "documents; set model.document_end to the cache's eos_id, or model.segment_cap=null"
        )
    elif m.segment_cap is not None and m.segment_cap >= length:
        yield (
            f"model.segment_cap={m.segment_cap} has no effect with model.context_length={length}; set a smaller one, "
            "or null"
        )
    if windows is not None and len(windows) > m.num_layers:
        yield (
            f"model.window_blocks={show(windows)} has {len(windows)} entries for model.num_layers={m.num_layers}; "
            f"give at most {m.num_layers}"
        )
    if windows is not None and 128 * min(windows) >= length - 1:
        yield (
            f"model.window_blocks={show(windows)}, in blocks of 128, has no effect with model.context_length={length}; "
            "set null, or a smaller window"
        )


def fixed_set(config: RunConfig) -> Iterator[str]:
    fixed, batch, length = config.data.fixed_tokens, config.training.batch_tokens, config.model.context_length
    sampled, t = config.evaluation.sampled_train_tokens, config.topology
    if sampled is not None and sampled < length:
        yield (
            f"evaluation.sampled_train_tokens={sampled} has no block of model.context_length={length}; set "
            f"evaluation.sampled_train_tokens={length} or more, or null"
        )
    longest = config.evaluation.context_length
    if longest is not None and longest > length and isinstance(config.model, LlamaConfig):
        yield (
            f"evaluation.context_length={longest} is more than model.context_length={length}, and a Llama reads no "
            "longer sequences than it is trained on; set null, or a smaller one"
        )
    if sampled is None and config.evaluation.sample_blocks is not None:
        yield (
            f"evaluation.sample_blocks={config.evaluation.sample_blocks} has no effect with "
            "evaluation.sampled_train_tokens=null; set that, or evaluation.sample_blocks=null"
        )
    if fixed is not None and fixed % length:
        yield (
            f"data.fixed_tokens={fixed} is not a multiple of model.context_length={length}; "
            f"set data.fixed_tokens={max(1, round(fixed / length)) * length}"
        )
    elif fixed is not None and batch > fixed and not isinstance(config.trainer, FullBatchConfig):
        yield (
            f"training.batch_tokens={batch} is more than data.fixed_tokens={fixed}, so an update would take targets "
            f"twice; set training.batch_tokens={fixed}, which is the full batch, or a smaller one"
        )
    if fixed is not None and config.data.passes > 1:
        yield (
            f"data.passes={config.data.passes} has no effect with data.fixed_tokens={fixed}, which the budget takes as "
            "often as it can; set data.passes=1"
        )
    if not isinstance(config.trainer, FullBatchConfig):
        return
    if isinstance(t, PackedConfig):
        yield (
            f"trainer=full_batch trains one model, and topology.name={t.name} has {t.num_workers}; choose "
            "topology=sync, or trainer=stochastic"
        )
    elif fixed is None:
        yield (
            "data.fixed_tokens=null, and trainer=full_batch trains on a fixed set; set data.fixed_tokens=NUMBER, "
            "or choose trainer=stochastic"
        )
    elif batch != fixed:
        yield (
            f"training.batch_tokens={batch}, and trainer=full_batch takes all of data.fixed_tokens={fixed} in every "
            f"update; set training.batch_tokens={fixed}, or choose trainer=stochastic"
        )


def measurements(config: RunConfig) -> Iterator[str]:
    """What is measured must exist: one model, its updates, and a fixed set."""
    tolerance, t = config.evaluation.forward_tolerance, config.topology
    wanted = [f"dynamics.{name}" for name in measured_dynamics(config.dynamics)]
    if tolerance is not None and isinstance(t, PackedConfig):
        yield (
            f"evaluation.forward_tolerance={tolerance:g} compares the forward passes of one model, and packed workers "
            "train in one pass together; set evaluation.forward_tolerance=null, or choose topology=sync"
        )
    if wanted and isinstance(t, PackedConfig):
        yield (
            f"{', '.join(wanted)} measure the updates of one model, and topology.name={t.name} trains packed workers; "
            "set dynamics=off, or choose topology=sync"
        )
    elif "dynamics.token_losses" in wanted and config.data.fixed_tokens is None:
        yield (
            "dynamics.token_losses are those of the fixed set, and data.fixed_tokens=null; set "
            "dynamics.token_losses=null, or data.fixed_tokens=NUMBER"
        )


def measured_dynamics(dynamics: DynamicsConfig) -> list[str]:
    """Settings of `dynamics` that are measured at some update."""
    cadences = {name: getattr(dynamics, name) for name in get_args(DynamicsName)}
    return [name for name, cadence in cadences.items() if cadence is not None or name in dynamics.on_event]


def extendable(config: RunConfig) -> Iterator[str]:
    """What was trained so far must not depend on the budget."""
    schedule, t, optim = config.lr_schedule, config.topology, config.optim
    if not config.training.extend:
        return
    head = "training.extend=true continues to a larger budget, and"
    if not isinstance(schedule, (ConstantConfig, WsdConfig)):
        yield f"{head} lr_schedule={schedule.name} depends on it from the start; choose lr_schedule=wsd or constant"
    if schedule.warmup_fraction is not None:
        yield (
            f"{head} lr_schedule.warmup_fraction={schedule.warmup_fraction} is a part of the budget; "
            "set lr_schedule.warmup_steps=NUMBER"
        )
    if isinstance(optim, ScheduledMomentumConfig) and optim.rescaled_from is not None:
        yield (
            f"{head} with optim.rescaled_from={optim.rescaled_from} the momentum depends on it; "
            "set optim.rescaled_from=null"
        )
    if config.data.loader == "v1":
        yield f"{head} the order of data.loader=v1 depends on the budget; set loader=v2"
    if isinstance(t, PackedConfig) and t.adaptive_consensus is not None and t.adaptive_consensus.p > 0:
        yield (
            f"{head} with topology.adaptive_consensus.p={t.adaptive_consensus.p} the strength of mixing depends on it; "
            "set topology.adaptive_consensus=null"
        )


def folder_name(config: RunConfig) -> Iterator[str]:
    name = config.run.name or ""
    if name in (".", ".."):
        yield f"run.name={name} is no name of a folder of its own; set another, or null"
    if len(name.encode()) > MAX_NAME_BYTES:
        yield f"run.name={name[:20]}… has {len(name.encode())} bytes; set one of at most {MAX_NAME_BYTES}"


def deterministic(config: RunConfig) -> Iterator[str]:
    allowed = {"compile": (False, "auto"), "attention": ("reference", "auto"), "optimizer_kernel": ("plain", "auto")}
    for name, values in allowed.items():
        value = getattr(config.runtime, name)
        if config.runtime.deterministic and value not in values:
            yield (
                f"runtime.{name}={show(value)} is not deterministic, and runtime.deterministic=true; "
                f"set runtime.{name}={show(values[0])} or auto, or runtime.deterministic=false"
            )


def kernels(config: RunConfig) -> Iterator[str]:
    """What the device, the precision and the optimizer have a kernel for."""
    r, optim = config.runtime, config.optim
    is_cuda_only = r.attention in ("flex", "flash", "cudnn", "efficient")
    if is_cuda_only and r.device == "cpu":
        yield (
            f"runtime.attention={r.attention} needs CUDA, and runtime.device=cpu; "
            "set runtime.attention=auto, math or reference"
        )
    if is_cuda_only and (r.precision == "float64" or (r.precision == "float32" and r.attention in ("flash", "cudnn"))):
        yield (
            f"runtime.attention={r.attention} has no {r.precision} kernel, and runtime.precision={r.precision}; "
            "set runtime.attention=auto, math or reference, or runtime.precision=bfloat16"
        )
    if r.optimizer_kernel == "fused" and not isinstance(optim, AdamWConfig):
        yield (
            f"runtime.optimizer_kernel=fused does not exist for optim={optim.name}; "
            "set runtime.optimizer_kernel=auto, foreach or plain"
        )
    is_compiled = r.compile is True or (r.compile == "auto" and not r.deterministic and r.device != "cpu")
    if r.attention == "flex" and r.device != "cpu" and not (is_compiled or r.deterministic):
        yield (
            f"runtime.attention=flex is compiled, and runtime.compile={show(r.compile)}; "
            "set runtime.compile=true or runtime.attention=auto"
        )
    if r.compile_mode != "default" and not is_compiled:
        yield (
            f"runtime.compile_mode={r.compile_mode} has no effect, nothing is compiled with runtime.device={r.device} "
            f"runtime.compile={show(r.compile)} runtime.deterministic={show(r.deterministic)}; "
            "set runtime.compile=true or runtime.compile_mode=default"
        )


def unrecordable(config: RunConfig) -> Iterator[str]:
    """Why updates of this run can never be recorded as a CUDA graph."""
    r = config.runtime
    reasons = {
        "runtime.device=cpu has none": r.device == "cpu",
        "runtime.deterministic=true takes one path in all updates, and the first are never recorded": r.deterministic,
        f"runtime.processes={r.processes} has none, one process has": r.processes > 1,
        f"runtime.compile_mode={r.compile_mode} makes graphs of its own": r.compile_mode
        in ("reduce-overhead", "max-autotune"),
    }
    return (reason for reason, is_broken in reasons.items() if is_broken)


def cuda_graph(config: RunConfig) -> Iterator[str]:
    if config.runtime.cuda_graph is True:
        for reason in unrecordable(config):
            yield f"runtime.cuda_graph=true: {reason}; set runtime.cuda_graph=false"


def processes(config: RunConfig) -> Iterator[str]:
    number = config.runtime.processes
    if number > 1 and isinstance(config.topology, PackedConfig):
        yield (
            f"runtime.processes={number} splits the batch of one model, and packed workers train in one process; "
            "set runtime.processes=1, or topology=sync"
        )
    if number > 1 and measures_micro_batches(config.trainer, config.dynamics):
        yield (
            f"runtime.processes={number}, and dynamics.noise of trainer=full_batch needs every micro-batch in one "
            "process; set runtime.processes=1, or dynamics.noise=null"
        )


def measures_micro_batches(trainer: TrainerConfig, dynamics: DynamicsConfig) -> bool:
    """Whether something is measured over all micro-batches of a full-batch update."""
    return isinstance(trainer, FullBatchConfig) and "noise" in measured_dynamics(dynamics)


def matrix_optimizer(config: RunConfig) -> Iterator[str]:
    optim, t = config.optim, config.topology
    if not isinstance(optim, ElementwiseConfig) and isinstance(t, PackedConfig):
        yield (
            f"optim={optim.name} works on whole tensors, and packed workers (topology.name={t.name}) hold theirs in "
            "flat rows; set topology=sync, or optim=adamw, accum_adamw, sgd, heavy_ball, nesterov or sign"
        )
    if not isinstance(optim, ScheduledMomentumConfig):
        return
    start, steps, warmup = optim.momentum_cooldown_start, optim.momentum_cooldown_steps, optim.momentum_warmup_steps
    if (start is None) is not (steps is None):
        empty, other = ("start", "steps") if start is None else ("steps", "start")
        yield (
            f"optim.momentum_cooldown_{empty}=null, and optim.momentum_cooldown_{other} is set: they go together; "
            "set both, or both to null"
        )
    elif start is not None and start < warmup:
        yield (
            f"optim.momentum_cooldown_start={start} lies within optim.momentum_warmup_steps={warmup}; "
            f"set optim.momentum_cooldown_start to at least {warmup}, or a shorter warm-up"
        )


def loader_settings(config: RunConfig) -> Iterator[str]:
    d = config.data
    groups, ranges = "shuffle_group_size", "buffer_size_mib"
    needed, unused = (groups, ranges) if d.loader == "v2" else (ranges, groups)
    right = {
        **({needed: "NUMBER"} if getattr(d, needed) is None else {}),
        **({unused: "null"} if getattr(d, unused) is not None else {}),
        **({"prefetch": "false"} if d.prefetch and d.loader == "v1" else {}),
    }
    if right:
        found = " ".join(f"data.{name}={show(getattr(d, name))}" for name in right)
        ways = " ".join(f"data.{name}={value}" for name, value in right.items())
        yield (
            f"data.loader={d.loader} does not go with {found}; choose the loader with loader=v1 or loader=v2, or set "
            f"{ways}"
        )


def text_source(config: RunConfig) -> Iterator[str]:
    d = config.data
    if isinstance(d, MarkovConfig):
        if d.successors >= config.model.vocab_size:
            yield (
                f"data.successors={d.successors} is not below model.vocab_size={config.model.vocab_size}; "
                f"set data.successors to at most {config.model.vocab_size - 1}"
            )
        return
    if isinstance(d, TokenFilesConfig):
        if d.document_begin is None and d.longest_document is not None:
            yield (
                f"data.longest_document={d.longest_document}: sequence packing needs document boundaries, but "
                "data.document_begin=null. Set data.document_begin (50256 for GPT-2) or data.longest_document=null."
            )
        if d.document_begin is not None and d.document_begin >= config.model.vocab_size:
            yield (
                f"data.document_begin={d.document_begin} is no id of model.vocab_size={config.model.vocab_size}; set "
                "the vocabulary of the files, which is 50257 or more for GPT-2's tokens, or use data=tokens"
            )
        if isinstance(config.model, SpeedrunConfig) and config.model.document_begin != d.document_begin:
            yield (
                f"model.document_begin={config.model.document_begin} is not data.document_begin={d.document_begin}; "
                "set both to the token before each document of the files, which is 50256 for GPT-2's tokens"
            )
        return
    revision, has_revisions = d.tokenizer_revision, is_on_hub(d.tokenizer)
    if revision is not None and not has_revisions:
        yield (
            f"data.tokenizer_revision={revision} has no effect with data.tokenizer={d.tokenizer}, "
            "which is not on the hub; leave it out"
        )
    elif has_revisions and not re.fullmatch(r"[0-9a-f]{40}", revision or ""):
        is_folder = Path(d.tokenizer).expanduser().is_dir()
        path = f"={d.tokenizer}/ for the folder of that name" if is_folder else " to a path that ends in .json"
        yield (
            f"data.tokenizer_revision={revision or 'null'} is no commit of 40 hexadecimal digits, "
            f"and data.tokenizer={d.tokenizer} is a name on the hub; set the commit, or data.tokenizer{path}"
        )
    if isinstance(d, C4FilesConfig) and d.files is None:
        yield (
            "data.files=null, and data=c4_files reads local files; set data.files=FOLDER with c4-train.*.json.gz "
            "and c4-validation.*.json.gz in it, or a glob"
        )
    if isinstance(d, FilesConfig) and d.files is None:
        yield "data.files=null, and data=files reads texts of yours; set data.files=FOLDER, a file or a glob"


RULES = (
    *(only_with, attention, batch_size, fixed_set, lists_for_workers, worker_streams, mixing, evaluated_workers),
    *(measurements, extendable, folder_name, deterministic, kernels, cuda_graph, processes, matrix_optimizer),
    *(loader_settings, text_source),
)
