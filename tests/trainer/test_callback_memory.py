"""A callback's memory is restored in a process that has compiled its code again, or is rejected."""

import importlib
import io
import pickle

import pytest
import torch

from llama_c4.optim.custom.state import StateCodec, UnsupportedState
from llama_c4.trainer.callbacks.fingerprints import iter_leaves
from llama_c4.trainer.callbacks.memory import Memory
from llama_c4.trainer.callbacks.packed_numbers import pack_numbers, unpack_numbers
from tests.user_project import open_project

SOURCE = """
from collections import *

import torch

class Frozen(frozendict):
    pass

class Mine:
    def __init__(self):
        self.rule = None
        self.totals = {totals}
    def update(self):
        low, high = 2, 5
        {update}
"""
CLOSURE = "self.rule = lambda x: low * x + high"


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path / "project") as opened:
        yield opened


def start(project, update, totals="None", edit=("", "")):
    """Import and construct the callback as a new process would. Return it with its roots and its memory."""
    project.forget()
    project.write("mine.py", SOURCE.format(update=update, totals=totals).replace(*edit))
    module = importlib.import_module("mine")
    callback = module.Mine()
    roots = {"callbacks.mine": callback, "mine.Mine": module.Mine, "module mine": module}
    memory = Memory(roots, dict, StateCodec(object, [torch.zeros(1)]), {"mine"}, [])
    memory.start(roots)
    return callback, roots, memory


def save_after_update(project, update, totals="None"):
    callback, roots, memory = start(project, update, totals)
    callback.update()
    snapshot = memory.take(roots)
    assert not snapshot.obstacles
    file = io.BytesIO()
    torch.save(memory.list_changes(snapshot), file)
    return dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))


def resume(project, saved, update, totals="None", edit=("", ""), has_state_dict=False):
    callback, roots, memory = start(project, update, totals, edit)
    memory.restore(saved, roots, () if has_state_dict else roots, is_same_run=True)
    return callback


def convert_to_python_3_11(saved, name="Mine.update.<locals>.<lambda>"):
    """Describe the function as 0.23 did on Python 3.11, whose bytecode differs."""
    entry = saved["callbacks.mine.rule"]
    entry["code"] = ["mine", name, "0123456789abcdef"]
    del entry["variables"]


@pytest.mark.parametrize("update", [CLOSURE, f"{CLOSURE}; sorted([], key=lambda x: -x)"], ids=["only", "other cells"])
def test_function_from_another_python_is_found_by_its_name(project, update):
    saved = save_after_update(project, update)
    convert_to_python_3_11(saved)
    assert resume(project, saved, update).rule(10) == 25


def test_function_from_a_comprehension_of_python_3_11_is_found(project):
    update = "(self.rule,) = [lambda x: low * x + gain for gain in [high]]"
    saved = save_after_update(project, update)
    convert_to_python_3_11(saved, "Mine.update.<locals>.<listcomp>.<lambda>")
    assert resume(project, saved, update).rule(10) == 25


@pytest.mark.parametrize("has_state_dict", [False, True])
def test_ambiguous_function_from_another_python_is_rejected(project, has_state_dict):
    update = f"self.rule = lambda x: low - x * high; {CLOSURE}"
    saved = save_after_update(project, update)
    assert resume(project, saved, update).rule(10) == 25
    convert_to_python_3_11(saved)
    with pytest.raises(UnsupportedState, match=r"callbacks\.mine\.rule .*Mine\.update"):
        resume(project, saved, update, has_state_dict=has_state_dict)


@pytest.mark.parametrize("index", [0, 1])
def test_functions_that_differ_only_in_a_string_are_distinguished(project, index):
    update = f"self.rule = [lambda: 'a', lambda: 'b'][{index}]"
    saved = save_after_update(project, update)
    assert resume(project, saved, update).rule() == "ab"[index]


def test_functions_that_differ_only_in_an_integer_are_distinguished(project):
    update = "self.rule = [lambda: 1000, lambda: 2000]"
    callback = resume(project, save_after_update(project, update), update)
    assert [function() for function in callback.rule] == [1000, 2000]


def test_edited_function_gets_its_saved_variables(project):
    saved = save_after_update(project, CLOSURE)
    assert resume(project, saved, CLOSURE, edit=("low * x + high", "high + x * low")).rule(10) == 25


@pytest.mark.parametrize("edit", [("low", "gain"), ("def update", "def step")], ids=["variable", "method"])
def test_renamed_function_is_rejected(project, edit):
    saved = save_after_update(project, CLOSURE)
    with pytest.raises(UnsupportedState, match=r"callbacks\.mine\.rule"):
        resume(project, saved, CLOSURE, edit=edit)


def test_unknown_function_is_left_to_load_state_dict(project):
    saved = save_after_update(project, CLOSURE)
    assert resume(project, saved, CLOSURE, edit=("def update", "def step"), has_state_dict=True).rule is None


