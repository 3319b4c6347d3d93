"""Composition: presets, override precedence, parsing of values, and saved configurations."""

import dataclasses
import shutil
import warnings
from functools import reduce
from operator import attrgetter, getitem
from pathlib import Path

import hydra
import pytest
import yaml

from llama_c4.config.composition.hydra_files import get_version_base_kwargs, initialize_hydra
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_legacy_defaults
from llama_c4.config.identity import select_settings
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.run.compose import compose_config
from tests.tiers import release_after_first_case

# name: layers, hidden, heads, intermediate, lr, beta1, beta2, batch_tokens, micro_batch_size (published recipes).
PRESETS = {
    "20m": (8, 320, 5, 896, 0.0056, 0.9, 0.98, 131_072, 128),
    "50m": (10, 512, 8, 1408, 0.001, 0.9, 0.99, 32_768, 32),
    "90m": (14, 640, 10, 1792, 0.001, 0.9, 0.99, 32_768, 32),
    "250m": (20, 960, 15, 2560, 0.001, 0.9, 0.99, 8_192, 8),
    "500m": (24, 1280, 20, 3456, 0.001, 0.9, 0.99, 8_192, 8),
}
PARAMETERS = {"20m": 20_403_520, "50m": 48_507_392, "90m": 91_605_120, "250m": 251_943_360, "500m": 516_814_080}


@pytest.mark.parametrize("size", PRESETS)
def test_model_size_sets_its_shape_and_recipe(size: str) -> None:
    c = compose_config([f"model={size}"])
    m, o, t = c.model, c.optim, c.training
    shape = (m.num_layers, m.hidden_size, m.num_heads, m.intermediate_size)
    assert (*shape, o.lr, o.beta1, o.beta2, t.batch_tokens, t.micro_batch_size) == PRESETS[size]


@pytest.mark.parametrize("size", PRESETS)
def test_a_size_has_the_published_number_of_parameters(size: str) -> None:
    assert num_parameters(compose_config([f"model={size}"])) == PARAMETERS[size]


def num_parameters(config: RunConfig) -> int:
    m = config.model
    d, f = m.hidden_size, m.intermediate_size
    return m.vocab_size * d + m.num_layers * (4 * d * d + 3 * d * f + 2 * d) + d


def test_size_independent_defaults_match_the_published_recipe() -> None:
    c = compose_config([])
    assert (c.optim.eps, c.optim.weight_decay, c.optim.grad_clip) == (1e-8, 0.1, 1.0)
    assert (c.model.vocab_size, c.model.context_length, c.model.rope_theta, c.model.norm_eps) == (
        32000,
        1024,
        1e4,
        1e-5,
    )
    assert (c.lr_schedule.name, c.lr_schedule.warmup_steps, c.lr_schedule.min_lr_ratio) == ("cosine", 312, 0.1)
    assert (c.training.tokens_per_parameter, c.training.epoch_tokens_per_parameter) == (20, 0.5)
    assert (c.runtime.seed, c.runtime.deterministic, c.evaluation.batch_size, c.logging.log_every) == (
        42,
        False,
        128,
        20,
    )
    assert (c.data.shuffle_group_size, c.training.checkpoint_policy) == (2, "final")


