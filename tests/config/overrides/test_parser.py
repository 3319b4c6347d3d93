"""Splitting, quoting and classification of overrides, checked against Hydra's grammar."""

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser
from hypothesis import given
from hypothesis import strategies as st

from llama_c4.commands.analyse import complete_analysis_override as complete_analysis
from llama_c4.config.composition.sweep_axes import expand_sweep
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.hints import complete_override
from llama_c4.config.overrides.parser import quote_text, read_overrides, split_top_level
from llama_c4.run.compose import compose_config

PARSER = OverridesParser.create()
# Strings without the grammar's special characters for lists, sweeps, functions, quotes and escapes.
BARE = st.text(st.characters(exclude_categories=("Cs", "Cc", "Z")), min_size=1).filter(
    lambda word: not set(word) & set("\\,'\"[](){}$") and word.lower() != "null"
)


@pytest.mark.slow
@given(BARE)
def test_hydra_parses_a_quoted_string_unchanged(word: str) -> None:
    assert PARSER.parse_override(f"a={quote_text(word)}").value() == word


@pytest.mark.slow
@given(st.lists(BARE, min_size=2, max_size=4))
def test_hydra_parses_quoted_sweep_and_list_items_unchanged(words: list[str]) -> None:
    sweep = PARSER.parse_override(f"a={quote_text(','.join(words))}")
    assert [value.text for value in sweep.sweep_iterator()] == words
    assert PARSER.parse_override(f"a={quote_text('[' + ', '.join(words) + ']')}").value() == words


@pytest.mark.slow
@given(st.lists(BARE, min_size=1, max_size=3))
def test_quoting_is_idempotent(words: list[str]) -> None:
    once = quote_text(",".join(words))
    assert quote_text(once) == once


@pytest.mark.parametrize(
    ("raw", "parts"),
    [
        ("a,b", ["a", "b"]),
        ("[a,b],[c]", ["[a,b]", "[c]"]),
        ("'a,b',c", ["'a,b'", "c"]),
        ('"a,\'b",c', ['"a,\'b"', "c"]),
        ("choice(a,b)", ["choice(a,b)"]),
        ("{a:[1,2],b:3}", ["{a:[1,2],b:3}"]),
        (r"a\,b", [r"a\,b"]),
        ("it's,b", ["it's", "b"]),
        ("", [""]),
        ("a,", ["a", ""]),
    ],
)
def test_commas_split_outside_of_quotes_and_brackets(raw: str, parts: list[str]) -> None:
    assert split_top_level(raw) == parts


@pytest.mark.parametrize("raw", ["null", "NULL", "'007'", '"1E5"', "${oc.env:HOME}/x", r"a\,b", ""])
def test_null_quotes_interpolations_and_escapes_are_not_quoted(raw: str) -> None:
    assert quote_text(raw) == raw


def test_function_arguments_are_quoted() -> None:
    assert quote_text("choice(1E3,'b')") == "choice('1E3','b')"


def test_brackets_are_text_for_a_setting_without_lists() -> None:
    overrides = ["model=tiny", "data.eos_token=[SEP]", "logging.wandb.tags=[a,b]"]
    config = compose_config(overrides)
    assert getattr(config.data, "eos_token", None) == "[SEP]" and config.logging.wandb.tags == ("a", "b")


def test_overrides_are_classified_by_kind() -> None:
    request = read_overrides(["+model=50m", "++optim.lr=1", "hydra.verbose=true", "oops", "optim.lr=2"])
    assert request.choices["model"].value == "50m" and request.values["optim.lr"].value == "2"
    assert [o.key for o in request.hydra] == ["hydra.verbose"] and request.errors[0].startswith("oops")


# --- sweeps as text ---------------------------------------------------------------------------------------------------


def test_a_sweep_is_the_product_in_order_and_the_last_varies_fastest() -> None:
    jobs = expand_sweep(["optim.lr=1e-3,2e-3", "runtime.seed=1,2", "model=50m"])
    values = [[o.split("=")[1] for o in job] for job in jobs]
    assert values == [["50m", lr, seed] for lr in ("0.001", "0.002") for seed in ("1", "2")]


@pytest.mark.parametrize(
    ("override", "count"),
    [
        ("training.checkpoint_epochs=[1,2],[1,3]", 2),
        ("training.checkpoint_epochs=[1,2]", 1),
        ("optim.lr=[1e-3,2e-3]", 1),
        ("optim.lr=[1e-3,2e-3],[3e-3,4e-3]", 2),
        ("runtime.seed=[1,2],3", 2),
        ("topology.adaptive_consensus={start_frac:0.5,p:1}", 1),
        ("topology.adaptive_consensus=null,{start_frac:0.5,p:1}", 2),
        ("topology=sync,packed4_awc", 2),
        ("run.name='a,b'", 1),
        ("run.name='a,b',c", 2),
        ("optim.lr=choice(1,2,3)", 3),
        ("runtime.seed=range(1,5)", 4),
        ("optim=glob(adamw_b2_*)", 4),
    ],
)
def test_commas_in_brackets_and_quotes_do_not_sweep(override: str, count: int) -> None:
    assert len(expand_sweep([override])) == count


def test_hydras_own_settings_reach_every_job() -> None:
    assert expand_sweep(["hydra.verbose=true", "optim.lr=1"]) == [["optim.lr=1", "hydra.verbose=true"]]


@pytest.mark.parametrize("override", ["optim.lr=interval(0,1)", "optim.lr=1,(", "model=glob(x*)", "oops"])
def test_sweep_that_cannot_be_expanded_is_rejected(override: str) -> None:
    with pytest.raises(ConfigError, match=override[:4]):
        expand_sweep([override, "runtime.seed=1,2"])


# --- completion -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("prefix", "expected"),
    [
        ("mo", {"model=", "model."}),
        ("model=5", {"model=50m", "model=500m"}),
        ("lr_schedule.warm", {"lr_schedule.warmup_steps=", "lr_schedule.warmup_fraction="}),
        ("runtime.compile=", {"runtime.compile=true", "runtime.compile=false", "runtime.compile=auto"}),
        ("training.rescue.", {"training.rescue.every_minutes="}),
        ("++optim=accum", {"++optim=accum_adamw"}),
        ("optim.lr=", set()),
        ("topology=packed8", {"topology=packed8_awc"}),
        ("topology.name=one_peer_e", {"topology.name=one_peer_exponential"}),
        ("topology.adaptive_consensus.", {"topology.adaptive_consensus.start_frac=", "topology.adaptive_consensus.p="}),
        ("topology.adaptive_consensus=", {"topology.adaptive_consensus=null"}),
        ("nothing", set()),
    ],
)
def test_partial_override_is_completed(prefix: str, expected: set[str]) -> None:
    assert set(complete_override(prefix)) == expected


def test_every_group_is_offered_with_all_its_choices() -> None:
    assert {w for group in group_choices() for w in complete_override(f"{group}=")} == {
        f"{group}={choice}" for group, choices in group_choices().items() for choice in choices
    }


@pytest.mark.parametrize(
    ("prefix", "expected"),
    [
        ("", {"analysis.", "runtime."}),
        ("analysis.e", {"analysis.eigenvalues=", "analysis.epochs="}),
        ("analysis.consensus=", {"analysis.consensus=true", "analysis.consensus=false"}),
        ("runtime.dev", {"runtime.device="}),
        ("opt", set()),
    ],
)
def test_analyse_completes_only_the_keys_it_accepts(prefix: str, expected: set[str]) -> None:
    assert set(complete_analysis(prefix)) == expected