@pytest.mark.parametrize("container", ["frozendict", "Frozen"])
@pytest.mark.parametrize(
    "update", ["self.totals[1].add_(3)", "self.totals = type(self.totals)({1: torch.tensor(3.0), 'name': 'a'})"]
)
def test_frozendict_is_restored_like_other_containers(project, container, update):
    totals = f"{container}({{1: torch.zeros(()), 'name': 'a'}})"
    saved = save_after_update(project, update, totals)
    restored = resume(project, saved, update, totals).totals
    assert type(restored).__name__ == container
    assert dict(restored) == {1: 3.0, "name": "a"}


def test_leaves_include_the_values_of_a_frozendict():
    assert list(iter_leaves([frozendict(a=1, b={"c": 2}), 3])) == [1, 2, 3]


LONG_CONTAINERS = {
    "list": ("[]", "self.totals += [0.5, 2**70, True, None, float('nan'), -0.0] * 50"),
    "new list": ("None", "self.totals = list(range(300))"),
    "list with a start": ("['start', 1]", "self.totals += [(n, n / 3) for n in range(300)]"),
    "deque": ("deque([7], maxlen=200)", "self.totals.extend(range(300))"),
    "set": ("set()", "self.totals.update(range(300))"),
    "dict": ("{'first': 'text'}", "self.totals.update({n: n / 3 for n in range(300, 0, -1)})"),
    "counter": ("Counter([1, 1])", "self.totals.update(list(range(300)) * 2)"),
    "defaultdict": ("defaultdict(float)", "self.totals.update(dict.fromkeys(range(300), 0.5))"),
    "ordered": ("OrderedDict()", "self.totals.update({n: 1 for n in range(300)}); self.totals.move_to_end(0)"),
}


@pytest.mark.parametrize("kind", LONG_CONTAINERS)
def test_long_container_of_numbers_needs_few_entries(project, kind):
    totals, update = LONG_CONTAINERS[kind]
    uninterrupted, _, _ = start(project, update, totals)
    uninterrupted.update()
    saved = save_after_update(project, update, totals)
    assert len(saved) < 5
    assert repr(resume(project, saved, update, totals).totals) == repr(uninterrupted.totals)


@pytest.mark.parametrize("item", ["'text'", "[1]", "(1, 'text')", "torch.ones(1)"])
def test_long_container_with_another_item_is_restored_too(project, item):
    update = f"self.totals = [*range(200), {item}]"
    saved = save_after_update(project, update)
    assert repr(resume(project, saved, update).totals) == repr([*range(200), eval(item)])


def test_first_items_of_a_long_container_follow_the_settings_of_a_branch(project):
    update = "self.totals += range(200)"
    saved = save_after_update(project, update, "[8]")
    callback, roots, memory = start(project, update, "[12]")
    memory.restore(saved, roots, roots, is_same_run=False)
    assert callback.totals == [12, *range(200)]


def test_ids_of_the_runs_objects_are_not_packed():
    assert pack_numbers([5] * 200, 0, {6: "tensor weight"}) is not None
    assert pack_numbers([5] * 200 + [6], 0, {6: "tensor weight"}) is None


def test_packed_numbers_cannot_run_code():
    packed = torch.frombuffer(bytearray(pickle.dumps([print])), dtype=torch.uint8)
    with pytest.raises(UnsupportedState, match="print"):
        unpack_numbers(packed)


def test_error_undoes_a_restore_and_what_follows_it(project):
    update = "self.totals['a'] += 1; self.totals['b'] += range(200); self.late = Mine.late = 1; del self.rule"
    totals = "{'a': torch.zeros(2), 'b': [3]}"
    saved = save_after_update(project, update, totals)
    callback, roots, memory = start(project, update, totals)
    before = repr(sorted(vars(callback).items()))
    started = dict(memory.started.entries)
    with pytest.raises(KeyError), memory.undo_on_error(roots):
        memory.restore(saved, roots, (), is_same_run=True)
        callback.update = callback.totals["c"] = 5
        raise KeyError
    assert repr(sorted(vars(callback).items())) == before
    assert not hasattr(callback, "late")
    assert memory.started.entries == started


@pytest.mark.parametrize(
    ("factory", "expected"),
    [
        ("get_ema_avg_fn(0.75)", 2),
        ("get_ema_multi_avg_fn(0.75)", 2),
        ("get_swa_avg_fn()", 4),
        ("get_swa_multi_avg_fn()", 4),
    ],
)
def test_torchs_averaging_function_is_restored_with_its_decay(project, factory, expected):
    update = f"self.rule = torch.optim.swa_utils.{factory}"
    rule = resume(project, save_after_update(project, update), update).rule
    average, latest, count = torch.tensor(0.0), torch.tensor(8.0), torch.tensor(1)
    if "multi" in factory:
        rule([average], [latest], count)
    else:
        average = rule(average, latest, count)
    assert average == expected


def test_an_averaging_function_whose_decay_can_change_is_an_obstacle(project):
    callback, roots, memory = start(project, "self.rule = torch.optim.swa_utils.get_ema_avg_fn(torch.tensor(0.5))")
    callback.update()
    assert "callbacks.mine.rule" in memory.take(roots).obstacles
