"""Repeat the training test of llm.c, whose losses were computed by other people and other code.

`test_gpt2.c` of https://github.com/karpathy/llm.c (02e439d) overfits GPT-2 124M on one batch of 4 × 64 tokens.
shakespeare_gpt2_ids.txt has the first GPT-2 token ids of its public-domain text, with an end-of-text token before every
speech. The test covers the token reader, the loader, the loss, AdamW and the loop. It does not cover Llama or a GPU.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest

from llama_c4.commands.main import main
from tests.end_to_end.runs import records
from tests.hub_downloads import download_model_or_skip

MODEL = "openai-community/gpt2"
PUBLISHED_LOSSES = [5.27001, 4.05971, 3.37512, 2.80078, 2.31538, 1.84903, 1.39466, 0.99915, 0.62408, 0.37651]
# We measure 0.0003 and leave room for other processors' rounding; llm.c allows 0.01. It also decays the vectors, but by
# only 1e-6 of their size per update.
TOLERANCE = 0.001
BATCH_TOKENS = 4 * 64
OVERRIDES = [
    f"training.init_from={MODEL}",
    "model.context_length=64",
    "model.config.resid_pdrop=0",
    "model.config.embd_pdrop=0",
    "model.config.attn_pdrop=0",
    "data=tokens",
    "data.files=tokens",
    "data.passes=10",
    f"training.batch_tokens={BATCH_TOKENS}",
    "training.total_updates=10",
    "training.epoch_updates=10",
    "training.checkpoint_policy=none",
    "lr_schedule=constant",
    "lr_schedule.warmup_steps=0",
    "optim.lr=1e-4",
    "optim.beta1=0.9",
    "optim.beta2=0.999",
    "optim.weight_decay=0.01",
    "optim.grad_clip=null",
    "runtime=cpu",
    "logging.log_every=1",
    "evaluation.samples=0",
    "run.name=gpt2",
]


@pytest.mark.release
def test_gpt2_has_the_ten_published_losses_of_llm_c(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    download_model_or_skip(MODEL)

    ids = np.loadtxt(Path(__file__).with_name("shakespeare_gpt2_ids.txt"), dtype="<u2")
    Path("tokens").mkdir()
    ids[: BATCH_TOKENS + 1].tofile("tokens/train.bin")  # the last token is only a target
    ids[BATCH_TOKENS + 1 :].tofile("tokens/val.bin")

    try:
        assert main(["prepare", *OVERRIDES]) == 0
        assert main(["train", *OVERRIDES]) == 0
        losses = [record["loss"] for record in records(Path("outputs/gpt2")) if record["kind"] == "train"]
    finally:
        shutil.rmtree("outputs", ignore_errors=True)  # the run's copy of the source weights takes 0.5 GB
    assert losses == pytest.approx(PUBLISHED_LOSSES, abs=TOLERANCE)
