"""Cross-key rules: each has a violating configuration, and a valid one at its boundary."""

import ast
import sys
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.config import schema
from llama_c4.config.errors import ConfigError
from llama_c4.config.pretrained.causal_lm import CAUSAL_LM_TARGET
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.config.validation import rules, validate, worker_rules
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer
from llama_c4.config.validation.rules import check_rules
from llama_c4.run.compose import compose_config

FILES = ["data=c4_files", "data.files=corpus"]
DETERMINISTIC = ["runtime.deterministic=true"]
SAVED = to_yaml(compose_config([]))
HUB = "TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T"

PACKED = ["topology=packed4_awc"]
GPT2 = [f"model._target_={CAUSAL_LM_TARGET}", "+model.config.model_type=gpt2"]
MUP = ["model.parametrization=mup", "model.base_width=160"]
SEPARATE = ["topology=identity", "topology.streams=separate"]


def workers(num_workers: int, name: str = "one_peer_exponential") -> list[str]:
    """Return the overrides of a packed run with one sequence per worker."""
    sizes = [f"topology.num_workers={num_workers}", f"training.batch_tokens={num_workers * 1024}"]
    return [*PACKED, *sizes, "training.micro_batch_size=1", f"topology.name={name}"]


# Overrides that violate exactly one rule, and the key, value or fix that the message must contain.
VIOLATIONS: list[tuple[list[str], str]] = [
    ([*PACKED, "+callbacks.idle._target_=llama_c4.Callback"], "Select topology=sync"),
    (["model._target_=tests.custom_models.Nano", "runtime.recompute=true"], "runtime.recompute=false"),
    ([*GPT2, "+model.config.vocab_size=50257"], "model.config.vocab_size=50257"),
    ([*GPT2, "+model.config.n_positions=512"], "raise model.config.n_positions"),
    ([*PACKED, "training.ema_half_life=0.05"], "training.ema_half_life=null"),
    (["evaluation.weights=ema"], "training.ema_half_life=0.05"),
    (["run.debug=true", "runtime.processes=2"], "runtime.processes=1"),
    (["run.debug=true", "runtime.attention=flex", "runtime.compile=true"], "runtime.attention=auto"),
    (["model.head_init_std=0"], "model.tie_embeddings=false"),
    (MUP[:1], "Set model.base_width"),
    (MUP[1:], "model.base_width=null or model.parametrization=mup"),
    ([*MUP, "model.base_depth=4"], "model.parametrization=completep"),
    (["model.parametrization=completep", MUP[1]], "Set model.base_depth"),
    ([*MUP, "optim=sgd"], "optim=sgd"),
    ([*MUP, "optim=speedrun"], "model.parametrization=standard"),
    (["model=speedrun_tiny", MUP[0]], "applies only to llama"),
    (["training.tokens_per_parameter=null"], "training.total_tokens=NUMBER"),
    (["training.tokens_per_parameter=2", "training.total_tokens=9"], "all but one"),
    (["training.epoch_tokens=1024000", "training.epoch_updates=1"], "all but one"),
    (["training.epoch_tokens_per_parameter=null"], "training.epoch_tokens=NUMBER"),
    (["lr_schedule.warmup_fraction=0.1", "lr_schedule.warmup_steps=4"], "all but one"),
    (["lr_schedule.warmup_steps=null"], "lr_schedule.warmup_fraction=NUMBER"),
    (["data.fixed_tokens=131072", "data.passes=2"], "data.passes=1"),
    (["model.num_heads=7"], "model.num_heads to one of 4, 5, 8"),
    (["model.hidden_size=15", "model.num_heads=5"], "an even model.hidden_size"),
    (["model.hidden_size=15", "model.num_heads=15"], "an even model.hidden_size"),
    (["model.document_end=32000"], "model.vocab_size=32000"),
    (["model.segment_cap=512"], "model.document_end to the cache's eos_id, or"),
    (["model.document_end=2", "model.segment_cap=1024"], "model.segment_cap=1024"),
    (["model.window_blocks=[1,1,1,1,1,1,1,1,1]"], "at most 8"),
    (["model.window_blocks=[8,9]"], "has no effect with model.context_length=1024"),
    ([*PACKED, "evaluation.forward_tolerance=0.1"], "evaluation.forward_tolerance=null"),
    (["training.batch_tokens=500000"], "training.batch_tokens=499712 or 500736"),
    (["training.batch_tokens=10"], "training.batch_tokens=1024"),
    ([*PACKED, "training.batch_tokens=133120"], "Set training.batch_tokens=131072 or 135168."),
    ([*PACKED, "training.batch_tokens=7"], "Set training.batch_tokens=4096."),
    ([*PACKED, "topology.num_workers=3"], "training.batch_tokens=129024 or 132096"),
    (["topology=identity", "training.batch_tokens=500000"], "training.batch_tokens=499712 or"),
    (
        [*PACKED, "data.fixed_tokens=131072"],
        "data.fixed_tokens=null",
    ),
    ([*PACKED, "topology.streams=shared"], "topology.streams=split or topology.name=identity"),
    (
        [*PACKED, "topology.streams=separate", "runtime.seed=[1,2,3,4]"],
        "topology.streams=split or topology.name=identity",
    ),
    (["data.fixed_tokens=1000"], "data.fixed_tokens=1024"),
    (["data.fixed_tokens=65536"], "65536 is the full batch"),
    (["evaluation.sampled_train_tokens=9"], "evaluation.sampled_train_tokens=1024 or more"),
    (["evaluation.sample_blocks=9"], "evaluation.sample_blocks=null"),
    (["data=fineweb10b"], "data=tokens"),
    (["model=speedrun", "model.document_begin=60000"], "eos_id"),
    (["experiment=speedrun", "model.document_begin=0"], "data.document_begin=50256"),
    (["model=speedrun", "topology=identity", "optim=adamw", "optim.lr=1e-3"], "topology=sync or model=20m"),
    (["trainer=full_batch", "training.batch_tokens=8192"], "Remove training.batch_tokens"),
    (
        [
            "trainer=full_batch",
            "data.fixed_tokens=null",
            "training.batch_tokens=8192",
            "evaluation.sampled_train_tokens=null",
        ],
        "data.fixed_tokens=NUMBER",
    ),
    (["trainer=full_batch", "topology=identity"], "topology=sync or trainer=stochastic"),
    ([*PACKED, "runtime.processes=3"], "1, 2, 4"),
    (SEPARATE, "runtime.seed=[42,43,44,45] or topology.streams=shared"),
    (["topology=identity", "runtime.seed=[1,2,3,4]"], "runtime.seed=1, or"),
    ([*PACKED, "runtime.seed=[7,8]"], "topology.name=identity topology.streams=separate"),
    ([*PACKED, "runtime.seed=[]"], "runtime.seed=NUMBER"),
    (["optim.lr=[1,2]"], "topology=packed4_awc"),
    (["optim.lr=[1]", "runtime.seed=[1,2]"], "optim.lr=[1.0], runtime.seed=[1,2]:"),
    ([*PACKED, "optim.lr=[1,2]"], "optim.lr=[1.0,2.0] (length 2):"),
    (["topology=identity", "optim.lr=[1,2]"], "or set topology.num_workers=2"),
    ([*PACKED, "optim.lr=[]"], "4 entries"),
    (
        [*PACKED, "optim.beta1=[0]", "optim.beta2=[0,0,0,0]", "optim.eps=[1]", "optim.grad_clip=[1,null]"],
        "optim.beta1=[0.0] (length 1), optim.eps=[1.0] (length 1), optim.grad_clip=[1.0,null] (length 2):",
    ),
    ([*PACKED, "optim=accum_adamw", "optim.weight_decay=[0,0,0]"], "topology.num_workers=4"),
    ([*SEPARATE, "runtime.seed=[1,2,3,4,5]"], "runtime.seed=[1,2,3,4,5] (length 5)"),
    (workers(5, "reciprocal_ring"), "topology.num_workers=4 or 6, or topology.name=one_peer_r"),
    (workers(6, "reciprocal_exponential"), "topology.num_workers=4 or 8, or topology.name=one"),
    (workers(1023, "reciprocal_exponential"), "topology.num_workers=512 or 1024"),
    ([*PACKED, "topology.name=random_matching"], "topology.matching_seed=NUMBER"),
    ([*PACKED, "topology.matching_seed=0"], "=null or topology.name=random_matching"),
    ([*PACKED, "topology.name=matrix"], "topology.matrix_file=FILE.json"),
    (["topology=identity", "topology.matrix_file=w.json"], "=null or topology.name=matrix"),
    (
        ["topology=adaptive_consensus", "topology.name=identity"],
        "topology.adaptive_consensus=null or another topology.name",
    ),
    (["topology=identity", "topology.local_steps=2"], "topology.local_steps=1 or another topology.name"),
    ([*PACKED, "topology.local_steps=2"], "topology.local_steps=2: a round mixes after"),
    ([*PACKED, "topology.rule._target_=my.rule"], "topology.scheme=atc"),
    (["topology=diloco", "topology.rule._target_=my.rule"], "topology.outer=null"),
    (["topology=identity", "topology.rule._target_=my.rule"], "topology=custom"),
    (["topology=diloco", "topology.scheme=awc"], "Set topology.scheme=atc"),
    (["topology=identity", "evaluation.per_worker=false"], "leaves nothing to evaluate"),
    (["evaluation.per_worker=true"], "evaluation.per_worker=auto"),
    ([*PACKED, "dynamics=basic"], "dynamics=off"),
    ([*PACKED, "dynamics.on_event=[line]"], "dynamics.line:"),
    (["data=tokens", "data.files=tokens", "data.longest_document=64"], "data.longest_document=null"),
    (["data.padded_rows=true", "data.longest_document=64"], "Set data.longest_document=null or"),
    (["data.padded_rows=true", "data.fixed_tokens=131072"], "Set data.fixed_tokens=null or"),
    (["data.padded_rows=true", "evaluation.context_length=64"], "Set evaluation.context_length=null or"),
    (["data.padded_rows=true", *PACKED], "Set topology=sync or"),
    (["data.padded_rows=true", "dynamics=basic"], "Set dynamics=off or"),
    (["dynamics=archive"], "dynamics.token_losses=null or data.fixed_tokens=NUMBER"),
    (["training.checkpoint_policy=explicit"], "training.checkpoint_epochs=[1,2]"),
    (
        ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[]"],
        "training.checkpoint_epochs=[1,2]",
    ),
    (["training.checkpoint_every_epochs=7"], "training.checkpoint_policy=interval"),
    (["training.checkpoint_epochs=[1]"], "training.checkpoint_policy=explicit"),
    (
        ["training.checkpoint_policy=none", "training.checkpoint_every_epochs=7"],
        "training.checkpoint_every_epochs=null",
    ),
    (
        [
            "training.checkpoint_policy=interval",
            "training.checkpoint_every_epochs=1",
            "training.checkpoint_epochs=[1]",
        ],
        "training.checkpoint_epochs=null",
    ),
    (["training.extend=true"], "lr_schedule=wsd or constant"),
    (["training.init_from=a", "training.branch_from=b"], "a run has only one source"),
    ([f"training.source_digest={'a' * 64}"], "training.source_digest=null"),
    (
        ["training.extend=true", "lr_schedule=wsd", "lr_schedule.warmup_steps=null", "lr_schedule.warmup_fraction=0.1"],
        "lr_schedule.warmup_steps=NUMBER",
    ),
    (["training.extend=true", "lr_schedule=constant", "loader=v1"], "loader=v2"),
    (
        ["training.extend=true", "lr_schedule=constant", "topology=adaptive_consensus"],
        "topology.adaptive_consensus=null",
    ),
    (["training.extend=true", "lr_schedule=constant", "optim=speedrun"], "optim.rescaled_from=null"),
    (["run.name=.."], "run.name=..:"),
    (["run.name=" + "ü" * 101], "at most 200"),
    ([*DETERMINISTIC, "runtime.compile=true"], "runtime.compile=false or auto"),
    ([*DETERMINISTIC, "runtime.attention=math"], "runtime.attention=reference or auto"),
    ([*DETERMINISTIC, "runtime.attention=flash"], "runtime.attention=reference or auto"),
    ([*DETERMINISTIC, "runtime.optimizer_kernel=fused"], "runtime.optimizer_kernel=plain or auto"),
    ([*DETERMINISTIC, "runtime.optimizer_kernel=foreach"], "runtime.optimizer_kernel=plain or auto"),
    (["runtime.device=cpu", "runtime.attention=flash"], "runtime.attention=auto, math"),
    (["runtime.device=cpu", "runtime.attention=cudnn"], "runtime.attention=auto, math"),
    (["runtime.device=cpu", "runtime.attention=efficient"], "runtime.attention=auto, math"),
    (["runtime.device=cpu", "runtime.attention=flex"], "runtime.attention=auto, math"),
    (["runtime.compile=false", "runtime.attention=flex"], "runtime.compile=true or"),
    (["runtime.precision=float64", "runtime.attention=flex"], "runtime.precision=bfloat16"),
    (["runtime.precision=float32", "runtime.attention=flash"], "runtime.precision=bfloat16"),
    (["runtime.precision=float64", "runtime.attention=efficient"], "runtime.precision=bfloat16"),
    (["runtime.compile=false", "runtime.compile_mode=max-autotune"], "runtime.compile_mode=default"),
    (["runtime.device=cpu", "runtime.compile_mode=max-autotune"], "runtime.compile=true"),
    (["runtime.cuda_graph=true", "runtime.device=cpu"], "runtime.device=cpu"),
    (["runtime.cuda_graph=true", "runtime.deterministic=true"], "runtime.deterministic=true"),
    (["runtime.cuda_graph=true", "runtime.processes=2"], "runtime.cuda_graph=false"),
    ([*DETERMINISTIC, "runtime.compile_mode=max-autotune"], "runtime.compile_mode=default"),
    (["optim=accum_adamw", "runtime.optimizer_kernel=fused"], "auto, foreach or plain"),
    (["optim=muon", "runtime.optimizer_kernel=fused"], "auto, foreach or plain"),
    ([*PACKED, "optim=soap", "runtime.processes=2"], "runtime.processes=1"),
    (["topology=identity", "optim._target_=torch.optim.Muon", "runtime.cuda_graph=true"], "runtime.cuda_graph=false"),
    ([*PACKED, "runtime.processes=3"], "1, 2, 4"),
    (["optim=anvil", "optim.momentum_cooldown_start=900"], "both to null"),
    (["optim=normuon", "optim.momentum_cooldown_steps=9"], "both to null"),
    (
        ["optim=normuon", "optim.momentum_cooldown_start=299", "optim.momentum_cooldown_steps=50"],
        "optim.momentum_cooldown_start to at least 300",
    ),
    (["data.loader=v1"], "with loader=v1"),
    (["data.shuffle_group_size=null"], "data.shuffle_group_size=NUMBER"),
    (["data.buffer_size_mib=64"], "data.buffer_size_mib=null"),
    (["loader=v1", "data.buffer_size_mib=null"], "data.buffer_size_mib=NUMBER"),
    (["loader=v1", "data.shuffle_group_size=2"], "data.shuffle_group_size=null"),
    (["loader=v1", "data.prefetch=true"], "data.prefetch=false"),
    (["data.tokenizer=train", f"data.tokenizer_revision={'a' * 40}"], "Remove the revision"),
    (["data=sample", "data.tokenizer_revision=main"], "Remove the revision"),
    (["data=files", "data.validation_files=test.txt"], "data.tokenizer=RUN"),
    (["data=files", "data.validation_files=t", "data.tokenizer=t.json", "data.longest_document=9"], "Remove it"),
    (["data=c4_files"], "data.files=FOLDER"),
    (["data=files"], "data.files=FOLDER"),
    (["data=markov", "data.successors=32000"], "at most 31999"),
]


