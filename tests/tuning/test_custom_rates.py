"""A verdict calls no ineffective rate tuned, and states that an arm may miss the schedule."""

from dataclasses import replace

import pytest

from llama_c4.tuning.presentation.results_json import results_to_json
from llama_c4.tuning.presentation.tables import describe_verdicts
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study

ACCEPT = "run.accept_unscheduled=true"
HIDDEN = "optim._target_=tests.optim.classes.HidesAdamW"


def describe(results):
    return " ".join(describe_verdicts(results, {arm: arm for arm in results.arms}))


@pytest.mark.slow
def test_rate_that_gave_identical_losses_is_not_called_tuned(lab, tmp_path):
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    results = collect_results(read_study(tmp_path / "study"))
    assert "with only the learning rate tuned" in describe(results)

    flat_rows = []
    for row in results.rows:
        flat_search = replace(row.search, losses=dict.fromkeys(row.search.losses, 3.0))
        flat_rows.append(replace(row, search=flat_search))
    one_flat = replace(results, rows=[results.rows[0], flat_rows[1]])
    assert "with only the learning rate (for adamw) tuned" in describe(one_flat)
    assert [row["tuned"] for row in results_to_json(one_flat)["results"]] == [["optim.lr"], []]
    assert "with no setting tuned" in describe(replace(results, rows=flat_rows))


@pytest.mark.slow
@pytest.mark.parametrize("is_in_arm", [False, True])
@pytest.mark.parametrize("is_added_later", [False, True])
def test_verdict_states_an_accepted_fixed_rate(lab, tmp_path, is_in_arm, is_added_later):
    lab.best_rates["custom"] = 0.01
    arguments = ["--arm=base=", "--no-speedup"]
    if is_added_later:
        assert lab.start(*arguments) == 0
    assert lab.start(*arguments, f"--arm=own={HIDDEN}") == 2

    fixed = [f"--arm=own={HIDDEN} {ACCEPT}"] if is_in_arm else [f"--arm=own={HIDDEN}", ACCEPT]
    assert lab.start(*arguments, *fixed) == 0
    study = read_study(tmp_path / "study")
    assert f"It has rates that may not follow the schedule ({ACCEPT})" in describe(collect_results(study))
    assert ACCEPT in describe(collect_results(study, ["own", "base"]))
    assert lab.grow("runtime.seed=1,2,3")
    assert lab.start(*arguments, f"--arm=own={HIDDEN}") == (2 if is_in_arm else 0)  # a shared override is kept


@pytest.mark.slow
def test_arm_that_is_corrected_to_another_class_is_checked(lab):
    lab.best_rates["custom"] = 0.01
    assert lab.start("--arm=base=", "--arm=own=optim._target_=tests.optim.classes.ListsAdamW", "--no-speedup") == 0
    assert lab.tune(f"--arm=own={HIDDEN}", "run.code_change=restart") == 2
    assert lab.grow(f"--arm=own={HIDDEN}", "run.code_change=restart", ACCEPT)
