"""The schema and the YAML files agree: every variant can be selected, and every choice is valid."""

import pytest

from llama_c4.config.conf_files import group_choices
from llama_c4.config.fields import (
    find_leaf,
    get_fields,
    get_legacy_defaults,
    get_nullable_sections,
    get_variants,
    leaves,
    list_selectable_variants,
)
from llama_c4.config.identity import select_settings
from llama_c4.config.overrides.group_choices import STARTING_CHOICES, format_variant_overrides
from llama_c4.config.schema import LlamaConfig, RunConfig
from llama_c4.run.compose import compose_config

VARIANTS = [(group, tag) for group, info in get_fields(RunConfig).items() for tag in list_selectable_variants(info)]
# Additional overrides that a choice requires.
COMPANIONS = {
    ("data", "c4_files"): ["data.files=corpus"],
    ("data", "files"): ["data.files=corpus"],
    ("data", "hub"): ["data.dataset=owner/name"],
    ("data", "fineweb10b"): ["model.vocab_size=50304"],
    ("data", "custom"): ["data.class_path=corpora.Letters"],
    ("model", "custom"): ["model._target_=torch.nn.Embedding", "model.num_embeddings=4", "model.embedding_dim=4"],
    ("lr_schedule", "custom"): ["lr_schedule._target_=schedules.inverse_sqrt"],
    ("optim", "custom"): ["optim.class_path=torch.optim.Adagrad", "optim.lr=0.01"],
    ("topology", "random_matching"): ["topology.matching_seed=1"],
    ("topology", "custom"): ["topology.rule._target_=rules.sparse_average"],
    ("topology", "matrix"): ["topology.matrix_file=w.json"],
    ("dynamics", "archive"): ["data.fixed_tokens=131072"],
    **{("control", name): ["experiment=full_batch"] for name in group_choices()["control"]},
    ("model", "llama"): [
        "model.num_layers=1",
        "model.hidden_size=8",
        "model.num_heads=2",
        "model.intermediate_size=16",
        "optim.lr=0.001",
        "optim.beta1=0.9",
        "optim.beta2=0.99",
        "training.batch_tokens=4096",
        "training.micro_batch_size=4",
    ],
}


@pytest.mark.parametrize("key", leaves())
def test_every_setting_is_recipe_machine_or_observation(key: str) -> None:
    assert {leaf.kind for leaf in leaves()[key]} <= {"recipe", "machine", "observation"}


@pytest.mark.slow
@pytest.mark.parametrize(("group", "tag"), VARIANTS)
def test_every_variant_can_be_selected(group: str, tag: str) -> None:
    config = compose_config([*format_variant_overrides(group, tag).split(), *COMPANIONS.get((group, tag), [])])
    assert getattr(config, group).name == tag


@pytest.mark.parametrize("group", STARTING_CHOICES)
def test_starting_choice_provides_the_keys_of_variants_without_a_file(group: str) -> None:
    variants = get_variants(get_fields(RunConfig)[group])
    without_file = {variants[name] for name in variants if name not in group_choices()[group]}
    assert without_file == {type(getattr(compose_config([f"{group}={STARTING_CHOICES[group]}"]), group))}


CHOICES = [(g, c) for g, choices in group_choices().items() for c in choices if g != "sweep"]  # sweeps are many runs


@pytest.mark.slow
@pytest.mark.parametrize(("group", "choice"), CHOICES)
def test_every_choice_makes_a_valid_configuration(group: str, choice: str) -> None:
    config = compose_config([f"{group}={choice}", *COMPANIONS.get((group, choice), [])])
    assert isinstance(config, RunConfig)


def test_schema_sections_match_the_config_groups() -> None:
    not_chosen = set(get_fields(RunConfig)) - set(group_choices())
    not_in_schema = set(group_choices()) - set(get_fields(RunConfig))
    assert (not_chosen, not_in_schema) == ({"run"}, {"loader", "logger", "recipe", "experiment", "sweep", "control"})


@pytest.mark.slow
def test_the_three_kinds_partition_the_settings() -> None:
    config = compose_config(["optim=accum_adamw", "lr_schedule=linear", "data=markov"])
    kinds = [select_settings(config, kind) for kind in ("recipe", "machine", "observation")]
    variant = {"model": "llama", "optim": "accum_adamw", "lr_schedule": "linear", "data": "markov", "topology": "sync"}
    expected = [key for key in leaves() if find_leaf(key, variant.get(key.split(".")[0])) is not None]
    # Added settings are not part of the recipe while they have their backward-compatible value.
    later = {key for key in get_legacy_defaults().keys() & leaves().keys() if leaves()[key][0].kind == "recipe"}
    later |= {key for key in leaves() if key.rpartition(".")[0] in get_legacy_defaults()}  # in a section that is null
    assert sorted(key for kind in kinds for key in kind) == sorted(set(expected) - later - {"callbacks"})  # it is empty


@pytest.mark.slow
def test_packed_settings_are_partitioned_with_and_without_optional_sections() -> None:
    kinds = ("recipe", "machine", "observation")
    configs = [compose_config([f"topology={choice}"]) for choice in ("packed4_awc", "adaptive_consensus", "diloco")]
    configs.append(compose_config(["topology=custom", *COMPANIONS["topology", "custom"]]))
    keys = [{key for kind in kinds for key in select_settings(config, kind)} for config in configs]
    sections = ("topology.adaptive_consensus", "topology.outer")
    assert {key for key in get_nullable_sections() if key.startswith("topology.")} == {*sections, "topology.rule"}
    adaptive_keys, outer_keys = ({key for key in leaves() if key.startswith(f"{name}.")} for name in sections)
    assert keys[1] - keys[0] == adaptive_keys
    assert keys[2] - keys[0] == {*outer_keys, "topology.local_steps"}
    topology = {key for key in leaves() if key.startswith("topology.")}
    assert {key for key in keys[1] | keys[2] | keys[3] if key.startswith("topology.")} == topology


def test_schema_has_no_default_values() -> None:
    classes = [RunConfig, *(cls for info in get_fields(RunConfig).values() for cls in get_variants(info).values())]
    optional = {name for cls in classes for name, info in get_fields(cls).items() if not info.is_required()}
    # Users' files and programs may omit these.
    counted = {"num_parameters", "num_embedding_parameters"}
    optional -= {"ema_half_life", "share_trunk", "init_from", "branch_from", "source_digest"}
    optional -= {"zero_based", "padded_rows", "weights"}
    optional -= get_fields(LlamaConfig).keys()  # `build_llama_config` reads no YAML; a test compares their defaults
    optional -= {"local_steps", "outer", "rule", "timeout_minutes", "sync_every", "ignore_hf_fields"}
    optional -= {"param_roles", "param_roles_version", "is_decay_unset", "debug", "choices", "overrides"}
    optional -= {"interpolated", "overruled", "accept_unscheduled"}
    assert optional == {"tensorboard", "code_change", "groups", "aux_losses", "callbacks", *counted}
