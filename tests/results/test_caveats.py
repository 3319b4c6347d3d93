"""What one recipe has that another lacks."""

import json
import re
from dataclasses import replace

import pytest

from llama_c4.launch.sweeps.ranking import format_sweep_ranking
from llama_c4.results.caveats import Conditions, compare_conditions, select_model_code, select_training_data
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.tuning.timing import Timing
from tests.results.compare_command import run_compare
from tests.results.fake_recipes import write_recipes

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
        ({"may_miss_schedule": True}, {"unscheduled": "rates that may not follow"}),
        ({"ema_half_life": 0.1, "is_averaged": True}, {"averaging": "the loss of its weight EMA"}),
        ({"ema_half_life": 0.1}, {"averaging": "another EMA setting"}),
    ],
)
def test_each_difference_has_its_kind_in_both_directions(changes, expected):
    arm = replace(BASE, **changes)
    caveats = compare_conditions("arm", arm, BASE)
    assert [caveat.kind for caveat in caveats] == list(expected)
    assert all(caveat.text.startswith(expected[caveat.kind]) for caveat in caveats)
    assert [caveat.kind for caveat in compare_conditions("base", BASE, arm)] == list(expected)


def test_two_losses_of_a_weight_ema_need_no_caveat():
    short = replace(BASE, is_averaged=True, ema_half_life=0.1)
    assert compare_conditions("arm", short, replace(short, ema_half_life=0.3)) == []


def test_uncounted_flops_are_attributed_to_a_callback_only_if_the_callbacks_differ():
    estimated = replace(BASE, has_exact_flops=False)
    averaged = replace(estimated, callbacks={"lawa": {"callbacks.lawa.init_args.window": 4}})
    for own, reference in ((averaged, BASE), (BASE, averaged)):
        assert "a callback's FLOPs are not counted" in compare_conditions("arm", own, reference)[0].text
    assert "callback" not in compare_conditions("arm", estimated, BASE)[0].text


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


@pytest.mark.parametrize(
    ("changes", "is_stated"),
    [
        ({"updates": 103}, True),
        ({"updates": 102}, False),
        ({"updates": None}, False),
        ({"updates": 200, "batch_tokens": 5}, False),
        ({"updates": 200, "tokens": 2000}, False),
    ],
)
def test_unequal_updates_are_stated_only_at_equal_batches_and_tokens(changes, is_stated):
    base = replace(BASE, updates=100, batch_tokens=10)
    arm = replace(base, **changes)
    for pair in ((arm, base), (base, arm)):
        kinds = [caveat.kind for caveat in compare_conditions("arm", *pair)]
        assert ("updates" in kinds) == is_stated


def test_no_interval_is_advised_if_the_budget_causes_the_extra_update():
    base = replace(BASE, updates=10, batch_tokens=100)
    (caveat,) = compare_conditions("arm", replace(base, updates=11, tokens=1005), base)
    assert caveat.text == "11 updates instead of 10"


@pytest.mark.slow
def test_the_advised_interval_gives_resized_workers_the_updates_of_one_model():
    def plan(*overrides):
        model = ["model=tiny", "model.hidden_size=32", "model.num_layers=1"]
        config = compose_config([*model, "data=markov", "training.epoch_boundary=exact", *overrides])
        run_plan = build_run_plan(config)
        batch_tokens = config.training.batch_tokens
        return replace(BASE, tokens=run_plan.total_targets, updates=run_plan.num_updates, batch_tokens=batch_tokens)

    (caveat,) = compare_conditions("workers", plan("topology=packed4_awc"), plan())
    (key,) = re.findall(r"training\.\w+", caveat.text)
    assert plan("topology=packed4_awc", f"{key}=5").updates == plan(f"{key}=5").updates


@pytest.mark.parametrize("has_used_budget", [True, False])
def test_rankings_and_compare_state_the_updates_of_complete_runs(tmp_path, capsys, has_used_budget):
    batch = ("training.batch_tokens", 1024)
    write_recipes(tmp_path, {(batch, ("optim.lr", 0.1)): {42: 3.8}, (batch, ("optim.lr", 0.2)): {42: 3.9}})
    folders = sorted(tmp_path.iterdir())
    for folder, updates in zip(folders, (80, 66), strict=True):
        status = json.loads((folder / "status.json").read_text())
        status["update"] = updates
        if not has_used_budget:
            status["targets"] = 512 * updates
        (folder / "status.json").write_text(json.dumps(status))
    for text in (format_sweep_ranking(folders), run_compare(capsys, tmp_path)):
        assert ("66 updates instead of 80" in text) == has_used_budget
