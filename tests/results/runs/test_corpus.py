"""Which settings make losses incomparable."""

import json

import pytest

from llama_c4.config.fields import leaves
from llama_c4.results.runs.final_losses import describe_mixed_corpus, group_by_corpus, is_corpus_key
from llama_c4.results.runs.run_summary import scan
from tests.results.fake_recipes import write_recipes


@pytest.mark.parametrize(
    ("key", "values", "num_corpora"),
    [
        ("data.shuffle_blocks", (True, False), 1),
        ("data.max_duplicates", (0.5, 1.0), 1),
        ("data.tokenizer", ("gpt2", "train"), 2),
        ("data.setting_of_another_program", (1, 2), 2),
    ],
)
def test_only_settings_that_select_the_text_separate_corpora(key, values, num_corpora, tmp_path):
    write_recipes(tmp_path, {((key, value),): {1: 3.0} for value in values})
    assert len(group_by_corpus(scan(tmp_path))) == num_corpora


@pytest.mark.parametrize(("setting", "sizes"), [(("data.padded_rows", False), [2]), (("data.other", "–"), [1, 1])])
def test_no_run_is_lost_if_only_one_has_a_setting(setting, sizes, tmp_path):
    write_recipes(tmp_path, {(("optim.lr", 0.1),): {1: 3.0}, (("optim.lr", 0.2), setting): {1: 3.0}})
    assert [len(runs) for runs in group_by_corpus(scan(tmp_path)).values()] == sizes


def record(tokens, cache):
    return {"validation_identity": tokens, "cache_identity": cache}


@pytest.mark.parametrize(
    ("key", "environments", "sizes"),
    [
        pytest.param("optim.lr", [record("a-256-0", "x"), record("b-256-0", "y")], [1, 1], id="replaced"),
        pytest.param("optim.lr", [record("a-256-0", "x"), record("a-256-0", "y")], [2], id="extended"),
        pytest.param("optim.lr", [record("a-256-0", "x"), record(None, "y")], [2], id="unrecorded"),
        pytest.param("optim.lr", [record("a", "x"), record("b", "y"), record(None, "x")], [2, 1], id="known cache"),
        pytest.param("optim.lr", [record("a", "x"), record("b", "y"), record(None, "z")], [1, 1, 1], id="unknown"),
        pytest.param("optim.lr", [record("a", "x"), record("b", "y"), {}], [1, 2], id="not started"),
        pytest.param("data.shard_tokens", [record("a-256-0", "x"), record("b-256-0", "y")], [2], id="shards"),
        pytest.param("model.context_length", [record("a-256-1", "x"), record("b-256-2", "y")], [2], id="rows"),
    ],
)
def test_a_corpus_is_split_only_if_its_validation_tokens_are_known_to_differ(key, environments, sizes, tmp_path):
    for index, environment in enumerate(environments, start=1):
        write_recipes(tmp_path, {((key, index),): {index: 3.0 if environment else None}})
        (tmp_path / f"run-0-{index}" / "environment.json").write_text(json.dumps(environment))
    runs = scan(tmp_path)
    assert [len(group) for group in group_by_corpus(runs).values()] == sizes
    assert bool(describe_mixed_corpus(runs)) == (len(sizes) > 1)


def test_all_sources_agree_on_what_a_setting_selects():
    data_leaves = {key: variants for key, variants in leaves().items() if key.startswith("data.")}
    assert all(len({leaf.selects for leaf in variants}) == 1 for variants in data_leaves.values())
    loader_keys = [key for key, variants in data_leaves.items() if len(variants) == len(leaves()["data.name"])]
    assert [key for key in loader_keys if is_corpus_key(key)] == ["data.validation_tokens", "data.name"]
