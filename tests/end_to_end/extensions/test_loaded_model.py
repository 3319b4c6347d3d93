"""`load`, `evaluate` and `export` give the model that was trained, or an error."""

from pathlib import Path

import pytest

import llama_c4
from llama_c4.config.errors import CheckpointError
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint
from tests.end_to_end.extensions.lab import Lab, read_loss
from tests.tiers import slow_after_first_case

RUN = "outputs/a"
ACCEPT = "run.code_change=accept"
HOOK = "run.model.act.register_forward_hook(lambda module, inputs, output: 4 * output)"


def train(lab: Lab, statement: str) -> None:
    lab.write(
        "lab_change.py", f"import torch\nclass Change:\n    def on_train_start(self, run):\n        {statement}\n"
    )
    callback = ["+callbacks.c._target_=lab_change.Change", "+callbacks.c.affects_training=true"]
    lab.train("run.name=a", "+model.act._target_=torch.nn.GELU", *callback)


@slow_after_first_case
@pytest.mark.parametrize("statement", [HOOK, "run.model.act.approximate = 'tanh'", "run.model.act = torch.nn.Tanh()"])
def test_a_model_that_a_callback_has_changed_is_rejected(lab: Lab, statement: str) -> None:
    train(lab, statement)
    with pytest.raises(CheckpointError, match=ACCEPT):
        llama_c4.load(RUN)
    lab.run("evaluate", RUN, code=2)
    lab.run("export", RUN, "--to", "weights", code=2)
    lab.run("evaluate", RUN, ACCEPT)
    lab.run("export", RUN, ACCEPT, "--to", "weights")
    assert type(llama_c4.load("weights").model.act).__name__ == "GELU"


@pytest.mark.slow
def test_a_model_whose_unsaved_buffer_a_callback_has_changed_is_rejected(micro: list[str]) -> None:
    edit = "_target_:tests.end_to_end.extensions.edits.Execute,code:'run.model.rotary.table.mul_(0.5)',step:1"
    folder = llama_c4.train(llama_c4.compose(*micro, f"+callbacks.c={{{edit},affects_training:true}}"))
    with pytest.raises(CheckpointError, match=r"rotary\.table"):
        llama_c4.load(folder)


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["run.optimizer.param_groups[0]['weight_decay'] = 0.5", f"{HOOK}.remove()"])
def test_other_callbacks_are_no_obstacle(lab: Lab, statement: str) -> None:
    train(lab, statement)
    assert f"{read_loss(Path(RUN)):.6f}" in lab.run("evaluate", RUN)
    assert "callbacks.c" not in lab.output


@pytest.mark.slow
def test_a_checkpoint_without_the_record_loads_with_a_warning(lab: Lab) -> None:
    train(lab, HOOK)
    file = Path(RUN, "final.pt")
    saved = read_checkpoint(file)
    del saved.parts["observer.callbacks"]["model_changes"]
    write_checkpoint(file, saved.parts, header=saved.header, progress=saved.progress)
    lab.run("evaluate", str(file))
    assert "callbacks.c" in lab.output


def test_load_rejects_an_edited_class(lab: Lab) -> None:
    lab.train("run.name=a")
    lab.edit("lab_scale.py", "1.0", "2.0")
    with pytest.raises(CheckpointError, match="trust_code"):
        llama_c4.load(RUN)
