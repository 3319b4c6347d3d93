"""The Llama-60M/130M C4 benchmark: its settings, and its protocol at toy size against transformers."""

import json
import math
import signal
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import torch.nn.functional as F

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.pack import compute_pack_key
from llama_c4.data.cache import TokenCache
from llama_c4.model.accounting import num_parameters
from llama_c4.model.llama import Llama
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.storage.checkpoint.huggingface import map_to_hf_names
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.data.small_corpus import EOS, byte_level_json, text, write_rows
from tests.hub_downloads import download_file_or_skip
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

TRAIN, VALIDATION = ([text(seed, 1 + seed % 12) for seed in seeds] for seeds in (range(80), range(100, 111)))


def compute_multiplier(step: int, total: int) -> float:
    warmup = total // 10
    return step / warmup if step < warmup else 0.1 + 0.45 * (1 + math.cos(math.pi * (step - warmup) / (total - warmup)))


def write_toy(folder: Path) -> list[str]:
    """Write a corpus, and return the overrides for 20 updates of 4 rows of 16 tokens in file order."""
    write_rows(folder / "c4-train.00000-of-01024.json.gz", TRAIN)
    write_rows(folder / "c4-validation.00000-of-00008.json.gz", VALIDATION)
    settings = f"""experiment=llama_60m_c4 data=c4_files data.files={folder} data.cache_dir={folder}/cache
        data.shuffle_documents=0 data.shuffle_blocks=false data.prepare_processes=1 data.shard_tokens=500
        model.context_length=15 model.num_layers=2 model.hidden_size=16 model.num_heads=2 model.intermediate_size=24
        training.total_updates=20 training.epoch_updates=10 training.batch_tokens=60 training.micro_batch_size=3
        runtime=cpu runtime.threads=1 runtime.precision=float64 evaluation.batch_size=4 evaluation.samples=0
        logging.log_every=4 run.output_dir={folder} run.name=toy"""
    return settings.split()


@pytest.fixture
def toy(tmp_path: Path) -> list[str]:
    (tmp_path / "tokenizer.json").write_bytes(byte_level_json())
    overrides = [*write_toy(tmp_path), f"data.tokenizer={tmp_path}/tokenizer.json"]
    assert main(["prepare", *overrides]) == 0
    return overrides


def read_run(folder: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    records = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return json.loads((folder / "result.json").read_text()), [r for r in records if r["kind"] == "train"]


@pytest.mark.parametrize(("size", "parameters", "updates"), [(60, 58_073_600, 10_000), (130, 134_105_856, 20_000)])
def test_experiment_has_the_published_size_and_schedule(size: int, parameters: int, updates: int) -> None:
    config = compose_config([f"experiment=llama_{size}m_c4"])
    plan = build_run_plan(config)
    assert (num_parameters(config.model), plan.num_updates, plan.batch_sequences) == (parameters, updates, 512)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    for step in (0, 1, updates // 10 - 1, updates // 10, updates // 2, updates - 1):
        assert get_lr(plan.update(step)) == pytest.approx(0.001 * compute_multiplier(step, updates), rel=1e-12)
    assert compute_pack_key(config) is None


def test_twenty_updates_match_transformers(toy: list[str], tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    assert main(["train", *toy]) == 0
    (result, records), config = read_run(tmp_path / "toy"), compose_config(toy)
    initial, names = Llama(config.model, seed=config.runtime.seed).state_dict(), map_to_hf_names(config.model)
    assert all(0.017 < weight.std() < 0.023 for weight in initial.values() if weight.dim() == 2)
    shape = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=320, rms_norm_eps=1e-6, **shape)).double()
    model.load_state_dict({names[name]: weight for name, weight in initial.items()})
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file=str(tmp_path / "tokenizer.json"))

    def compute_losses(texts: list[str]) -> torch.Tensor:
        rows = [[*tokenizer.encode(document)[:15], tokenizer.convert_tokens_to_ids(EOS)] for document in texts]
        labels = torch.tensor([row + [-100] * (16 - len(row)) for row in rows])
        logits = model(input_ids=labels.clamp(min=0), attention_mask=labels >= 0).logits
        is_target = labels[:, 1:] >= 0
        return F.cross_entropy(logits[:, :-1][is_target], labels[:, 1:][is_target], reduction="none")

    optimizer, losses = torch.optim.Adam(model.parameters(), lr=0.001), []
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: compute_multiplier(step, 20))
    for step in range(20):
        losses.append(compute_losses(TRAIN[4 * step : 4 * step + 4]))
        losses[-1].mean().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    # transformers computes RMSNorm and the RoPE angles in float32, even in a float64 model.
    for name, weight in llama_c4.load(tmp_path / "toy").model.state_dict().items():
        torch.testing.assert_close(weight.double(), model.state_dict()[names[name]], rtol=0, atol=1e-7)
    seconds = 0.0
    assert len(records) == 5
    for record in records:
        window = torch.cat(losses[record["update"] - 4 : record["update"]])
        assert record["loss"] == pytest.approx(window.mean().item(), abs=1e-8)
        assert record["targets_per_second"] == pytest.approx(len(window) / (record["training_seconds"] - seconds))
        seconds = record["training_seconds"]
    assert result["unpadded_targets"] == len(torch.cat(losses)) < result["targets"] == 1200
    validation = compute_losses(VALIDATION)
    assert result["perplexity"] == pytest.approx(validation.mean().exp().item(), rel=1e-8)
    assert (result["num_targets"], result["bits_per_byte"]) == (len(validation), None)


