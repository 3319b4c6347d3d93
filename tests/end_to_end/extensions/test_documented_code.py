"""The Python blocks of docs/extending.md work as written."""

import re
import sys

import pytest

import llama_c4
from tests.end_to_end.conftest import ROOT
from tests.end_to_end.runs import records


@pytest.mark.slow
def test_the_documented_model_source_and_schedule_train(tmp_path, monkeypatch):
    blocks = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/extending.md").read_text(), re.DOTALL | re.MULTILINE)
    (tmp_path / "my_code.py").write_text("\n\n".join(blocks))
    texts = [" ".join(f"{number * word * 7919 % 99991:x}" for word in range(100)) for number in range(40)]
    (tmp_path / "texts.csv").write_text("\n".join(["text", *texts]))
    monkeypatch.chdir(tmp_path)
    overrides = [
        "model._target_=my_code.LayerNormLlama", "model.hidden_size=8", "model.context_length=16", "model.vocab_size=280", "data._target_=my_code.Table", "data.file=texts.csv", "data.prepare_processes=1",
        "lr_schedule._target_=my_code.inverse_sqrt", "lr_schedule.warmup_steps=2", "optim.lr=0.01", "runtime=cpu",
        "training.total_updates=4", "training.epoch_updates=4", "training.batch_tokens=64", "logging.log_every=1",
    ]  # fmt: skip
    try:
        llama_c4.prepare(config := llama_c4.compose(*overrides))
        folder = llama_c4.train(config)
    finally:
        sys.modules.pop("my_code", None)
    lrs = [row["lr"] for row in records(folder) if row["kind"] == "train"]
    assert lrs == pytest.approx([0.005, 0.01, 0.01 * (2 / 3) ** 0.5, 0.01 * 0.5**0.5])