# choice: workers, scheme, lr, beta1, beta2, batch_tokens, micro_batch_size (published recipes).
PACKED_PRESETS = {
    "packed4_awc": (4, "awc", 0.008, 0.95, 0.99, 131_072, 32),
    "packed4_atc": (4, "atc", 0.0056, 0.9, 0.99, 131_072, 32),
    "packed8_awc": (8, "awc", 0.0056, 0.95, 0.999, 131_072, 16),
    "adaptive_consensus": (4, "awc", 0.0048, 0.9, 0.999, 32_768, 8),
}


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("choice", PACKED_PRESETS)
def test_packed_topology_sets_its_recipe_and_budget(choice: str, order: int) -> None:
    c = compose_config(["model=20m", f"topology={choice}"][::order])
    w, o, t = c.topology, c.optim, c.training
    actual = (w.num_workers, w.scheme, o.lr, o.beta1, o.beta2, t.batch_tokens, t.micro_batch_size)
    assert actual == PACKED_PRESETS[choice]
    assert (w.name, w.streams, w.matching_seed, w.matrix_file) == ("one_peer_exponential", "split", None, None)
    budget = (t.tokens_per_parameter, t.total_tokens, t.epoch_tokens_per_parameter, t.epoch_tokens)
    assert budget == (None, 408_068_096, None, 10_207_232)
    assert (o.eps, o.weight_decay, o.grad_clip, c.runtime.seed) == (1e-8, 0.1, 1.0, 42)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("choice", PACKED_PRESETS)
@pytest.mark.parametrize("size", ["50m", "90m", "250m", "500m", "tiny"])
def test_other_sizes_keep_their_own_recipe_when_packed(size: str, choice: str) -> None:
    unpacked, packed = compose_config([f"model={size}"]), compose_config([f"model={size}", f"topology={choice}"])
    assert (packed.optim, packed.training.batch_tokens) == (unpacked.optim, unpacked.training.batch_tokens)
    share = packed.training.micro_batch_size * packed.topology.num_workers * packed.model.context_length
    assert share == packed.training.batch_tokens


@pytest.mark.parametrize("raw", ["runtime=cpu", "training.batch_tokens=65536", "topology.num_workers=8"])
def test_packed_micro_batch_is_derived_from_the_batch(raw: str) -> None:
    c = compose_config(["topology=packed4_awc", raw])
    assert c.training.micro_batch_size * c.topology.num_workers * 1024 == c.training.batch_tokens


def test_adaptive_consensus_begins_at_half_of_the_updates_with_power_one() -> None:
    adaptive = compose_config(["topology=adaptive_consensus"]).topology.adaptive_consensus
    assert (adaptive.start_frac, adaptive.p) == (0.5, 1)
    assert compose_config(["topology=packed4_awc"]).topology.adaptive_consensus is None


