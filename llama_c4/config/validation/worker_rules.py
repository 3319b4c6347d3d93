"""Rules over several keys about packed workers: their batch, streams, seeds, lists and topology; see `rules`."""

from __future__ import annotations

from collections.abc import Iterator

from llama_c4.config.formatting import show
from llama_c4.config.schema import PackedConfig, RunConfig


def lists_for_workers(config: RunConfig) -> Iterator[str]:
    """A list has an entry for each worker, so there must be workers, and as many."""
    t, seed = config.topology, config.runtime.seed
    lists = {f"optim.{name}": value for name, value in vars(config.optim).items() if isinstance(value, tuple)}
    if isinstance(seed, tuple) and not (isinstance(t, PackedConfig) and t.streams != "separate"):
        lists["runtime.seed"] = seed  # else `worker_streams` refuses it, whatever its length
    if not isinstance(t, PackedConfig):
        if lists:
            found = ", ".join(f"{key}={show(value)}" for key, value in lists.items())
            yield (
                f"{found} has an entry for each packed worker, and topology.name={t.name} is one model; set a single "
                "value, or choose topology=packed4_awc; with -m, values without brackets are one job each"
            )
    elif wrong := {key: value for key, value in lists.items() if len(value) != t.num_workers}:
        found = ", ".join(f"{key}={show(value)} (length {len(value)})" for key, value in wrong.items())
        lengths = {len(value) for value in lists.values()}
        other = f", or set topology.num_workers={max(lengths)}" if len(lengths) == 1 and lengths != {0} else ""
        yield (
            f"{found} must have an entry for each worker, and topology.num_workers={t.num_workers}; "
            f"give {t.num_workers} entries, or a single value for all workers{other}"
        )


def batch_size(config: RunConfig) -> Iterator[str]:
    """An update is whole sequences. Dealt out to packed workers, it is one micro-batch of each."""
    t, batch, length = config.topology, config.training.batch_tokens, config.model.context_length
    if not isinstance(t, PackedConfig) or t.streams != "split":
        if batch % length:
            near = [n * length for n in (batch // length, batch // length + 1) if n > 0]
            yield (
                f"training.batch_tokens={batch} is not a multiple of model.context_length={length}; "
                f"set training.batch_tokens={' or '.join(map(str, near))}"
            )
        return
    micro, column = config.training.micro_batch_size, t.num_workers * length
    if batch != micro * column:
        nearest = max(1, round(batch / column))
        if batch % column == 0:
            ways = f"training.micro_batch_size={batch // column}, or training.batch_tokens={micro * column}"
        elif nearest == micro:
            ways = f"training.batch_tokens={micro * column}"
        else:
            other = f"training.batch_tokens={nearest * column} training.micro_batch_size={nearest}"
            ways = f"training.batch_tokens={micro * column}, or {other}"
        yield (
            f"training.batch_tokens={batch} is not topology.num_workers ({t.num_workers}) x training.micro_batch_size "
            f"({micro}) x model.context_length ({length}) = {micro * column}, and packed workers do not accumulate; "
            f"set {ways}"
        )
    if config.data.fixed_tokens == batch and t.num_workers > 1:  # the gradient of the whole set would be no worker's
        yield (
            f"training.batch_tokens={batch} is the whole set of data.fixed_tokens={batch}, and topology.name={t.name} "
            f"deals it out to {t.num_workers} workers, none of which would see the rest; choose topology=sync, or "
            "data.fixed_tokens=null"
        )


def worker_streams(config: RunConfig) -> Iterator[str]:
    t, seed = config.topology, config.runtime.seed
    if not isinstance(t, PackedConfig):
        return
    if t.streams != "split" and t.name != "identity":
        yield (
            f"topology.streams={t.streams} is for independent workers, and topology.name={t.name} mixes them; "
            "set topology.streams=split or topology.name=identity"
        )
    elif t.streams == "separate" and not isinstance(seed, tuple):
        yield (
            f"runtime.seed={seed} is one seed, and topology.streams=separate needs one for each worker; "
            f"set runtime.seed={show(tuple(range(seed, seed + t.num_workers)))} or topology.streams=shared"
        )
    elif t.streams != "separate" and isinstance(seed, tuple):
        yield (
            f"runtime.seed={show(seed)} has a seed for each worker, and topology.streams={t.streams} is one stream; "
            f"set runtime.seed={seed[0] if seed else 'NUMBER'}, or topology.name=identity topology.streams=separate"
        )


def mixing(config: RunConfig) -> Iterator[str]:
    t = config.topology
    if not isinstance(t, PackedConfig):
        return
    if fault := num_workers_fault(t.name, t.num_workers):
        yield fault
    if t.name == "identity" and (a := t.adaptive_consensus) is not None:
        yield (
            f"topology.adaptive_consensus={{start_frac:{a.start_frac},p:{a.p}}} has no effect with "
            "topology.name=identity, which never mixes; set topology.adaptive_consensus=null or another topology.name"
        )


def num_workers_fault(name: str, num_workers: int) -> str | None:
    """Why a topology cannot serve so many workers; None where it can. A single one is alone in every topology."""
    if name == "reciprocal_ring" and num_workers % 2 and num_workers > 1:
        need, near = "an even number of workers", (num_workers - 1, num_workers + 1)
    elif name == "reciprocal_exponential" and num_workers & (num_workers - 1):
        need, near = "a power of two", (1 << num_workers.bit_length() - 1, 1 << num_workers.bit_length())
    else:
        return None
    other = name.replace("reciprocal", "one_peer")
    return (
        f"topology.num_workers={num_workers} is not {need}, and topology.name={name} pairs the workers; set "
        f"topology.num_workers={near[0]} or {near[1]}, or topology.name={other}, which takes any number"
    )


def evaluated_workers(config: RunConfig) -> Iterator[str]:
    t, per_worker = config.topology, config.evaluation.per_worker
    if per_worker is True and not isinstance(t, PackedConfig):
        yield (
            f"evaluation.per_worker=true has no effect with topology.name={t.name}, which is one model; "
            "set evaluation.per_worker=auto, or choose topology=packed4_awc"
        )
    if per_worker is False and t.name == "identity":
        yield (
            "evaluation.per_worker=false leaves nothing to evaluate with topology.name=identity, whose workers are "
            "independent models; set evaluation.per_worker=auto"
        )
