"""Whole runs with `recipe=modern`, whose zero head gives all other parameters a zero gradient in the first update."""

import json
import math

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from tests.end_to_end.packed.runs import rows
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

SHORT = ["recipe=modern", "training.total_tokens=2048", "training.epoch_tokens=1024", "logging.log_every=1"]


@release_after_first_case
@pytest.mark.parametrize(
    "variant", ["dynamics=basic", "topology=packed4_awc", "optim=normuon optim.rescaled_from=1194"]
)
def test_run_starts_from_uniform_predictions_and_learns(variant, micro, tmp_path):
    assert main(["train", *micro, *SHORT, "training.micro_batch_size=2", *variant.split()]) == 0
    folder = tmp_path / "runs" / "micro"
    uniform = math.log(llama_c4.load(folder).model.config.vocab_size)
    assert rows(folder, "train")[0]["loss"] == pytest.approx(uniform)
    assert json.loads((folder / "result.json").read_text())["loss"] < uniform - 0.1


def test_export_has_the_same_logits_in_transformers(micro, tmp_path):
    transformers = pytest.importorskip("transformers")
    folder, exported = tmp_path / "runs" / "micro", tmp_path / "exported"
    assert main(["train", *micro, *SHORT]) == main(["export", str(folder), "--to", str(exported)]) == 0
    tokens = torch.arange(8)[None]
    theirs = transformers.AutoModelForCausalLM.from_pretrained(exported)
    torch.testing.assert_close(theirs(tokens).logits, llama_c4.load(folder).model(tokens))