@pytest.mark.slow
@pytest.mark.parametrize("size", [*PRESETS, "tiny"])
def test_packed_budget_is_divisible_among_eight_workers(size: str) -> None:
    solo = compose_config([f"model={size}"])
    length, parameters = solo.model.context_length, num_parameters(solo)
    total = -(-20 * parameters // length) // 8 * 8
    epoch = -(-parameters // (2 * length))
    overrides = ["topology.num_workers=8", f"training.batch_tokens={8 * length}", "training.micro_batch_size=1"]
    training = compose_config([f"model={size}", "topology=packed8_awc", *overrides]).training
    assert (training.total_tokens, training.epoch_tokens) == (total * length, -(-epoch // 8) * 8 * length)


@pytest.mark.slow
def test_independent_workers_keep_the_recipe_of_the_size() -> None:
    solo, workers = compose_config(["model=50m"]), compose_config(["model=50m", "topology=identity"])
    assert (workers.optim, workers.training, workers.runtime) == (solo.optim, solo.training, solo.runtime)
    topology = workers.topology
    assert (topology.name, topology.num_workers, topology.streams) == ("identity", 4, "shared")


@pytest.mark.parametrize(
    ("overrides", "key", "value"),
    [
        (["optim=adamw_b2_098"], "optim.beta2", 0.98),
        (["optim=adamw_b2_098"], "optim.lr", 0.008),
        (["optim.lr=0.001"], "optim.lr", 0.001),
        (["optim.lr=[1e-3,2e-3,3e-3,4e-3]"], "optim.lr", (1e-3, 2e-3, 3e-3, 4e-3)),
        (["optim.grad_clip=[1,null,2,null]"], "optim.grad_clip", (1.0, None, 2.0, None)),
        (["optim=accum_adamw", "optim.eps=[1e-8,1e-7,1e-6,1e-5]"], "optim.eps", (1e-8, 1e-7, 1e-6, 1e-5)),
        (["training.batch_tokens=8192", "training.micro_batch_size=2"], "training.micro_batch_size", 2),
        (["training.total_tokens=4096"], "training.total_tokens", 4096),
        (["training.total_tokens=null", "training.tokens_per_parameter=5"], "training.tokens_per_parameter", 5),
        (["topology.name=complete"], "topology.name", "complete"),
        (["topology.name=static_ring"], "topology.num_workers", 4),
        (["topology.adaptive_consensus={start_frac: 0.25, p: 2}"], "topology.adaptive_consensus.p", 2),
        (
            ["topology.adaptive_consensus.p=0", "topology.adaptive_consensus.start_frac=1"],
            "training.batch_tokens",
            131072,
        ),
        (["evaluation.per_worker=true"], "evaluation.per_worker", True),
    ],
)
def test_overrides_take_precedence_over_the_topology_preset(overrides: list[str], key: str, value: object) -> None:
    for ordered in (["topology=packed4_awc", *overrides], [*overrides, "topology=packed4_awc"]):
        assert attrgetter(key)(compose_config(ordered)) == value


@pytest.mark.parametrize("raw", ["{start_frac:0.5,p:1}", "{start_frac: 0.5, p: 1.0}", "{p:1,start_frac:0.5}"])
def test_section_as_a_mapping_equals_its_dotted_keys(raw: str) -> None:
    keys = ["topology.adaptive_consensus.start_frac=0.5", "topology.adaptive_consensus.p=1"]
    by_keys = compose_config(["topology=packed4_awc", *keys])
    assert compose_config(["topology=packed4_awc", f"topology.adaptive_consensus={raw}"]) == by_keys


def test_overriding_one_key_of_a_section_keeps_the_other() -> None:
    adaptive = compose_config(["topology=adaptive_consensus", "topology.adaptive_consensus.p=2"]).topology
    assert vars(adaptive.adaptive_consensus) == {"start_frac": 0.5, "p": 2}
    assert compose_config(["topology=adaptive_consensus", "topology.adaptive_consensus=null"]).topology == (
        compose_config(["topology=packed4_awc"]).topology
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        [],
        ["topology=packed4_atc"],
        ["topology.name=complete"],
        ["topology.name=identity"],
        ["topology=adaptive_consensus"],
        ["topology=identity"],
        ["topology=sync"],
        ["runtime=cpu"],
    ],
    ids=" ".join,
)
def test_the_packed_demo_has_the_recipe_and_the_budget_of_the_demo(overrides: list[str]) -> None:
    demo, packed = compose_config(["experiment=demo"]), compose_config(["experiment=demo_packed", *overrides])
    training = dataclasses.replace(demo.training, batch_tokens=4 * demo.training.batch_tokens)
    assert (packed.training, packed.optim, packed.model, packed.run.name) == (training, demo.optim, demo.model, None)
    assert packed.data == demo.data


@pytest.mark.slow
def test_packed_demo_is_packed_by_default() -> None:
    assert compose_config(["experiment=demo_packed"]).topology == compose_config(["topology=packed4_awc"]).topology
    assert compose_config(["topology=sync", "experiment=demo_packed"]).topology.name == "sync"


@pytest.mark.parametrize(
    ("overrides", "lr", "beta2", "batch_tokens"),
    [
        (["model=50m", "optim=adamw_b2_095"], 0.001, 0.95, 32_768),
        (["optim=adamw_b2_095", "model=50m"], 0.001, 0.95, 32_768),
        (["optim=adamw_b2_0999"], 0.0056, 0.999, 131_072),
        (["model=90m", "optim.beta2=0.9", "optim.lr=0.003"], 0.003, 0.9, 32_768),
        (["optim.lr=0.003", "model=90m"], 0.003, 0.99, 32_768),
        (["experiment=demo", "model=50m", "training.batch_tokens=4096"], 0.001, 0.99, 4096),
        (["optim=accum_adamw"], 0.0056, 0.98, 131_072),
    ],
)
def test_overrides_take_precedence_over_the_model_preset(
    overrides: list[str], lr: float, beta2: float, batch_tokens: int
) -> None:
    c = compose_config(overrides)
    assert (c.optim.lr, c.optim.beta2, c.training.batch_tokens) == (lr, beta2, batch_tokens)


@pytest.mark.slow
def test_value_override_takes_precedence_over_every_group() -> None:
    c = compose_config(["runtime=cpu", "training.micro_batch_size=9", "experiment=demo", "lr_schedule.warmup_steps=5"])
    assert (c.training.micro_batch_size, c.lr_schedule.warmup_steps) == (9, 5)


def test_switching_schedules_drops_the_previous_keys() -> None:
    schedule = compose_config(["lr_schedule=wsd"]).lr_schedule
    assert vars(schedule).keys() == {"name", "warmup_steps", "warmup_fraction", "decay_fraction"}


@pytest.mark.parametrize("plus", ["", "+", "++"])
def test_plus_prefixes_are_optional(plus: str) -> None:
    assert compose_config([f"{plus}optim.lr=0.5", f"{plus}experiment=demo"]).optim.lr == 0.5


def test_last_repeated_override_wins() -> None:
    c = compose_config(["model=20m", "optim.lr=1", "optim.lr=2", "model=50m"])
    assert (c.model.num_layers, c.optim.lr) == (10, 2)


def test_the_plural_of_tokens_per_parameter_is_the_same_key() -> None:
    assert compose_config(["training.tokens_per_parameters=10"]).training.tokens_per_parameter == 10


@pytest.mark.parametrize(("raw", "value"), [("1e-5", 1e-5), ("3E-3", 3e-3), (".5", 0.5), ("1", 1.0), ("1_0.5", 10.5)])
def test_numbers_are_parsed_as_floats(raw: str, value: float) -> None:
    lr = compose_config([f"optim.lr={raw}"]).optim.lr
    assert (type(lr), lr) == (float, value)


NUMBER_LIKE = [
    "1E234",
    "123e456",
    "12e4567",
    "0_e0",
    "007",
    "true",
    "1_000",
    "0x1F",
    "1:30",
    "nan",
    "-inf",
    "2024-01-01",
]


@pytest.mark.parametrize("word", [*NUMBER_LIKE, "</s>", "a=b", "it's", "50%", "ü", "[", "a b", "a(b", "null_", "a:b"])
def test_strings_are_preserved_verbatim(word: str, tmp_path: Path) -> None:
    c = compose_config([f"logging.wandb.group={word}"])
    assert c.logging.wandb.group == word
    (tmp_path / "config.yaml").write_text(to_yaml(c))
    assert load_config(tmp_path) == c


@pytest.mark.parametrize("word", NUMBER_LIKE)
def test_strings_in_lists_are_preserved_verbatim(word: str) -> None:
    c = compose_config([f"logging.wandb.tags=[{word}, b,{word}]", f"run.name={word}"])
    assert (c.logging.wandb.tags, c.run.name) == ((word, "b", word), word)


def test_a_commit_of_digits_and_e_stays_text() -> None:
    commit = "12e4567890" * 4
    c = compose_config([f"data.revision={commit}", f"data.tokenizer_revision={'0' * 40}"])
    assert (c.data.revision, c.data.tokenizer_revision) == (commit, "0" * 40)


def test_null_is_none_and_quoted_null_is_a_string() -> None:
    assert compose_config(["run.name=null"]).run.name is None
    assert compose_config(["run.name='null'"]).run.name == "null"


@pytest.mark.parametrize("raw", ["[3,1,1]", "[3, 1, 1]", "[ 3,1 , 1 ]"])
def test_a_list_is_one_value_with_or_without_spaces(raw: str) -> None:
    c = compose_config(["training.checkpoint_policy=explicit", f"training.checkpoint_epochs={raw}"])
    assert c.training.checkpoint_epochs == (3, 1, 1)


def test_quotes_keep_a_comma_in_a_text() -> None:
    assert compose_config(["run.name='a,b'"]).run.name == "a,b"


@pytest.mark.slow
def test_tilde_is_expanded_in_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/someone")
    matrix = ["topology=packed4_awc", "topology.name=matrix", "topology.matrix_file=~/w.json"]
    c = compose_config(["data=c4_files", "data.files=~/c4", "data.cache_dir=~/cache", "run.output_dir=~", *matrix])
    assert c.topology.matrix_file == "/home/someone/w.json"
    assert (c.data.files, c.data.cache_dir, c.run.output_dir) == (
        "/home/someone/c4",
        "/home/someone/cache",
        "/home/someone",
    )


def test_an_interpolation_of_the_environment_is_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LLAMA_C4_TEST_PLACE", "/scratch")
    assert compose_config(["data.cache_dir=${oc.env:LLAMA_C4_TEST_PLACE}/c"]).data.cache_dir == "/scratch/c"


def test_compositions_do_not_share_state() -> None:
    before = compose_config([])
    compose_config(["optim.lr=5", "runtime.threads=3", "experiment=demo"])
    assert compose_config([]) == before


# --- saved configurations ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "overrides",
    [
        [],
        ["model=90m", "lr_schedule=linear", "optim=accum_adamw", "data=sample", "data.tokenizer=train"],
        ["data=markov", "loader=v1", "optim.eps=1e-05", "optim.lr=1e+16", "optim.weight_decay=1e-300"],
        ["topology=packed4_awc", "optim.lr=[1e-05,1,1e+16,0]", "optim.grad_clip=[null,1,2,null]"],
        ["topology=adaptive_consensus", "evaluation.per_worker=true"],
        ["topology=identity", "topology.streams=separate", "runtime.seed=[1,2,3,9223372036854775807]"],
        [
            "training.checkpoint_policy=explicit",
            "training.checkpoint_epochs=[2,1]",
            "logging.wandb.tags=[1e5,'a: b',#]",
        ],
    ],
)
def test_saved_config_round_trips(overrides: list[str], tmp_path: Path) -> None:
    config = compose_config(overrides)
    path = tmp_path / "config.yaml"
    path.write_text(to_yaml(config))
    assert load_config(path) == config
    assert to_yaml(load_config(path)) == to_yaml(config)


def test_a_saved_configuration_needs_no_other_file_and_no_preset(tmp_path: Path) -> None:
    text = to_yaml(compose_config(["model=50m"]))
    assert "preset" not in text and "$" not in text and "???" not in text


def test_saved_config_accepts_value_overrides(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config(["experiment=demo"])))
    changed = load_config(tmp_path, ["runtime.threads=2", "run.name=1E5"])
    assert (changed.runtime.threads, changed.run.name) == (2, "1E5")
    assert changed.optim == compose_config(["experiment=demo"]).optim


def test_saved_packed_config_accepts_value_overrides(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config(["topology=packed4_awc"])))
    keys = ["topology.adaptive_consensus.p=1", "topology.adaptive_consensus.start_frac=0.5"]
    changed = load_config(tmp_path, ["topology.name=complete", "optim.lr=[1,2,3,4]", *keys])
    assert (changed.topology.name, changed.topology.adaptive_consensus.p) == ("complete", 1)
    assert changed.optim.lr == (1, 2, 3, 4)
    with pytest.raises(ConfigError, match="start_frac has no value"):
        load_config(tmp_path, keys[:1])


