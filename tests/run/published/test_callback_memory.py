"""An export keeps a training callback's memory only if all of its words are public."""

import copy
import random
import string
from types import SimpleNamespace

import pytest
import torch

from llama_c4.config.private_data import split_at_path
from llama_c4.optim.custom.state import StateCodec
from llama_c4.run.published.callback_memory import omit_private_memory
from llama_c4.trainer.callbacks.memory import Memory
from llama_c4.trainer.callbacks.training_memory import NO_MEMORY
from llama_c4.trainer.rank_states import OTHER_RANKS


class Owner:
    pass


def describe(value):
    """Return the entries that a checkpoint has for a value from after `on_train_start`."""
    roots = {"callbacks.mine": Owner()}
    memory = Memory(roots, dict, StateCodec(object, [torch.ones(1)]), [__name__], [])
    memory.start(roots)
    roots["callbacks.mine"].kept = value
    return memory.list_changes(memory.take(roots))


@pytest.fixture
def export(tmp_path):
    (tmp_path / "config.yaml").write_text("runtime: {device: quokka}")
    (tmp_path / "first-try").mkdir()
    (tmp_path / "first-try/config.yaml").write_text("logging: {wandb: {entity: zebra-norm}}")
    (tmp_path / "first-try/lineage.jsonl").write_text('{"host": "compute-0-17.example.org"}\n{"host": "7.0.0.5"}\n')
    (tmp_path / "first-try/environment.json").write_text(
        '{"slurm": {"SLURM_JOB_ID": "987654", "SLURM_ARRAY_JOB_ID": "7"}}'
    )
    (tmp_path / "metrics.jsonl").write_text('{"kind": "train", "zebra_norm": 1}\n')
    (tmp_path / "mine.py").write_text('phase, label, file = "cooling", f"walrus{index}", f"best_{step}.ckpt"; m = 1')

    def export(value, *, rank=0):
        memory = NO_MEMORY | {"entries": describe(value), "roots": {"callbacks.mine": []}}
        if rank:
            memory = memory | {"entries": [], OTHER_RANKS: [{"state": memory}]}
        state = {"callbacks": {}, "memory": memory, "obstacles": {}}
        omit_private_memory(state, {"model": {"blocks.0.ibex.weight": None}}, tmp_path, run_dir=tmp_path / "first-try")
        assert (state["memory"] is memory) == (not state["obstacles"])
        return state["obstacles"]

    return export


def build_torch_objects():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.GELU())
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    return [copy.deepcopy(model), model.state_dict(), optimizer.state_dict(), scheduler]


@pytest.mark.parametrize(
    "value",
    [
        "cooling",
        {"walrus12": "quokka 1.5e-03", "zebra_norm": "nan"},
        ["blocks.7.ibex.weight", b"cooling"],
        "/home/ada/first-try/best_40.ckpt",
        build_torch_objects(),
    ],
)
def test_public_memory_stays(export, value):
    assert export(value) == {}


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize(
    "value",
    [
        *("Bearer xoxb9Qm4", b"xoxb9Qm4", bytearray(b"xoxb9Qm4"), "/tmp/a/xoxb.txt"),
        *({"xoxb": 1}, {"xoxb"}, SimpleNamespace(xoxb=1)),
        *([("quokka07",)], "m4392", "cooling1987", "compute-0-17_0", "train_987654", "zebra-norm"),
    ],
)
def test_private_memory_is_omitted_and_named_without_its_keys(export, value, rank):
    assert export(value, rank=rank) == {
        "callbacks.mine": "callbacks.mine.kept in an export, since its text may be private."
    }


def test_key_of_a_value_that_a_checkpoint_cannot_hold_is_not_exported(tmp_path):
    (tmp_path / "config.yaml").write_text("a: 1")
    path = "callbacks.mine.clients['xoxb9Qm4']"
    memory = NO_MEMORY | {"roots": {"callbacks.mine": []}}
    for parts in ({}, {"iterators": {"callbacks.mine": [path]}}, {"awaited": {"callbacks.mine": {path: "0"}}}):
        state = {"callbacks": {}, "memory": memory | parts, "obstacles": {"callbacks.mine": f"{path}, a Timeout."}}
        omit_private_memory(state, {}, tmp_path, run_dir=tmp_path)
        assert "xoxb" not in repr(state)
        assert state["obstacles"]["callbacks.mine"].startswith("callbacks.mine.clients")


def test_secret_in_an_object_of_torch_is_found(export):
    module = torch.nn.Linear(1, 1)
    module.token = "xoxb9Qm4"
    assert export(module)


@pytest.mark.parametrize(
    "name",
    [
        "layer/0/norm",
        "loss/dev/null",
        "layers[0]/attn/norm",
        "https://host/a/b",
        "|g|/|w|/layer0",
        "update / weight / norm",
    ],
)
def test_ordinary_name_has_no_path(name):
    assert split_at_path(name) == (name, "")


def test_path_is_found_after_any_prefix():
    rng = random.Random(0)
    for _ in range(300):
        word = "".join(rng.choices(string.ascii_letters, k=rng.randint(1, 8)))
        separator = rng.choice(["/", "_", "-", ".", " ", ":", "=", "(", ""])
        root = rng.choice(["/home", "/Users"] if not separator else ["/home", "/cluster7", "/my disk"])
        path = f"{root}/Ada Lovelace/{word}.txt"
        assert split_at_path(word + separator + path) == (word + separator, path)
