"""What one recipe has that another lacks."""

from dataclasses import replace

import pytest

from llama_c4.results.caveats import Conditions, compare_conditions, select_model_code, select_training_data
from llama_c4.tuning.timing import Timing

BASE = Conditions(parameters=30_880, tokens=1000, flops_per_token=100, has_exact_flops=True, data={})


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"tokens": 1005, "flops_per_token": 104}, {}),
        ({"parameters": 30_896, "flop_growth": 1.04}, {}),
        ({"parameters": None}, {}),
        ({"parameters": 294_048}, {"parameters": "294,048 parameters instead of 30,880"}),
        (
            {"flop_growth": 4.4},
            {"flops": "an estimated 1 times the FLOPs (counted before training; 4.4 times after it)"},
        ),
        ({"flops_per_token": 370}, {"flops": "3.7 times"}),
        ({"flops_per_token": 50, "has_exact_flops": False}, {"flops": "an estimated 0.5 times"}),
        ({"tokens": 500, "flops_per_token": 204}, {"tokens": "0.5 times", "flops": "1.02 times"}),
        ({"tokens": 2000, "flops_per_token": None}, {"tokens": "2 times"}),
        ({"has_exact_flops": False}, {"flops": "FLOPs that may differ"}),
        ({"model_code": {"model.class_path": "a.B"}}, {}),
        ({"data": {"data.passes": 4}}, {"data": "other training data"}),
        ({"source": "abc"}, {"source": "a source checkpoint"}),
        ({"is_causal": False}, {"noncausal": "a model that is not causal"}),
    ],
)
def test_each_difference_has_its_kind_in_both_directions(changes, expected):
    arm = replace(BASE, **changes)
    caveats = compare_conditions("arm", arm, BASE)
    assert [caveat.kind for caveat in caveats] == list(expected)
    assert all(caveat.text.startswith(expected[caveat.kind]) for caveat in caveats)
    assert [caveat.kind for caveat in compare_conditions("base", BASE, arm)] == list(expected)


def test_other_parameters_come_with_the_trainable_count_of_a_partly_frozen_model():
    adapted = replace(BASE, parameters=33_000, trainable_parameters=2120)
    assert compare_conditions("arm", adapted, BASE)[0].text == "33,000 parameters (2,120 trainable) instead of 30,880"
    assert compare_conditions("base", BASE, adapted)[0].text == "30,880 parameters instead of 33,000 (2,120 trainable)"
    assert "trainable" not in compare_conditions("arm", replace(BASE, parameters=33_000), BASE)[0].text


def test_training_data_omits_where_a_cache_and_its_tokenizer_are():
    data = {"data.files": "a/*", "data.fixed_tokens": 64, "data.init_args.weights": [0.7, 0.3]}
    places = {"data.cache_dir": "cache", "data.tokenizer": "./run", "data.prefetch": 4, "optim.lr": 0.1}
    assert select_training_data(data | places) == data


@pytest.mark.parametrize("flops", [100, None])
def test_equal_estimates_are_stated_only_for_other_model_code(flops):
    def build(settings):
        return replace(BASE, flops_per_token=flops, has_exact_flops=False, model_code=select_model_code(settings))

    looped = {"model.class_path": "lab.Looped", "model.init_args.loops": 2}
    for change in ({"model.init_args.loops": 4}, {"model._code_": "abc"}, {"aux_losses.kd.class_path": "lab.Distill"}):
        assert [caveat.kind for caveat in compare_conditions("arm", build(looped | change), build(looped))] == ["flops"]
    assert not compare_conditions("arm", build(looped | {"optim.lr": 0.1}), build(looped))


def test_a_batch_callback_is_a_caveat_unless_both_have_it_with_equal_settings():
    def build(names, **settings):
        run = Timing(1.0, None, 1, flops_per_token=100, batch_callbacks=names)
        dotted = {f"callbacks.pool.{key}": value for key, value in {"affects_training": True, **settings}.items()}
        observer = {"callbacks.log.affects_training": False, "callbacks.log.init_args.names": names}
        return Conditions.from_measurements([run], dotted | observer, parameters=None, tokens=1000, source=None)

    three = build(["pool"], added=3)
    assert [caveat.kind for caveat in compare_conditions("arm", build(["pool"], added=1), three)] == [
        "flops",
        "batches",
    ]
    assert not compare_conditions("arm", three, three)
    assert not compare_conditions("arm", build(None, added=3), three)  # as version 0.14 has recorded it


def test_a_doubt_about_the_reference_is_not_attributed_to_the_arm():
    callbacks = {"pool": {"callbacks.pool.class_path": "a.B"}}
    pool = replace(BASE, has_exact_flops=False, callbacks=callbacks, batch_callbacks=frozenset(callbacks))
    assert not any("other recipe" in caveat.text for caveat in compare_conditions("pool", pool, BASE))
    assert ["other recipe" in caveat.text for caveat in compare_conditions("base", BASE, pool)] == [True, True]

    more_callbacks = {**callbacks, "mix": {"callbacks.mix.class_path": "a.C"}}
    both = replace(pool, callbacks=more_callbacks, batch_callbacks=frozenset(more_callbacks))
    texts = {caveat.kind: caveat.text for caveat in compare_conditions("pool", pool, both)}
    assert "the other recipe's callback" in texts["batches"]


def test_a_doubt_about_one_seed_counts_for_its_recipe():
    confirmed = Timing(1.0, None, 1, flops_per_token=100, final_flops_per_token=100, has_exact_flops=True)
    changed = replace(confirmed, final_flops_per_token=300, has_exact_flops=False, is_causal=False)
    conditions = Conditions.from_measurements([confirmed, changed], {}, parameters=None, tokens=1000, source=None)
    assert (conditions.flop_growth, conditions.has_exact_flops, conditions.is_causal) == (2, False, False)


def test_extra_passes_are_a_caveat_unless_both_have_them():
    sam = replace(BASE, flops_per_token=200, extra_passes=1.0)
    assert [caveat.kind for caveat in compare_conditions("sam", sam, BASE)] == ["flops", "extra_passes"]
    assert not compare_conditions("sam", sam, sam)


@pytest.mark.parametrize(
    ("prefix", "is_partial", "kinds"),
    [("p", True, []), ("q", True, ["data"]), ("p", False, ["data"]), (None, True, [])],
)
def test_another_cache_is_other_data_unless_only_its_length_differs(prefix, is_partial, kinds):
    base = replace(BASE, cache={"identity": "a", "prefix": "p", "is_partial": False})
    arm = replace(BASE, cache={"identity": "b", "prefix": prefix, "is_partial": is_partial})
    assert [caveat.kind for caveat in compare_conditions("arm", arm, base)] == kinds
