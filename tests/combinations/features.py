"""The table of features. To test a new feature with all others, add a level to a factor, or a factor with two levels.

A factor is one choice, such as the optimizer, and its levels are the alternatives. A row selects one level per factor,
and describes a toy run of two epochs with four updates each.
"""

from dataclasses import dataclass
from enum import Flag, auto

Row = dict[str, str]
"""Factor → name of its level."""


class Trait(Flag):
    """A property of a level that limits the other levels of its row, or the checks."""

    NONE = 0
    WORKERS = auto()  # trains packed workers
    INDEPENDENT = auto()  # the workers never mix, so the run has no single set of weights
    ONE_RANK = auto()  # two ranks cannot share the workers
    ONE_MODEL = auto()  # needs an ordinary model
    OPTIMIZER_CLASS = auto()
    CLOSURE = auto()  # the optimizer computes a second gradient
    FULL_BATCH = auto()
    PACK = auto()  # trains the runs of a sweep together
    NOT_LLAMA = auto()
    LLAMA_OPTION = auto()
    SCALED = auto()  # muP or CompleteP
    SGD = auto()
    STATEFUL = auto()  # a training pass changes the output of the next
    BALANCED = auto()  # the output changes between updates even at a learning rate of 0
    DROPOUT = auto()  # draws masks or labels per micro-batch
    AMPLIFIES_ROUNDING = auto()
    CODE = auto()  # its first override and any `_target_` select code, which a run never inherits from its source
    NO_EXPORT = auto()  # transformers has no such model
    FIXED_BUDGET = auto()  # the first updates depend on the length of the run
    COSTLY = auto()  # a switch that is on only where a combination needs it
    VARIANT = auto()  # shares nearly all code with another level, so it occurs at least once but not in every pair


@dataclass(frozen=True)
class Level:
    overrides: str = ""
    traits: Trait = Trait.NONE


REJECTED = [
    Trait.WORKERS | Trait.ONE_MODEL,
    Trait.NOT_LLAMA | Trait.LLAMA_OPTION,
    Trait.FULL_BATCH | Trait.STATEFUL,
    Trait.FULL_BATCH | Trait.CLOSURE,
    Trait.SCALED | Trait.SGD,
]
"""The documented limits: a run with both traits is an error."""

NOT_PACKED = [
    Trait.PACK | Trait.ONE_MODEL,
    Trait.PACK | Trait.WORKERS,
    Trait.PACK | Trait.FULL_BATCH,
    Trait.PACK | Trait.OPTIMIZER_CLASS,
]
"""The packed launcher trains these runs one by one, like the basic launcher."""

QUIET = "runtime.threads=1 logging.progress=off"
# A logging window of three updates spans the end of the first epoch.
BASE = f"""
    model.vocab_size=64 data=tokens data.files=tokens data.document_begin=3 data.cache_dir=cache runtime=cpu {QUIET}
    training.micro_batch_size=4 evaluation.subset_blocks=2 evaluation.batch_size=16 logging.log_every=3 optim.lr=0.01
"""
LLAMA = "model.num_layers=2 model.hidden_size=32 model.num_heads=4 model.intermediate_size=48 model.init_std=0.1"
FULL_BATCH = "trainer=full_batch data.fixed_tokens=${training.batch_tokens}"
WARMUP = "lr_schedule.warmup_steps=2"
LAB = "tests.combinations.lab"
USER_CLASS = Trait.CODE | Trait.ONE_MODEL
USER_OPTIMIZER = Trait.CODE | Trait.OPTIMIZER_CLASS
CLOSURE = USER_OPTIMIZER | Trait.ONE_MODEL | Trait.CLOSURE
SCALED = Trait.LLAMA_OPTION | Trait.SCALED
INDEPENDENT = Trait.WORKERS | Trait.INDEPENDENT


def switch(overrides: str, traits: Trait = Trait.NONE) -> dict[str, Level]:
    """Build a factor that is off or on."""
    return {"off": Level(), "on": Level(overrides, traits)}


def subclass(class_path: str, traits: Trait = Trait.NONE) -> Level:
    """Build the level of a subclass of Llama."""
    return Level(f"model._target_={class_path} {LLAMA}", USER_CLASS | Trait.NO_EXPORT | traits)


