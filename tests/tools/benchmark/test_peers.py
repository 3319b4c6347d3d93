"""A minimal peer benchmark: all libraries compute the same update and are recorded."""

from pathlib import Path

import pytest

from llama_c4.model.llama import build_llama_config, build_model
from llama_c4.storage.checkpoint.huggingface import export_hugging_face
from llama_c4.tools.benchmark import peers
from tests.linux import needs_linux
from tests.tools.benchmark.commands import Compare

SMALLEST = "--model tiny --context-length 16 --micro-batch-size 2 --rounds 1"


@pytest.mark.slow
@needs_linux
def test_every_peer_does_the_same_updates_and_is_recorded(compare: Compare) -> None:
    pytest.importorskip("transformers", reason="the peers are those of transformers")
    pytest.importorskip("accelerate", reason="transformers' Trainer needs accelerate")
    names = ("plain torch, same levers", peers.HF_TRAINER_NAME)
    lines, record = compare(peers, f"{SMALLEST} --warmup 1 --candidates", *names)
    assert (record["benchmark"], record["model"], record["precision"]) == ("peers", "tiny", "float32")
    assert (record["context_length"], record["micro_batch_size"], record["rounds"], record["warmup"]) == (16, 2, 1, 1)
    rows = record["results"]
    assert list(rows) == ["llama_c4", *names]
    for row in rows.values():
        assert len(row["seconds"]) == 1 and 0 < row["seconds"][0] < 60  # the warm-up does not count
        assert row["peak_bytes"] > 100 * 2**20  # a process with torch in it
        assert row["values"] == pytest.approx(rows["llama_c4"]["values"], rel=1e-4) and len(row["values"]) == 2
    # An untrained model with a vocabulary of 4,096 has the loss ln 4096.
    assert rows["llama_c4"]["values"][0] == pytest.approx(8.318, abs=0.1)
    assert all(heading in lines[0] for heading in ("candidate", "s/pass", "speedup", "MiB", "loss"))


@pytest.mark.release
def test_peers_accumulate_gradients_like_us(compare: Compare) -> None:
    args = "--model tiny --context-length 16 --micro-steps 2 --warmup 0 --rounds 4 --candidates"
    _, record = compare(peers, args, "plain torch")
    ours, theirs = (row["values"] for row in record["results"].values())
    assert ours == pytest.approx(theirs, rel=1e-5) and ours[0] == ours[1] != ours[2] != ours[3]


@pytest.mark.slow
def test_evaluation_matches_plain_torch(compare: Compare) -> None:
    args = f"{SMALLEST} --warmup 0 --evaluation --candidates"
    _, record = compare(peers, args, peers.HF_TRAINER_NAME, "plain torch")
    ours, theirs = record["results"].values()  # the Trainer is skipped for evaluation
    assert ours["values"] == pytest.approx(theirs["values"], rel=1e-5)


@pytest.mark.slow
def test_a_pretrained_model_is_evaluated_like_transformers(compare: Compare, tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    shape = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 8}
    config = build_llama_config(vocab_size=50, init_std=0.5, **shape)
    export_hugging_face(build_model(config, seed=0).state_dict(), config, tmp_path / "model")
    _, record = compare(peers, f"{SMALLEST} --warmup 0 --pretrained {tmp_path / 'model'} --candidates transformers")
    ours, theirs = record["results"].values()
    assert ours["values"] == pytest.approx(theirs["values"], rel=1e-5)