@pytest.mark.parametrize(("overrides", "expected"), VIOLATIONS, ids=lambda x: str(x)[:50])
def test_violated_rule_suggests_a_fix(overrides: list[str], expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert expected in str(caught.value) and len(caught.value.messages) == 1


def unpin_saved_tokenizer() -> RunConfig:
    """Set a branch in a saved config. Only composition replaces a branch by its commit."""
    return parse_config(SAVED, ["data.tokenizer_revision=main"], source=Path("config.yaml"))


def test_a_saved_config_needs_the_commit_of_its_tokenizer() -> None:
    with pytest.raises(ConfigError, match="commit hash"):
        unpin_saved_tokenizer()


@pytest.mark.slow
def test_every_rule_message_is_covered_by_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    reached = set()

    def record_yield(frame, event, value):
        if event == "return" and value is not None:
            reached.add((frame.f_code.co_filename, frame.f_lineno))

    def record_lines(config: RunConfig, **_: object) -> list[str]:
        sys.setprofile(record_yield)
        try:
            return [*check_rules(config), *rules.check_debug_launcher([config])]
        finally:
            sys.setprofile(None)

    monkeypatch.setattr(validate, "check_rules", record_lines)
    for overrides, _ in VIOLATIONS:
        with pytest.raises(ConfigError):
            compose_config(overrides)
    with pytest.raises(ConfigError):
        unpin_saved_tokenizer()
    too_long = compose_config(["evaluation.context_length=2048"])  # only training and tasks reject it
    sys.setprofile(record_yield)
    try:
        assert list(rules.check_evaluation_length(too_long))
    finally:
        sys.setprofile(None)
    for file in (rules.__file__, worker_rules.__file__, schema.data.__file__):
        yields = [node.lineno for node in ast.walk(ast.parse(Path(file).read_text())) if isinstance(node, ast.Yield)]
        assert [line for line in yields if (file, line) not in reached] == []


VALID_AT_BOUNDARY = [
    [*MUP, "optim=sign"],
    ["training.tokens_per_parameter=null", "training.total_tokens=7"],
    ["lr_schedule.warmup_steps=0"],
    ["model.hidden_size=16", "model.num_heads=8"],
    ["model.context_length=7", "training.batch_tokens=21"],
    [*PACKED, "training.batch_tokens=4096", "training.micro_batch_size=1"],
    ["topology=identity", "training.micro_batch_size=7"],
    ["topology=identity", "training.batch_tokens=3072", "training.micro_batch_size=2"],
    [*SEPARATE, "runtime.seed=[3,3,0,9223372036854775807]"],
    [*PACKED, "topology.name=identity", "evaluation.per_worker=true"],
    [*PACKED, "optim.lr=[1,2,3,4]", "optim.grad_clip=[null,1,null,2]", "optim.beta2=0.9"],
    [*workers(1), "optim.lr=[1]"],
    workers(1, "reciprocal_ring"),
    workers(1, "reciprocal_exponential"),
    workers(2, "reciprocal_ring"),
    workers(1024, "reciprocal_exponential"),
    workers(7),
    [*PACKED, "topology.name=random_matching", "topology.matching_seed=0"],
    [*PACKED, "topology.name=matrix", "topology.matrix_file=w.json"],
    ["evaluation.per_worker=false"],
    ["training.checkpoint_policy=interval"],
    ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=50"],
    ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[3,1,3]"],
    ["training.checkpoint_policy=none", "training.rescue.every_minutes=null"],
    ["training.extend=true", "lr_schedule=constant"],
    ["training.extend=true", "lr_schedule=wsd"],
    ["run.name=" + "ü" * 100],
    ["run.name=..."],
    ["runtime=deterministic"],
    [*DETERMINISTIC, "optim=accum_adamw"],
    [*DETERMINISTIC, "runtime.precision=float64", "runtime=cpu"],
    ["runtime=cpu", "runtime.attention=math", "runtime.compile=true", "runtime.compile_mode=max-autotune"],
    ["runtime.precision=float32", "runtime.attention=efficient"],
    ["runtime.precision=float32", "runtime.attention=flex", "model.document_end=2"],
    ["optim=accum_adamw", "runtime.optimizer_kernel=foreach"],
    ["optim=normuon", "optim.momentum_cooldown_start=300", "optim.momentum_cooldown_steps=50"],
    [*PACKED, "optim=sign", "optim.momentum=[0,0.5,0.9,0.9]"],
    ["loader=v1"],
    ["loader=v1", "data=markov"],
    ["data.tokenizer=my/tokenizer.json", "data.tokenizer_revision=null"],
    ["data.tokenizer='/my own/tokenizer.json'"],
    ["data.tokenizer=train"],
    ["data=c4_files", "data.files=/c4/c4-train.*.json.gz", "data.validation_files=/c4/v.json.gz"],
    [f"data.tokenizer={HUB}", f"data.tokenizer_revision={'a' * 40}", "model.vocab_size=32000"],
    ["data=markov", "data.successors=31999"],
]


@pytest.mark.parametrize("overrides", VALID_AT_BOUNDARY, ids=lambda x: " ".join(x)[:60])
def test_config_at_a_rule_boundary_is_valid(overrides: list[str]) -> None:
    assert check_rules(compose_config(overrides)) == []


def test_auto_settings_are_compatible_with_determinism() -> None:
    runtime = compose_config(DETERMINISTIC).runtime
    assert (runtime.compile, runtime.attention, runtime.optimizer_kernel) == ("auto", "auto", "auto")


@pytest.mark.parametrize(
    ("name", "local"),
    [
        ("tokenizer.json", True),
        ("a/b/", True),
        ("/t", True),
        ("../t", True),
        ("~/t", True),
        (HUB, False),
        ("gpt2", False),
    ],
)
def test_tokenizer_paths_are_distinguished_from_hub_names(name: str, local: bool) -> None:
    assert is_local_tokenizer(name) is local


def test_a_violation_is_dropped_only_if_its_rule_has_read_an_invalid_key() -> None:
    config = compose_config([])
    config = replace(config, training=replace(config.training, batch_tokens=1000))
    assert len(check_rules(config)) == len(check_rules(config, invalid_keys={"optim.lr", "model.num_heads"})) == 1
    for key in ("model.context_length", "model", "topology.name"):  # the message does not mention the topology
        assert check_rules(config, invalid_keys={key}) == []


@pytest.mark.slow
def test_recording_the_keys_changes_no_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    def compare(config: RunConfig, *, overridden: Collection[str], **_: object) -> list[str]:
        messages = check_rules(config, overridden=overridden)
        assert check_rules(config, overridden=overridden, invalid_keys={"unknown.key"}) == messages
        return messages

    monkeypatch.setattr(validate, "check_rules", compare)
    for overrides, _ in VIOLATIONS:
        with pytest.raises(ConfigError):
            compose_config(overrides)


@pytest.mark.parametrize(
    ("overrides", "is_reported"),
    [
        (["data=files", "data.files=${oc.env:LLAMA_C4_UNSET}"], False),
        (["data=files", "data.validation_files=${oc.env:LLAMA_C4_UNSET}"], False),
        (["data=c4_files", "data.files=''"], False),
        (["data=files", "model.vocab_size=0"], True),
    ],
)
def test_a_source_reports_missing_files_unless_it_has_read_an_invalid_key(overrides, is_reported):
    with pytest.raises(ConfigError) as error:
        compose_config(overrides)
    assert ("data.files=null" in str(error.value)) == is_reported