def test_run_resumes_on_two_ranks(toy: list[str], tmp_path: Path, warm: WarmStart) -> None:
    assert main(["train", *toy]) == 0
    overrides = [
        "train.py",
        *toy,
        "run.name=ranks",
        "training.checkpoint_policy=interval",
        "training.micro_batch_size=1",
    ]
    marker = tmp_path / "ranks" / "checkpoints" / "epoch*"
    first = warm.start(overrides, cwd=ROOT, environment=quiet_environment(), pauses_at=marker)
    first.wait_until_paused()
    first.send_signal(signal.SIGTERM)
    assert first.wait() == 75
    for rank in warm.start_ranks(overrides, 2, environment=quiet_environment()):
        assert rank.wait() == 0, rank.output()[1]
    (expected, expected_records), (result, records) = read_run(tmp_path / "toy"), read_run(tmp_path / "ranks")
    for key in ("loss", "unpadded_targets"):
        assert result[key] == pytest.approx(expected[key], rel=1e-12)
        assert [r[key] for r in records] == pytest.approx([r[key] for r in expected_records], rel=1e-12)


def test_t5_rows_match_the_library_and_the_run_is_evaluated_and_exported(tmp_path: Path) -> None:
    texts = ["Hello, world!", "A long document is cut after its first fifteen tokens, so this end is dropped."]
    overrides = [*write_toy(tmp_path), "training.total_updates=2", "training.epoch_updates=2"]
    write_rows(tmp_path / "c4-train.00000-of-01024.json.gz", 4 * texts)
    write_rows(tmp_path / "c4-validation.00000-of-00008.json.gz", texts)
    file = str(download_file_or_skip("google-t5/t5-small", "tokenizer.json"))
    assert main(["prepare", *overrides]) == main(["train", *overrides]) == 0
    cache, library = TokenCache.open(tmp_path / "cache"), tokenizers.Tokenizer.from_file(file)
    library.enable_truncation(16)
    library.enable_padding(length=16, pad_id=1)
    assert cache.validation.read(0, 32).reshape(2, 16).tolist() == [library.encode(t).ids for t in texts]
    assert (cache.vocab_size, library.get_vocab_size()) == (32_000, 32_100)
    assert main(["evaluate", str(tmp_path / "toy")]) == 0
    evaluation = json.loads((tmp_path / "toy" / "evaluations.jsonl").read_text())
    assert evaluation["num_targets"] == 4 + 15
    assert evaluation["loss"] == pytest.approx(read_run(tmp_path / "toy")[0]["loss"], rel=1e-12)
    assert main(["export", str(tmp_path / "toy"), "--to", str(tmp_path / "hf")]) == 0