def test_saved_config_without_a_nullable_section_suggests_null(tmp_path: Path) -> None:
    text = to_yaml(compose_config(["topology=packed4_awc"])).replace("adaptive_consensus: null, ", "")
    (tmp_path / "config.yaml").write_text(text)
    with pytest.raises(ConfigError, match=r"topology\.adaptive_consensus=null"):
        load_config(tmp_path)


def test_old_saved_config_gets_the_backward_compatible_value(tmp_path: Path) -> None:
    config = compose_config(["experiment=demo"])
    (tmp_path / "config.yaml").write_text(to_yaml(config).replace(", per_worker: auto", ""))
    assert "per_worker" not in (tmp_path / "config.yaml").read_text()
    assert load_config(tmp_path) == config
    with pytest.raises(ConfigError, match=r"evaluation\.per_worker=true has no effect"):
        load_config(tmp_path, ["evaluation.per_worker=true"])


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["cosine", "linear"])
def test_saved_config_without_any_added_setting_keeps_its_meaning(schedule: str, tmp_path: Path) -> None:
    config = compose_config(["experiment=demo", f"lr_schedule={schedule}", "evaluation.samples=0"])
    tree = yaml.safe_load(to_yaml(config))
    for group, _, name in (key.rpartition(".") for key in get_legacy_defaults()):
        reduce(getitem, filter(None, group.split(".")), tree).pop(name, None)
    tree = {group: branch for group, branch in tree.items() if branch}
    assert "trainer" not in tree
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(tree))
    assert load_config(tmp_path) == dataclasses.replace(
        config,
        runtime=dataclasses.replace(config.runtime, batch_workers=True),
        training=dataclasses.replace(config.training, share_trunk=False),
    )