def gossip(num_workers: int, overrides: str, traits: Trait = Trait.NONE) -> Level:
    """Build the level of workers that split each batch."""
    if num_workers % 2:
        traits |= Trait.ONE_RANK
    sizes = f"topology.num_workers={num_workers} training.micro_batch_size=2"
    return Level(f"topology=packed4_awc {sizes} {overrides}", Trait.WORKERS | traits)


def graph(name: str, num_workers: int, scheme: str, overrides: str = "") -> Level:
    """Build the level of another gossip graph."""
    return gossip(num_workers, f"topology.name={name} topology.scheme={scheme} {overrides}", Trait.VARIANT)


# The first level of a factor is its default. Where two levels set the same key, the later factor wins.
FACTORS: dict[str, dict[str, Level]] = {
    "length": {
        "16": Level("model.context_length=16"),
        "256": Level("model.context_length=256"),  # reaches the blocked kernels
    },
    "precision": {
        "float32": Level("runtime.precision=float32"),
        "float64": Level("runtime.precision=float64"),
        "bfloat16": Level("runtime.precision=bfloat16"),
    },
    "engine": {
        "sync": Level(),
        "full_batch": Level(FULL_BATCH, Trait.FULL_BATCH),
        "int64": Level(f"{FULL_BATCH} trainer.accumulator=int64", Trait.FULL_BATCH | Trait.VARIANT),
        "awc": gossip(2, "topology.scheme=awc"),
        "atc": gossip(2, "topology.scheme=atc"),
        "diloco": gossip(2, "topology=diloco topology.local_steps=3", Trait.FIXED_BUDGET),
        "rule": Level(
            f"topology.rule._target_={LAB}.gossip_with_memory topology.rule.rate=0.3 topology=custom "
            "topology.num_workers=2 training.micro_batch_size=2",
            Trait.WORKERS | Trait.CODE | Trait.ONE_RANK,
        ),
        "adaptive": gossip(4, "topology.adaptive_consensus={start_frac:0.5,p:1}", Trait.FIXED_BUDGET | Trait.VARIANT),
        "complete": graph("complete", 4, "awc"),
        "one_peer_ring": graph("one_peer_ring", 5, "atc"),
        "one_peer_exponential": graph("one_peer_exponential", 5, "awc"),
        "reciprocal_ring": graph("reciprocal_ring", 6, "atc"),
        "reciprocal_exponential": graph("reciprocal_exponential", 4, "awc"),
        "static_ring": graph("static_ring", 5, "atc"),
        "static_exponential": graph("static_exponential", 5, "awc"),
        "random_matching": graph("random_matching", 5, "atc", "topology.matching_seed=7"),
        "matrix": graph("matrix", 3, "awc", "topology.matrix_file=mixing.json"),
        "split_streams": gossip(2, "topology.name=identity", INDEPENDENT | Trait.VARIANT),
        "shared_stream": Level("topology=identity topology.num_workers=2", INDEPENDENT | Trait.VARIANT),
        "separate_streams": Level(
            "topology=identity topology.num_workers=2 topology.streams=separate runtime.seed=[42,5]",
            INDEPENDENT | Trait.VARIANT,
        ),
    },
    "accumulation": switch("training.micro_batch_size=3"),
    "optim": {
        "adamw": Level("optim=adamw"),
        "muon": Level("optim=muon"),
        "normuon": Level("optim=normuon"),
        "schedule_free": Level("optim=schedule_free optim.weight_decay=0.3", USER_CLASS),
        "soap": Level("optim=soap optim.precondition_frequency=3", USER_OPTIMIZER | Trait.AMPLIFIES_ROUNDING),
        "custom": Level(f"optim._target_={LAB}.NoisyAdamW optim.weight_decay=0.3", USER_OPTIMIZER),
        "kept_gradient": Level(f"optim._target_={LAB}.KeepsGradient optim.weight_decay=0", USER_OPTIMIZER),
        "sharded": Level(f"optim._target_={LAB}.Sharded optim.weight_decay=0", USER_OPTIMIZER | Trait.VARIANT),
        "sam": Level("optim._target_=sam.SAM optim.weight_decay=0.3", CLOSURE),
        "sophia": Level(
            "optim._target_=sophia.Sophia optim.weight_decay=0.3 optim.batch_tokens=64 optim.interval=3",
            CLOSURE | Trait.DROPOUT | Trait.VARIANT,
        ),
        "function": Level(
            f"optim._target_={LAB}.rebuild_groups optim.weight_decay=0.3", USER_OPTIMIZER | Trait.VARIANT
        ),
        "total_steps": Level(
            f"optim._target_={LAB}.AnnealedAdamW optim.weight_decay=0.3",
            USER_OPTIMIZER | Trait.FIXED_BUDGET | Trait.VARIANT,
        ),
        "unclipped": Level("optim=adamw optim.grad_clip=null", Trait.VARIANT),
        "accum_adamw": Level("optim=accum_adamw optim.window=3", Trait.VARIANT),
        "anvil": Level("optim=anvil optim.rescaled_from=1194", Trait.FIXED_BUDGET | Trait.VARIANT),
        "sgd": Level("optim=sgd", Trait.SGD | Trait.VARIANT),
        "heavy_ball": Level("optim=heavy_ball", Trait.SGD | Trait.VARIANT),
        "nesterov": Level("optim=nesterov", Trait.SGD | Trait.VARIANT),
        "sign": Level("optim=sign", Trait.AMPLIFIES_ROUNDING | Trait.VARIANT),
    },
    "model": {
        "llama": Level(LLAMA),
        "squared_relu": subclass("squared_relu.SquaredReLU"),
        "attention_dropout": subclass("tests.llama_variants.AttentionDropout", Trait.DROPOUT),
        "differential": subclass("tests.llama_variants.DifferentialAttention"),
        "no_positions": subclass("tests.llama_variants.NoPositions"),
        "running_mean": subclass("tests.llama_variants.RunningMean", Trait.STATEFUL),
        "custom": Level(f"model._target_={LAB}.Bigram model.scale=2", USER_CLASS | Trait.NOT_LLAMA | Trait.NO_EXPORT),
        "experts": Level(
            f"model._target_={LAB}.Experts +callbacks.balance._target_={LAB}.Rebalance "
            "+callbacks.balance.affects_training=true",
            USER_CLASS | Trait.NOT_LLAMA | Trait.NO_EXPORT | Trait.BALANCED | Trait.AMPLIFIES_ROUNDING,
        ),
        "transformers": Level("training.init_from=gpt2-toy", Trait.ONE_MODEL | Trait.NOT_LLAMA | Trait.DROPOUT),
    },
    "untied": switch("model.tie_embeddings=false", Trait.LLAMA_OPTION),
    "gqa": switch("model.num_kv_heads=2", Trait.LLAMA_OPTION),
    "qk_norm": switch("model.qk_norm=true", Trait.LLAMA_OPTION),
    "mask": switch("model.document_end=3", Trait.LLAMA_OPTION | Trait.NO_EXPORT),
    "recompute": switch("runtime.recompute=true", Trait.LLAMA_OPTION | Trait.COSTLY),
    "scaling": {
        "off": Level(),
        "mup": Level("parametrization=mup model.base_width=16", SCALED),
        "completep": Level("parametrization=completep model.base_width=8 model.base_depth=1", SCALED),
    },
    "schedule": {
        "cosine": Level(f"lr_schedule=cosine {WARMUP}", Trait.FIXED_BUDGET),
        "constant": Level(f"lr_schedule=constant {WARMUP}"),
        "wsd": Level(f"lr_schedule=wsd lr_schedule.decay_fraction=0.3 {WARMUP}"),
        "custom": Level(f"lr_schedule._target_={LAB}.inverse_sqrt", Trait.CODE | Trait.FIXED_BUDGET),
    },
    "groups": switch("optim.groups.embedding.lr=0.02 optim.groups.matrix.lr_ratio=0.5"),
    "loader_v1": switch("loader=v1", Trait.FIXED_BUDGET | Trait.COSTLY),
    "deterministic": switch("runtime.deterministic=true", Trait.COSTLY),
    "ema": switch("training.ema_half_life=0.3", Trait.ONE_MODEL),
    "aux_loss": switch("+aux_losses.z._target_=z_loss.ZLoss +aux_losses.z.weight=0.01", USER_CLASS),
    "penalty": switch(f"+aux_losses.penalty._target_={LAB}.penalize_weights", USER_CLASS),
    "callback": switch(f"+callbacks.shrink._target_={LAB}.Shrink +callbacks.shrink.affects_training=true", USER_CLASS),
    "masked_targets": switch(
        f"+callbacks.mask._target_={LAB}.MaskTargets +callbacks.mask.affects_training=true", USER_CLASS | Trait.COSTLY
    ),
    "observer": switch(f"+callbacks.watch._target_={LAB}.Watch evaluation.forward_tolerance=1", USER_CLASS),
    "dynamics": switch(
        "dynamics=basic dynamics.curvature=5 dynamics.probe_sequences=2 dynamics.probe_batch_size=1",
        Trait.ONE_MODEL | Trait.COSTLY,
    ),
    "packed_launcher": switch("", Trait.PACK | Trait.COSTLY),  # only the check `sweep` has a launcher
}
PASSIVE_FACTORS = ("recompute", "ema", "observer", "dynamics")
"""The switches that must not change training."""

