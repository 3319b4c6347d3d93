"""Broken configurations: each is refused with its key, the value as typed, the rule and the way out."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from llama_c4.config.compose import compose_config
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import leaves, nullable_branches
from llama_c4.config.schema import RunConfig

ROOT = Path(__file__).resolve().parents[3]

# overrides → what the message must contain: key and value, then the way out.
BROKEN: list[tuple[list[str], list[str]]] = [
    (["optim.lr"], ["optim.lr: is not KEY=VALUE", "optim.lr=VALUE"]),
    (["50m"], ["50m", "model=50m"]),
    (["optim.lr", "=", "1e-3"], ["commas: optim.lr=1e-3"]),
    (["optim.lr=1e-3,", "2e-3", ",3e-3"], ["optim.lr=1e-3,2e-3,3e-3"]),
    (["model"], ["model: is not KEY=VALUE", "model=20m|50m"]),
    (["=5"], ["=5", "dotted key"]),
    (["optim..lr=1"], ["optim..lr=1", "optim.lr=0.001"]),
    (["model=60m"], ["model=60m", "20m, 50m, 90m, 250m, 500m", "did you mean model=50m or model=90m?"]),
    (["time=10"], ["time=10: there is no setting time; did you mean hydra.launcher.time?"]),
    (["launcher=slurm"], ["there is no setting launcher: the jobs of a sweep have one, as -m hydra/launcher="]),
    (["model=30M"], ["did you mean model=20m or model=50m?"]),
    (["model=20M"], ["did you mean model=20m?"]),
    (["model=1000m"], ["did you mean model=500m?"]),
    (["scheduler=exponential"], ["constant, cosine,"]),
    (["wandb=offline"], ["logging.wandb.mode"]),
    (["model=tiny\r"], ["model=tiny<CARRIAGE RETURN>", "Unix line endings"]),
    (["run.name=mine\r"], ["run.name=mine<CARRIAGE RETURN>", "Unix line endings"]),
    (["optim.lr=0.002\u00a0"], ["optim.lr=0.002<NO-BREAK SPACE>", "ASCII"]),
    (["optim.lr=\u22120.1"], ["optim.lr=<MINUS SIGN>0.1"]),
    (["experiment=mine"], ["files of your own are found with --config-dir=FOLDER"]),
    (["model=null"], ["model=null", "20m, 50m"]),
    (["optim=adam"], ["optim=adam", "adamw_b2_095", "did you mean optim=adamw?"]),
    (
        ["data=_text"],
        ["data=_text", "c4, c4_files, custom, dclm, files, fineweb10b, fineweb_edu, hub, markov, sample,"],
    ),
    (["experiment=dmo"], ["experiment=dmo", "did you mean experiment=demo?"]),
    (["optim.typo=1"], ["optim.typo=1", "there is no setting optim.typo"]),
    (["+optim.beta3=1"], ["optim.beta3=1", "did you mean optim.beta"]),
    (["lr=1"], ["lr=1", "did you mean optim.lr?"]),
    (["optim=speedrun", "optim.adam.value_embed.beta1=0"], ["did you mean optim.adam.value_embeds.beta1?"]),
    (["modle=50m"], ["modle=50m", "did you mean model?"]),
    (["optim.betas=[0.9,0.95]"], ["optim.betas=[0.9,0.95]", "optim.beta1 and optim.beta2"]),
    (["runtime.param_dtype=bfloat16"], ["runtime.param_dtype=bfloat16", "parameters are float32"]),
    (["optim.beta2=1"], ["optim.beta2=1", "of at least 0 and below 1", "leave it out for 0.98"]),
    (["optim.lr=-1e-3"], ["optim.lr=-1e-3", "of at least 0", "0.0056"]),
    (["optim.lr=nan"], ["optim.lr=nan", "finite"]),
    (["optim.lr=1e400"], ["optim.lr=1e400", "finite"]),
    (["optim.lr=inf"], ["optim.lr=inf", "finite"]),
    (["optim.lr=null"], ["optim.lr=null", "leave it out for 0.0056"]),
    (["optim.lr="], ["optim.lr= is not a finite number"]),
    (["optim.lr=fast"], ["optim.lr=fast", "a finite number"]),
    (["optim.lr=[1,2]"], ["optim.lr=[1.0,2.0]", "topology.name=sync", "set a single value"]),
    (["optim.lr={a:1}"], ["optim.lr={a:1}", "a finite number"]),
    (["optim.lr=(("], ["optim.lr=((", "cannot be read", "optim.lr=VALUE"]),
    (["optim.lr.x=1"], ["optim.lr.x=1", "optim.lr is a single value"]),
    (["training.rescue=5"], ["training.rescue=5", "training.rescue.every_minutes"]),
    (["optim.eps=0"], ["optim.eps=0", "above 0"]),
    (["optim.grad_clip=0"], ["optim.grad_clip=0", "above 0 or null"]),
    (["optim=accum_adamw", "optim.window=0"], ["optim.window=0", "above 0", "leave it out for 4"]),
    (["optim=accum_adamw", "optim.window=true"], ["optim.window=true", "a whole number"]),
    (["optim=accum_adamw", "optim.window=2.5"], ["optim.window=2.5", "a whole number"]),
    (["training.batch_tokens=131072.5"], ["training.batch_tokens=131072.5", "whole number"]),
    (["training.total_tokens=4.1B"], ["training.total_tokens=4.1B", "set training.total_tokens=4100000000"]),
    (["training.total_tokens=1.5M"], ["training.total_tokens=1.5M", "set training.total_tokens=1500000"]),
    (["training.total_tokens=65,536"], ["type training.total_tokens=65536, or add -m"]),
    (["lr_schedule.warmup_steps=-1"], ["lr_schedule.warmup_steps=-1", "of at least 0"]),
    (["lr_schedule.warmup_steps=true"], ["lr_schedule.warmup_steps=true", "a whole number"]),
    (["lr_schedule.min_lr_ratio=1.5"], ["lr_schedule.min_lr_ratio=1.5", "at most 1"]),
    (["runtime.precision=bf16"], ["runtime.precision=bf16", "set runtime.precision=bfloat16"]),
    (["runtime.attention=flashy"], ["runtime.attention=flashy", "set runtime.attention=flash"]),
    (["runtime.compile=1"], ["runtime.compile=1", "true or false or auto"]),
    (["runtime.deterministic=yes"], ["runtime.deterministic=yes", "true or false"]),
    (["runtime.seed=1.5"], ["runtime.seed=1.5", "whole number"]),
    (["runtime.seed=-1"], ["runtime.seed=-1", "of at least 0", "set runtime.seed to such a value"]),
    (["runtime.seed=9223372036854775808"], ["runtime.seed=9223372036854775808", "at most 9223372036854775807"]),
    (["training.checkpoint_policy=all"], ["training.checkpoint_policy=all", "final, interval, explicit, none"]),
    (["training.checkpoint_epochs=[0]"], ["training.checkpoint_epochs=[0]", "above 0"]),
    (["training.checkpoint_epochs=[true]"], ["training.checkpoint_epochs=[true]", "a whole number"]),
    (["training.checkpoint_epochs=[-1]"], ["training.checkpoint_epochs=[-1]", "above 0"]),
    (["training.checkpoint_epochs=3"], ["training.checkpoint_epochs=3", "set training.checkpoint_epochs=[3]"]),
    (["logging.wandb.tags=a"], ["logging.wandb.tags=a", "set logging.wandb.tags=[a]"]),
    (["logging.wandb.mode=true"], ["logging.wandb.mode=true", "off, online, offline"]),
    (["run.name=a/b"], ["run.name=a/b", "no slash"]),
    (["run.name="], ["run.name= is not text that is not empty"]),
    (["data.revision=main"], ["data.revision=main", "40 hexadecimal digits"]),
    (["lr_schedule.decay_fraction=0.2"], ["lr_schedule.decay_fraction=0.2", "lr_schedule=wsd or lr_schedule=linear"]),
    (["lr_schedule=wsd", "lr_schedule.min_lr_ratio=0.1"], ["lr_schedule.min_lr_ratio=0.1", "lr_schedule=cosine"]),
    (["optim.window=3"], ["optim.window=3", "choose the variant with optim=accum_adamw"]),
    (["data=markov", "data.tokenizer=x.json"], ["data.tokenizer=x.json", "data=sample"]),
    (["lr_schedule.name=wsd"], ["lr_schedule.name=wsd", "choose the variant with lr_schedule=wsd"]),
    (["topology.name=complete"], ["topology.name=complete", "topology=packed4_awc topology.name=complete"]),
    (["topology.name=identity"], ["topology.name=identity", "choose the variant with topology=identity"]),
    (["topology=complete"], ["topology=complete", "type topology=packed4_awc topology.name=complete"]),
    (["topology=one_per_ring"], ["topology=one_per_ring", "topology=packed4_awc topology.name=one_peer_ring?"]),
    (["topology=hypercube"], ["topology=hypercube", "packed8_awc, sync", "topology.name=complete|one_peer_ring|"]),
    (["topology=packed4"], ["topology=packed4", "did you mean topology=packed4_"]),
    (["topology.num_workers=4"], ["topology.num_workers=4", "topology.name=sync", "topology=packed4_awc"]),
    (["topology.adaptive_consensus=null"], ["topology.adaptive_consensus=null", "topology=packed4_awc"]),
    (["preset.packed_epoch_tokens=8"], ["preset.packed_epoch_tokens=8", "set training.epoch_tokens"]),
    (["optim.name=lion"], ["optim.name=lion", "adamw, accum_adamw"]),
    (["preset.lr=0.1"], ["preset.lr=0.1", "set optim.lr"]),
    (["preset.batch_tokens=1"], ["preset.batch_tokens=1", "set training.batch_tokens"]),
    (["~optim.lr"], ["optim.lr=null", "a finite number"]),
    (["~topology"], ["~topology", "is required"]),
    (["model@other=20m"], ["model@other=20m", "type model=20m"]),
    (["trainer/kind=x"], ["trainer/kind=x", "the groups are"]),
    (["optim.lr=1e-3,1e-4"], ["optim.lr=1e-3,1e-4", "add -m"]),
    (["topology=packed4_awc", "optim.lr=1,2"], ["add -m", "one for each worker in brackets: optim.lr=[1,2]"]),
    (["model=20m,50m"], ["model=20m,50m", "add -m"]),
    (["optim.lr=choice(1,2)"], ["optim.lr=choice(1,2)", "add -m"]),
    (["optim.lr=range(1,3)"], ["optim.lr=range(1,3)", "add -m"]),
    (["run.name=a,b"], ["run.name=a,b", "-m", "run.name='\"a,b\"'"]),
    (["training.checkpoint_epochs=1,2"], ["training.checkpoint_epochs=1,2", "-m", "training.checkpoint_epochs=[1,2]"]),
    (
        ["data.cache_dir=${oc.env:NO_SUCH_VARIABLE}"],
        ["data.cache_dir=", "NO_SUCH_VARIABLE", "set data.cache_dir=VALUE"],
    ),
    (["model.name=${preset}"], ["model.name=", "no variant of model"]),
    (['optim.name=${"}'], ["optim.name=", "cannot be read"]),
    (["nothing=[2]", "nothing.here=1"], ["nothing.here=1"]),
    (["data.cache_dir=${nothing}"], ["data.cache_dir=", "nothing", "set data.cache_dir=VALUE"]),
    (["model=llama"], ["optim.lr has no value", "choose model=SIZE", "model.num_layers has no value"]),
    (["run.name=\udcff"], ["run.name=", "UTF-8"]),
    (["model.num_layers=" + "9" * 5000], ["model.num_layers=", "cannot be read"]),
    (["optim.lr=" + "[" * 3000], ["optim.lr=", "cannot be read"]),
]


SHARE, POWER = "topology.adaptive_consensus.start_frac", "topology.adaptive_consensus.p"
# The same beside topology=packed4_awc.
BROKEN_PACKED: list[tuple[list[str], list[str]]] = [
    (["topology.name=ring"], ["topology.name=ring", "it is one of complete, one_peer_ring,"]),
    (["topology.name=one_peer"], ["topology.name=one_peer", "did you mean topology.name=one_peer_ring?"]),
    (["topology.name=sync"], ["topology.name=sync", "choose the variant with topology=sync"]),
    (["topology.name=null"], ["topology.name is missing", "matrix, identity"]),
    (["topology.scheme=act"], ["topology.scheme=act", "one of awc, atc", "leave it out for awc"]),
    (["topology.num_workers=0"], ["topology.num_workers=0", "above 0", "leave it out for 4"]),
    (["topology.num_workers=2000"], ["topology.num_workers=2000", "at most 1024"]),
    (["topology.matching_seed=-1"], ["topology.matching_seed=-1", "at least 0"]),
    ([f"{POWER}=1"], [f"{SHARE} has no value", "at most 1", f"set {SHARE}=VALUE"]),
    (["topology.adaptive_consensus={start_frac:0.5}"], [f"{POWER} has no value", f"set {POWER}=VALUE"]),
    (["topology.adaptive_consensus={start:0.5,p:1}"], ["topology.adaptive_consensus.start:", f"did you mean {SHARE}"]),
    (["topology.adaptive_consensus.q=1"], ["topology.adaptive_consensus.q=1", f"did you mean {POWER}"]),
    (["topology.adaptive_consensus={start_frac:2,p:1}"], [f"{SHARE}=2 is not", "at most 1", f"set {SHARE} to such a"]),
    (["topology.adaptive_consensus={start_frac:0,p:x}"], [f"{POWER}=x is not", "at least 0"]),
    (["topology.adaptive_consensus={start_frac:nan,p:1}"], [f"{SHARE}=nan is not a finite number"]),
    (
        ["topology.adaptive_consensus=5"],
        ["topology.adaptive_consensus=5", "set topology.adaptive_consensus={start_frac:V"],
    ),
    (["topology.adaptive_consensus=[1]"], ["topology.adaptive_consensus=[1]", "neither null nor keys"]),
    (
        ["topology.adaptive_consensus={start_frac:0.5,p:1}", f"{POWER}=2"],
        [f"{POWER}=2: topology.adaptive_consensus={{start_frac:0.5,p:1}} sets it as well", "remove one"],
    ),
    (
        ["optim.lr=[1,2,3,-4]"],
        ["optim.lr=[1,2,3,-4]", "entry 4 is -4", "at least 0, or a list", "leave it out for 0.008"],
    ),
    (["optim.lr=[1,nan,3,4]"], ["optim.lr=[1,nan,3,4]", "entry 2 is nan", "a finite number"]),
    (["optim.lr=[1,two,3,4]"], ["optim.lr=[1,two,3,4]", "entry 2 is two"]),
    (["optim.lr=[[1],2,3,4]"], ["optim.lr=[[1],2,3,4]", "entry 1 is [1]"]),
    (["optim.lr=[true,2,3,4]"], ["optim.lr=[true,2,3,4]", "entry 1 is true"]),
    (["optim.lr=[null,2,3,4]"], ["optim.lr=[null,2,3,4]", "entry 1 is null"]),
    (["optim.beta1=[0.9,0.9,0.9,1.0]"], ["optim.beta1=[0.9,0.9,0.9,1.0]", "entry 4 is 1.0", "below 1"]),
    (["optim.eps=[0,1,1,1]"], ["optim.eps=[0,1,1,1]", "entry 1 is 0", "above 0"]),
    (["optim.grad_clip=[null,0,1,1]"], ["optim.grad_clip=[null,0,1,1]", "entry 2 is 0", "above 0 or null"]),
    (["optim.lr=[]"], ["optim.lr=[] (length 0)", "topology.num_workers=4", "give 4 entries, or a single value"]),
    (["optim.lr=fast"], ["optim.lr=fast", "set optim.lr to such a value", "leave it out for 0.008"]),
    (["runtime.seed=[1,2,3.5,4]"], ["runtime.seed=[1,2,3.5,4]", "entry 3 is 3.5", "a whole number"]),
]


@pytest.mark.parametrize(("overrides", "parts"), BROKEN_PACKED, ids=lambda x: str(x)[:60])
def test_a_broken_packed_configuration_makes_one_message(overrides: list[str], parts: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["topology=packed4_awc", *overrides])
    assert [part for part in parts if part not in str(caught.value)] == [] and len(caught.value.faults) == 1


def test_every_wrong_value_of_a_branch_that_may_be_null_is_named() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["topology=packed4_awc", f"{SHARE}=2", f"{POWER}=x", "training.batch_tokens=7"])
    assert [fault.split(" ")[0] for fault in caught.value.faults] == [
        f"{SHARE}=2",
        f"{POWER}=x",
        "training.batch_tokens=7",
    ]


@pytest.mark.parametrize(("overrides", "parts"), BROKEN, ids=lambda x: str(x)[:60] if isinstance(x, list) else None)
def test_a_broken_configuration_is_refused_with_key_value_and_way_out(overrides: list[str], parts: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert [part for part in parts if part not in str(caught.value)] == []


def test_one_model_is_offered_no_value_for_each_worker() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["optim.lr=1e-3,1e-4"])
    assert str(caught.value).endswith("this is one run; add -m to run one job per value")


@pytest.mark.parametrize("overrides", [b[0] for b in BROKEN if len(b[0]) == 1 and b[0][0] != "model=llama"])
def test_one_fault_makes_one_message(overrides: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert len(caught.value.faults) == 1


KEYS = st.sampled_from(
    [*leaves(), *group_choices(), *nullable_branches(), "hydra.verbose", "preset.lr", "optim", "nothing.here"]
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


@given(st.lists(st.one_of(st.tuples(KEYS, VALUES).map("=".join), st.text()), max_size=4))
@settings(deadline=None, max_examples=150)
def test_whatever_is_typed_is_a_configuration_or_a_message(overrides: list[str]) -> None:
    with contextlib.suppress(ConfigError):
        assert isinstance(compose_config(overrides), RunConfig)


def test_faults_of_every_kind_are_listed_at_once() -> None:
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
    assert named == [] and text.startswith("10 faults in the configuration:")


def test_a_rule_says_nothing_about_a_value_that_is_faulty_itself() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["training.tokens_per_parameter=null", "training.total_tokens=many"])
    assert [fault.split(" ")[0] for fault in caught.value.faults] == ["training.total_tokens=many"]


def test_a_choice_that_does_not_exist_makes_no_faults_of_its_keys() -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(["lr_schedule=wds", "lr_schedule.decay_fraction=0.1", "data=smaple", "data.document_bytes=9"])
    assert len(caught.value.faults) == 2


def test_a_topology_that_does_not_exist_makes_no_faults_of_what_it_would_bring() -> None:
    with pytest.raises(ConfigError) as caught:
        typed = ["topology.num_workers=5", "topology.adaptive_consensus=null", "optim.lr=[1,2,3,4,5]"]
        more = ["training.total_tokens=1024000", "training.epoch_tokens=1024", "evaluation.per_worker=true"]
        compose_config(["topology=packed5", *typed, *more])
    assert len(caught.value.faults) == 1


def test_faults_of_a_yaml_file_are_listed_like_those_of_the_command_line(tmp_path: Path) -> None:
    copy_of_the_config_part(tmp_path, conf=tmp_path / "conf")
    experiment = "# @package _global_\noptim:\n  typo: 1\nrun:\n  name: 1E234\nextra:\n  a: {b: 2}\n"
    (tmp_path / "conf" / "experiment" / "odd.yaml").write_text(experiment)
    text = compose_in(tmp_path, "experiment=odd")
    assert "optim.typo" in text and "extra.a.b" in text and "run.name=" in text and "stands in quotes" in text


# The text of a file of one's own in conf/experiment → what the message must say.
BROKEN_FILES = {
    "scalar": ("# @package _global_\noptim: 5\n", "scalar.yaml: `optim: 5`: optim holds keys"),
    "group": ("model:\n", "`model: null`: model holds keys"),
    "choice": ("model: tiny\noptim.lr: 1\n", "write `defaults: [override /model: tiny]`"),
    "demo": ("experiment: demo\n", "write `defaults: [demo]`"),
    "build": ("defaults: [experiment: demo]\n", "write `- demo`"),
    "word": ("defaults: [model=tiny]\n", "write `- override /model: tiny`"),
    "slash": ("defaults:\n  - override model: tiny\n", "write `- override /model: tiny`"),
    "groups": ("defaults: [override /models: 20m]\n", "write `- override /model: 20m`"),
    "size": ("defaults: [override /model: 30m]\n", "did you mean model=20m or model=50m?"),
    "control": ("defaults: [override /control: fresh]\n", "type control=fresh in the command"),
    "map": ("defaults:\n  override /model: tiny\n", "defaults is a list"),
    "part": ("defaults: [tiny]\n", "cannot be composed: In 'experiment/part': Could not load 'experiment/tiny'"),
    "off": ("defaults: [override /dynamics: off]\n", "composed"),
    "dots": ("optim.lr: 1e-3\ntraining.total_tokens: 65536\noptim:\n  beta2: 0.9\n", "composed"),
    "twice": ("optim.lr: 1e-3\noptim:\n  lr: 2\n", "optim.lr is set twice"),
    "list": ("# @package _global_\n- 1\n", "list.yaml: holds no settings"),
    "text": ("# @package _global_\noptim: [\n", "line 3"),
    "quotes": (
        'logging:\n  log_every: "10"\n',
        'logging.log_every="10" is not a whole number above 0; it is text by its quotes',
    ),
    "place": ("optim:\n  lr: 0.1\n", "composed"),
    "empty": ("", "empty.yaml: holds no settings"),
    "nothing": ("# @package _global_\n", "composed"),
    "latin": ("# @package _global_\n# für später\n", "latin.yaml: line 2 is not UTF-8"),
}


def test_a_file_of_ones_own_that_is_no_configuration_is_refused_with_the_reason(tmp_path: Path) -> None:
    copy_of_the_config_part(tmp_path, conf=tmp_path / "conf")
    for name, (text, _) in BROKEN_FILES.items():
        (tmp_path / "conf" / "experiment" / f"{name}.yaml").write_text(text, encoding="latin-1")
    found = compose_in(tmp_path, *(f"experiment={name}" for name in BROKEN_FILES)).split("\0")
    for (_, part), said in zip(BROKEN_FILES.values(), found, strict=True):
        assert part in said, said


@pytest.mark.parametrize("place", ["conf", "llama_c4/conf"])
def test_the_yaml_files_are_found_beside_the_package_and_inside_an_installed_one(place: str, tmp_path: Path) -> None:
    copy_of_the_config_part(tmp_path, conf=tmp_path / place)
    assert compose_in(tmp_path, "model=50m") == "composed"


def copy_of_the_config_part(folder: Path, *, conf: Path) -> None:
    package = ROOT / "llama_c4"
    shutil.copytree(package / "config", folder / "llama_c4" / "config")
    shutil.copy(package / "__init__.py", folder / "llama_c4" / "__init__.py")
    shutil.copytree(ROOT / "conf", conf)
    shutil.copytree(ROOT / "sweeps", conf.parent / "sweeps")


def compose_in(folder: Path, *overrides: str) -> str:
    """What composing with each override alone says, in a process that finds the package in the folder."""
    code = (
        "from llama_c4.config.compose import compose_config\nfrom llama_c4.config.errors import ConfigError\n"
        "def said(override):\n"
        "    try:\n        compose_config([override]); return 'composed'\n"
        "    except ConfigError as error:\n        return str(error)\n"
        f"print(*map(said, {overrides!r}), sep='\\0')"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, check=True)
    return done.stdout.strip()