def test_config_saved_by_an_earlier_release_loads(tmp_path: Path) -> None:
    """If this fails, a setting was added without `before=`, and existing runs can no longer be loaded."""
    shutil.copy(Path(__file__).with_name("saved_configuration.yaml"), tmp_path / "config.yaml")
    assert load_config(tmp_path).run.name == "old1"


def test_added_setting_changes_the_identity_only_if_it_is_used() -> None:
    config = compose_config(["experiment=demo"])
    assert not select_settings(config, "recipe").keys() & get_legacy_defaults().keys()
    changed = compose_config(["experiment=demo", "data.fixed_tokens=262144"])
    assert select_settings(changed, "recipe")["data.fixed_tokens"] == 262144


@pytest.mark.parametrize(
    "override", ["runtime=cpu", "hydra.verbose=true", "optim.lr=x", "optim.typo=1", "optim.lr=1,2"]
)
def test_saved_config_rejects_invalid_overrides(override: str, tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config([])))
    with pytest.raises(ConfigError, match=override.split("=")[0]):
        load_config(tmp_path, [override])


def test_all_errors_of_a_saved_config_are_listed(tmp_path: Path) -> None:
    text = to_yaml(compose_config(["experiment=demo"])).replace("seed: 42", "sead: 42").replace("lr: 0.004", "lr: .nan")
    (tmp_path / "config.yaml").write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(tmp_path)
    text = str(caught.value)
    assert "runtime.sead" in text and "runtime.seed has no value" in text and "optim.lr=nan" in text


@pytest.mark.parametrize(
    "content", [b"", b"[1, 2]", b"a: [", b"\xff\xfe\x00", b"{}", b"a: !!python/object:x {}", b"1: 2"]
)
def test_invalid_config_file_is_rejected(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_bytes(content)
    with pytest.raises(ConfigError):
        load_config(path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing\.yaml.*cannot be read"):
        load_config(tmp_path / "nothing.yaml")


@pytest.mark.parametrize(("version", "kwargs"), [("1.3.8", {"version_base": "1.3"}), ("1.4.0rc3", {}), ("1.4.1", {})])
def test_version_base_is_passed_only_to_hydra_1_3(
    version: str, kwargs: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with warnings.catch_warnings(), initialize_hydra([]):  # the installed version
        warnings.simplefilter("error")
    monkeypatch.setattr(hydra, "__version__", version)
    assert get_version_base_kwargs() == kwargs