DEFAULT_ROW: Row = {factor: next(iter(levels)) for factor, levels in FACTORS.items()}


def collect_traits(row: Row) -> Trait:
    traits = Trait.NONE
    for factor, name in row.items():
        traits |= FACTORS[factor][name].traits
    if (Trait.WORKERS | Trait.OPTIMIZER_CLASS) in traits:
        traits |= Trait.ONE_RANK
    return traits


def is_rejected(row: Row) -> bool:
    traits = collect_traits(row)
    return any(conflict in traits for conflict in REJECTED)


def is_supported(row: Row) -> bool:
    """Return whether the levels of a row, which may be partial, work together."""
    traits = collect_traits(row)
    return not any(conflict in traits for conflict in REJECTED + NOT_PACKED)


def build_overrides(row: Row, *changes: str, epochs: int = 2) -> list[str]:
    """Build the overrides of a row, with the defaults of the factors that it omits. `changes` take precedence."""
    row = DEFAULT_ROW | row
    overrides = BASE.split()
    for factor, name in row.items():
        overrides += FACTORS[factor][name].overrides.split()
    settings = dict(override.split("=", 1) for override in overrides)

    batch_sequences = 2 * int(settings.get("topology.num_workers", 2))
    if row["accumulation"] == "on" and settings.get("topology", "identity") != "identity":
        batch_sequences *= 2  # each worker's share must exceed a micro-batch
    batch_tokens = batch_sequences * int(row["length"])
    epoch_tokens = 4 * batch_tokens
    if Trait.FULL_BATCH not in collect_traits(row):
        epoch_tokens -= batch_tokens // 2  # an epoch ends with a shortened update
        settings["training.epoch_boundary"] = "exact"
    settings["training.batch_tokens"] = str(batch_tokens)
    settings["training.epoch_tokens"] = str(epoch_tokens)
    settings["training.total_tokens"] = str(epochs * epoch_tokens)

    settings.update(change.split("=", 1) for change in changes)
    return [f"{key}={value}" for key, value in settings.items()]


def list_code_overrides(row: Row) -> list[str]:
    """List the overrides that select a row's classes and functions, without their arguments."""
    overrides = []
    for factor, name in row.items():
        level = FACTORS[factor][name]
        if Trait.CODE in level.traits:
            first, *others = level.overrides.split()
            overrides += [first, *(override for override in others if "._target_=" in override)]
    return overrides


def format_row(row: Row) -> str:
    """Name the levels that are not defaults, for a test ID."""
    parts = []
    for factor, name in row.items():
        if name == "on":
            parts.append(factor)
        elif name != DEFAULT_ROW[factor]:
            parts.append(f"{factor}:{name}")
    return "-".join(parts) or "defaults"


def parse_level(text: str) -> Row:
    """Parse `FACTOR:LEVEL`, or the name of a switch that is on, into a partial row."""
    factor, _, name = text.partition(":")
    return {factor: name or "on"}


def parse_row(text: str) -> Row:
    """Parse levels that are separated by spaces. The other factors get their defaults."""
    row = dict(DEFAULT_ROW)
    for level in text.split():
        row |= parse_level(level)
    return row
