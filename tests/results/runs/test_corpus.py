"""Which settings make losses incomparable."""

import pytest

from llama_c4.config.fields import leaves
from llama_c4.results.runs.final_losses import group_by_corpus, is_corpus_key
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


def test_all_sources_agree_on_what_a_setting_selects():
    data_leaves = {key: variants for key, variants in leaves().items() if key.startswith("data.")}
    assert all(len({leaf.selects for leaf in variants}) == 1 for variants in data_leaves.values())
    loader_keys = [key for key, variants in data_leaves.items() if len(variants) == len(leaves()["data.name"])]
    assert [key for key in loader_keys if is_corpus_key(key)] == ["data.validation_tokens", "data.name"]
