"""Each invalid configuration is rejected with its key, the value as given, the expectation and a fix."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_nullable_sections, leaves
from llama_c4.config.schema import RunConfig
from llama_c4.run.compose import compose_config
from tests.config.package_copy import copy_config_package

# Overrides, and the fragments that the message must contain: the key and value, then the expectation or fix.
BROKEN: list[tuple[list[str], list[str]]] = [
    (["optim.lr"], ["optim.lr: expected KEY=VALUE", "optim.lr=VALUE"]),
    (["50m"], ["50m", "model=50m"]),
    (["optim.lr", "=", "1e-3"], ["commas: optim.lr=1e-3"]),
    (["optim.lr=1e-3,", "2e-3", ",3e-3"], ["optim.lr=1e-3,2e-3,3e-3"]),
    (["model"], ["model: expected KEY=VALUE", "model=20m|50m"]),
    (["=5"], ["=5", "dotted key"]),
    (["optim..lr=1"], ["optim..lr=1", "optim.lr=0.001"]),
    (["model=60m"], ["model=60m", "20m, 50m, 90m, 250m, 500m", "did you mean model=50m or model=90m?"]),
    (["time=10"], ["time=10: unknown setting; did you mean hydra.launcher.time?"]),
    (["launcher=slurm"], ["launcher=slurm: unknown", "-m hydra/launcher="]),
    (["model=30M"], ["did you mean model=20m or model=50m?"]),
    (["model=20M"], ["did you mean model=20m?"]),
    (["model=1000m"], ["did you mean model=500m?"]),
    (["scheduler=exponential"], ["constant, cosine,"]),
    (["wandb=offline"], ["logging.wandb.mode"]),
    (["model=tiny\r"], ["model=tiny<CARRIAGE RETURN>", "Unix line endings"]),
    (["run.name=mine\r"], ["run.name=mine<CARRIAGE RETURN>", "Unix line endings"]),
    (["optim.lr=0.002\u00a0"], ["optim.lr=0.002<NO-BREAK SPACE>", "ASCII"]),
    (["optim.lr=\u22120.1"], ["optim.lr=<MINUS SIGN>0.1"]),
    (["experiment=mine"], ["--config-dir=FOLDER"]),
    (["model=null"], ["model=null", "20m, 50m"]),
    (["optim=adam"], ["optim=adam", "adamw_b2_095", "did you mean optim=adamw?"]),
    (
        ["data=_text"],
        ["data=_text", "c4, c4_files, custom, dclm, files, fineweb10b, fineweb_edu, hub, markov, sample,"],
    ),
    (["experiment=dmo"], ["experiment=dmo", "did you mean experiment=demo?"]),
    (["optim.typo=1"], ["optim.typo=1", "unknown setting"]),
    (
        ["run.name=${hydra:job.override_dirname}", "data.cache_dir=caches/c4"],
        ["run.name=${hydra:job.override_dirname}", "data.cache_dir=caches/c4", "without a slash", "exclude_keys"],
    ),
    (["+rate=-3", "optim.lr=${rate}"], ["optim.lr=${rate}", "-3"]),
    (["+optim.beta3=1"], ["optim.beta3=1", "did you mean optim.beta"]),
    (["lr=1"], ["lr=1", "did you mean optim.lr?"]),
    (["optim=speedrun", "optim.adam.value_embed.beta1=0"], ["did you mean optim.adam.value_embeds.beta1?"]),
    (["modle=50m"], ["modle=50m", "did you mean model?"]),
    (["optim.betas=[0.9,0.95]"], ["optim.betas=[0.9,0.95]", "optim.beta1 and optim.beta2"]),
    (["runtime.param_dtype=bfloat16"], ["runtime.param_dtype=bfloat16", "runtime.precision=bfloat16"]),
    (["optim.beta2=1"], ["optim.beta2=1", ">= 0 and < 1", "default: 0.98"]),
    (["optim.lr=-1e-3"], ["optim.lr=-1e-3", ">= 0", "0.0056"]),
    (["optim.lr=nan"], ["optim.lr=nan", "finite"]),
    (["optim.lr=1e400"], ["optim.lr=1e400", "finite"]),
    (["optim.lr=inf"], ["optim.lr=inf", "finite"]),
    (["optim.lr=null"], ["optim.lr=null", "default: 0.0056"]),
    (["optim.lr="], ["optim.lr=: ", "a finite number"]),
    (["optim.lr=fast"], ["optim.lr=fast", "a finite number"]),
    (["optim.lr=[1,2]"], ["optim.lr=[1.0,2.0]", "topology.name=sync", "single value"]),
    (["optim.lr={a:1}"], ["optim.lr={a:1}", "a finite number"]),
    (["optim.lr=(("], ["optim.lr=((", "cannot parse", "optim.lr=VALUE"]),
    (["optim.lr.x=1"], ["optim.lr.x=1", "optim.lr is a single value"]),
    (["training.rescue=5"], ["training.rescue=5", "training.rescue.every_minutes"]),
    (["optim.eps=0"], ["optim.eps=0", "> 0"]),
    (["optim.grad_clip=0"], ["optim.grad_clip=0", "> 0 or null"]),
    (["optim=accum_adamw", "optim.window=0"], ["optim.window=0", "> 0", "default: 4"]),
    (["optim=accum_adamw", "optim.window=true"], ["optim.window=true", "an integer"]),
    (["optim=accum_adamw", "optim.window=2.5"], ["optim.window=2.5", "an integer"]),
    (["training.batch_tokens=131072.5"], ["training.batch_tokens=131072.5", "an integer"]),
    (["training.total_tokens=4.1B"], ["training.total_tokens=4.1B", "training.total_tokens=4100000000"]),
    (["training.total_tokens=1.5M"], ["training.total_tokens=1.5M", "training.total_tokens=1500000"]),
    (["training.total_tokens=65,536"], ["training.total_tokens=65536, or", "train -m"]),
    (["lr_schedule.warmup_steps=-1"], ["lr_schedule.warmup_steps=-1", ">= 0"]),
    (["lr_schedule.warmup_steps=true"], ["lr_schedule.warmup_steps=true", "an integer"]),
    (["lr_schedule.min_lr_ratio=1.5"], ["lr_schedule.min_lr_ratio=1.5", "<= 1"]),
    (["runtime.precision=bf16"], ["runtime.precision=bf16", "runtime.precision=bfloat16"]),
    (["runtime.attention=flashy"], ["runtime.attention=flashy", "runtime.attention=flash"]),
    (["runtime.compile=1"], ["runtime.compile=1", "true or false or auto"]),
    (["runtime.deterministic=yes"], ["runtime.deterministic=yes", "true or false"]),
    (["runtime.seed=1.5"], ["runtime.seed=1.5", "an integer"]),
    (["runtime.seed=-1"], ["runtime.seed=-1", ">= 0"]),
    (["runtime.seed=9223372036854775808"], ["runtime.seed=9223372036854775808", "<= 9223372036854775807"]),
    (["training.checkpoint_policy=all"], ["training.checkpoint_policy=all", "final, interval, explicit, none"]),
    (["training.checkpoint_epochs=[0]"], ["training.checkpoint_epochs=[0]", "> 0"]),
    (["training.checkpoint_epochs=[true]"], ["training.checkpoint_epochs=[true]", "an integer"]),
    (["training.checkpoint_epochs=[-1]"], ["training.checkpoint_epochs=[-1]", "> 0"]),
    (["training.checkpoint_epochs=3"], ["training.checkpoint_epochs=3", "training.checkpoint_epochs=[3]"]),
    (["logging.wandb.tags=a"], ["logging.wandb.tags=a", "logging.wandb.tags=[a]"]),
    (["logging.wandb.mode=true"], ["logging.wandb.mode=true", "off, online, offline"]),
    (["run.name=a/b"], ["run.name=a/b", "slash"]),
    (["run.name="], ["run.name=: ", "not empty"]),
    (["data.revision=main"], ["data.revision=main", "40 hexadecimal digits"]),
    (["lr_schedule.decay_fraction=0.2"], ["lr_schedule.decay_fraction=0.2", "lr_schedule=wsd or lr_schedule=linear"]),
    (["lr_schedule=wsd", "lr_schedule.min_lr_ratio=0.1"], ["lr_schedule.min_lr_ratio=0.1", "lr_schedule=cosine"]),
    (["optim.window=3"], ["optim.window=3", "Select optim=accum_adamw"]),
    (["data=markov", "data.tokenizer=x.json"], ["data.tokenizer=x.json", "data=sample"]),
    (["lr_schedule.name=wsd"], ["lr_schedule.name=wsd", "Select lr_schedule=wsd"]),
    (["topology.name=complete"], ["topology.name=complete", "topology=packed4_awc topology.name=complete"]),
    (["topology.name=identity"], ["topology.name=identity", "Select topology=identity"]),
    (["topology=complete"], ["topology=complete", "topology=packed4_awc topology.name=complete"]),
    (["topology=one_per_ring"], ["topology=one_per_ring", "topology=packed4_awc topology.name=one_peer_ring?"]),
    (["topology=hypercube"], ["topology=hypercube", "packed8_awc, sync", "topology.name=complete|one_peer_ring|"]),
    (["topology=packed4"], ["topology=packed4", "did you mean topology=packed4_"]),
    (["topology.num_workers=4"], ["topology.num_workers=4", "topology.name=sync", "topology=packed4_awc"]),
    (["preset.packed_epoch_tokens=8"], ["preset.packed_epoch_tokens=8", "training.epoch_tokens"]),
    (["optim.name=lion"], ["optim.name=lion", "adamw, accum_adamw"]),
    (["preset.lr=0.1"], ["preset.lr=0.1", "optim.lr"]),
    (["preset.batch_tokens=1"], ["preset.batch_tokens=1", "training.batch_tokens"]),
    (["~optim.lr"], ["optim.lr=null", "a finite number"]),
    (["~topology"], ["~topology", "is required"]),
    (["model@other=20m"], ["model@other=20m", "model=20m"]),
    (["trainer/kind=x"], ["trainer/kind=x", "lr_schedule"]),
    (["optim.lr=1e-3,1e-4"], ["optim.lr=1e-3,1e-4", "train -m"]),
    (["topology=packed4_awc", "optim.lr=1,2"], ["train -m", "optim.lr=[1,2]"]),
    (["model=20m,50m"], ["model=20m,50m", "train -m"]),
    (["optim.lr=choice(1,2)"], ["optim.lr=choice(1,2)", "train -m"]),
    (["optim.lr=range(1,3)"], ["optim.lr=range(1,3)", "train -m"]),
    (["run.name=a,b"], ["run.name=a,b", "-m", "run.name='\"a,b\"'"]),
    (["training.checkpoint_epochs=1,2"], ["training.checkpoint_epochs=1,2", "-m", "training.checkpoint_epochs=[1,2]"]),
    (
        ["data.cache_dir=${oc.env:NO_SUCH_VARIABLE}"],
        ["data.cache_dir=", "NO_SUCH_VARIABLE", "data.cache_dir=VALUE"],
    ),
    (["model.name=${preset}"], ["model.name=", "llama, speedrun"]),
    (['optim.name=${"}'], ["optim.name=", "cannot parse"]),
    (["nothing=[2]", "nothing.here=1"], ["nothing.here=1"]),
    (["data.cache_dir=${nothing}"], ["data.cache_dir=", "nothing", "data.cache_dir=VALUE"]),
    (["model=llama"], ["optim.lr has no value", "model=SIZE", "model.num_layers has no value"]),
    (["run.name=\udcff"], ["run.name=", "UTF-8"]),
    (["model.num_layers=" + "9" * 5000], ["model.num_layers=", "cannot parse"]),
    (["optim.lr=" + "[" * 3000], ["optim.lr=", "cannot parse"]),
]


SHARE, POWER = "topology.adaptive_consensus.start_frac", "topology.adaptive_consensus.p"
# Cases that are combined with topology=packed4_awc.
BROKEN_PACKED: list[tuple[list[str], list[str]]] = [
    (["topology.name=ring"], ["topology.name=ring", "one of complete, one_peer_ring,"]),
    (["topology.name=one_peer"], ["topology.name=one_peer", "did you mean topology.name=one_peer_ring?"]),
    (["topology.name=sync"], ["topology.name=sync", "Select topology=sync"]),
    (["topology.name=null"], ["topology.name is missing", "matrix, identity"]),
    (["topology.scheme=act"], ["topology.scheme=act", "one of awc, atc", "default: awc"]),
    (["topology.num_workers=0"], ["topology.num_workers=0", "> 0", "default: 4"]),
    (["topology.num_workers=2000"], ["topology.num_workers=2000", "<= 1024"]),
    (["topology.matching_seed=-1"], ["topology.matching_seed=-1", ">= 0"]),
    ([f"{POWER}=1"], [f"{SHARE} has no value", "<= 1", f"{SHARE}=VALUE"]),
    (["topology.adaptive_consensus={start_frac:0.5}"], [f"{POWER} has no value", f"{POWER}=VALUE"]),
    (["topology.adaptive_consensus={start:0.5,p:1}"], ["topology.adaptive_consensus.start:", f"did you mean {SHARE}"]),
    (["topology.adaptive_consensus.q=1"], ["topology.adaptive_consensus.q=1", f"did you mean {POWER}"]),
    (["topology.adaptive_consensus={start_frac:2,p:1}"], [f"{SHARE}=2: ", "<= 1"]),
    (["topology.adaptive_consensus={start_frac:0,p:x}"], [f"{POWER}=x: ", ">= 0"]),
    (["topology.adaptive_consensus={start_frac:nan,p:1}"], [f"{SHARE}=nan: expected a finite number"]),
    (
        ["topology.adaptive_consensus=5"],
        ["topology.adaptive_consensus=5", "topology.adaptive_consensus={start_frac:V"],
    ),
    (["topology.adaptive_consensus=[1]"], ["topology.adaptive_consensus=[1]", "null or a mapping"]),
    (
        ["topology.adaptive_consensus={start_frac:0.5,p:1}", f"{POWER}=2"],
        [f"{POWER}=2: conflicts with topology.adaptive_consensus={{start_frac:0.5,p:1}}", "Remove one"],
    ),
    (
        ["optim.lr=[1,2,3,-4]"],
        ["optim.lr=[1,2,3,-4]", "entry 4 is -4", ">= 0, or a list", "default: 0.008"],
    ),
    (["optim.lr=[1,nan,3,4]"], ["optim.lr=[1,nan,3,4]", "entry 2 is nan", "a finite number"]),
    (["optim.lr=[1,two,3,4]"], ["optim.lr=[1,two,3,4]", "entry 2 is two"]),
    (["optim.lr=[[1],2,3,4]"], ["optim.lr=[[1],2,3,4]", "entry 1 is [1]"]),
    (["optim.lr=[true,2,3,4]"], ["optim.lr=[true,2,3,4]", "entry 1 is true"]),
    (["optim.lr=[null,2,3,4]"], ["optim.lr=[null,2,3,4]", "entry 1 is null"]),
    (["optim.beta1=[0.9,0.9,0.9,1.0]"], ["optim.beta1=[0.9,0.9,0.9,1.0]", "entry 4 is 1.0", "< 1"]),
    (["optim.eps=[0,1,1,1]"], ["optim.eps=[0,1,1,1]", "entry 1 is 0", "> 0"]),
    (["optim.grad_clip=[null,0,1,1]"], ["optim.grad_clip=[null,0,1,1]", "entry 2 is 0", "> 0 or null"]),
    (["optim.lr=[]"], ["optim.lr=[] (length 0)", "topology.num_workers=4", "4 entries"]),
    (["optim.lr=fast"], ["optim.lr=fast", "a finite number", "default: 0.008"]),
    (["runtime.seed=[1,2,3.5,4]"], ["runtime.seed=[1,2,3.5,4]", "entry 3 is 3.5", "an integer"]),
]


@pytest.mark.parametrize(("overrides", "parts"), BROKEN_PACKED, ids=lambda x: str(x)[:60])
def test_invalid_packed_config_gives_one_message(overrides: list[str], parts: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["topology=packed4_awc", *overrides])
    assert [part for part in parts if part not in str(caught.value)] == [] and len(caught.value.messages) == 1


def test_every_invalid_value_of_a_nullable_section_is_named() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["topology=packed4_awc", f"{SHARE}=2", f"{POWER}=x", "training.batch_tokens=7"])
    assert [message.split(":")[0] for message in caught.value.messages] == [
        f"{SHARE}=2",
        f"{POWER}=x",
        "training.batch_tokens=7",
    ]


@pytest.mark.parametrize(("overrides", "parts"), BROKEN, ids=lambda x: str(x)[:60] if isinstance(x, list) else None)
def test_invalid_config_is_rejected_with_key_value_and_fix(overrides: list[str], parts: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert [part for part in parts if part not in str(caught.value)] == []
    if len(overrides) == 1 and overrides != ["model=llama"]:  # model=llama leaves several settings without a value
        assert len(caught.value.messages) == 1


@pytest.mark.parametrize(("key", "suggests_variable"), [("xyzzy", True), ("training.xyzzy", False)])
def test_a_variable_is_suggested_only_for_a_key_outside_every_section(key: str, suggests_variable: bool) -> None:
    with pytest.raises(ConfigError, match=f"{key}=1: unknown setting") as caught:
        compose_config([f"{key}=1"])
    assert (f"vars.{key}" in str(caught.value)) == suggests_variable


def test_per_worker_list_is_not_suggested_for_a_single_model() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["optim.lr=1e-3,1e-4"])
    assert "-m" in str(caught.value) and "[" not in str(caught.value)


KEYS = st.sampled_from(
    [*leaves(), *group_choices(), *get_nullable_sections(), "hydra.verbose", "preset.lr", "optim", "nothing.here"]
)
VALUES = st.one_of(
    st.text(),
    st.text("0123456789eE+-._"),
    st.text("[]{}(),'\"\\\\$:=a1 "),
    st.sampled_from(
        [
            "{start_frac:0.5,p:1}",
            "[1,2]",
            "packed4_awc",
            "complete",
            "${a}",
            "${oc.env:X}",
            "${preset}",
            "${model}",
            "${optim.lr}",
            "???",
            "nan",
            "-inf",
            "null",
            "true",
        ]
    ),
)


@pytest.mark.slow
@given(st.lists(st.one_of(st.tuples(KEYS, VALUES).map("=".join), st.text()), max_size=4))
@settings(deadline=None, max_examples=150)
def test_arbitrary_overrides_compose_or_raise_config_error(overrides: list[str]) -> None:
    with contextlib.suppress(ConfigError):
        assert isinstance(compose_config(overrides), RunConfig)


@pytest.mark.slow
def test_errors_of_every_kind_are_reported_together() -> None:
    overrides = [
        "no_equals",
        "model=60m",
        "preset.lr=1",
        "optim.typo=1",
        "optim.beta2=nan",
        "lr_schedule.decay_fraction=0.1",
        "lr_schedule.warmup_fraction=0.1",
        "lr_schedule.warmup_steps=1",
        "runtime.precision=bf16",
        "runtime.deterministic=true",
        "runtime.compile=true",
        "logging.log_every=1,2",
    ]
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    text = str(caught.value)
    named = [o for o in overrides if o not in text and o != "runtime.deterministic=true"]
    assert named == [] and text.startswith("10 errors")


def test_rules_ignore_values_that_are_already_invalid() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["training.tokens_per_parameter=null", "training.total_tokens=many"])
    assert [message.split(":")[0] for message in caught.value.messages] == ["training.total_tokens=many"]


@pytest.mark.slow
def test_unknown_choice_causes_no_errors_for_its_keys() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["lr_schedule=wds", "lr_schedule.decay_fraction=0.1", "data=smaple", "data.document_bytes=9"])
    assert len(caught.value.messages) == 2


@pytest.mark.slow
def test_unknown_topology_causes_no_errors_for_dependent_keys() -> None:
    with pytest.raises(ConfigError) as caught:
        workers = ["topology.num_workers=5", "topology.adaptive_consensus=null", "optim.lr=[1,2,3,4,5]"]
        budget = ["training.total_tokens=1024000", "training.epoch_tokens=1024", "evaluation.per_worker=true"]
        compose_config(["topology=packed5", *workers, *budget])
    assert len(caught.value.messages) == 1


@pytest.mark.slow
def test_errors_in_a_yaml_file_are_reported_together(tmp_path: Path) -> None:
    copy_config_package(tmp_path, conf=tmp_path / "conf")
    experiment = "# @package _global_\noptim:\n  typo: 1\nrun:\n  name: 1E234\nextra:\n  a: {b: 2}\n"
    (tmp_path / "conf" / "experiment" / "odd.yaml").write_text(experiment)
    text = compose_in(tmp_path, "experiment=odd")
    assert "optim.typo" in text and "extra.a.b" in text and "run.name=" in text and "quotes" in text


# Name of a file in conf/experiment → its text, and a fragment of the expected message.
BROKEN_FILES = {
    "scalar": ("# @package _global_\noptim: 5\n", "scalar.yaml: `optim: 5`: optim is a section"),
    "group": ("model:\n", "`model: null`: model is a section"),
    "choice": ("model: tiny\noptim.lr: 1\n", "write `defaults: [override /model: tiny]`"),
    "demo": ("experiment: demo\n", "write `defaults: [demo]`"),
    "build": ("defaults: [experiment: demo]\n", "write `- demo`"),
    "word": ("defaults: [model=tiny]\n", "write `- override /model: tiny`"),
    "slash": ("defaults:\n  - override model: tiny\n", "write `- override /model: tiny`"),
    "groups": ("defaults: [override /models: 20m]\n", "write `- override /model: 20m`"),
    "size": ("defaults: [override /model: 30m]\n", "did you mean model=20m or model=50m?"),
    "control": ("defaults: [override /control: fresh]\n", "control=fresh on the command line"),
    "map": ("defaults:\n  override /model: tiny\n", "must be a list"),
    "part": ("defaults: [tiny]\n", "cannot be composed: In 'experiment/part': Could not load 'experiment/tiny'"),
    "off": ("defaults: [override /dynamics: off]\n", "composed"),
    "dots": ("optim.lr: 1e-3\ntraining.total_tokens: 65536\noptim:\n  beta2: 0.9\n", "composed"),
    "twice": ("optim.lr: 1e-3\noptim:\n  lr: 2\n", "optim.lr is set twice"),
    "list": ("# @package _global_\n- 1\n", "list.yaml contains no settings"),
    "text": ("# @package _global_\noptim: [\n", "line 3"),
    "quotes": (
        'logging:\n  log_every: "10"\n',
        'logging.log_every="10": expected an integer > 0. The quotes',
    ),
    "place": ("optim:\n  lr: 0.1\n", "composed"),
    "empty": ("", "empty.yaml contains no settings"),
    "nothing": ("# @package _global_\n", "composed"),
    "latin": ("# @package _global_\n# für später\n", "latin.yaml: line 2 is not UTF-8"),
}


@pytest.mark.slow
def test_invalid_experiment_file_is_rejected_with_the_reason(tmp_path: Path) -> None:
    copy_config_package(tmp_path, conf=tmp_path / "conf")
    for name, (text, _) in BROKEN_FILES.items():
        (tmp_path / "conf" / "experiment" / f"{name}.yaml").write_text(text, encoding="latin-1")
    messages = compose_in(tmp_path, *(f"experiment={name}" for name in BROKEN_FILES)).split("\0")
    for (_, part), message in zip(BROKEN_FILES.values(), messages, strict=True):
        assert part in message, message


@pytest.mark.slow
@pytest.mark.parametrize("conf", ["conf", "llama_c4/conf"])
def test_yaml_files_are_found_in_a_checkout_and_an_installed_package(conf: str, tmp_path: Path) -> None:
    copy_config_package(tmp_path, conf=tmp_path / conf)
    assert compose_in(tmp_path, "model=50m") == "composed"


def compose_in(folder: Path, *overrides: str) -> str:
    """Compose each override separately, in a process that imports the package from `folder`. Return the messages."""
    code = (
        "from llama_c4.run.compose import compose_config\nfrom llama_c4.config.errors import ConfigError\n"
        "def outcome(override):\n"
        "    try:\n        compose_config([override]); return 'composed'\n"
        "    except ConfigError as error:\n        return str(error)\n"
        f"print(*map(outcome, {overrides!r}), sep='\\0')"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, check=True)
    return done.stdout.strip()
