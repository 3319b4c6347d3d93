"""Caches, loaders and training with token ids above 65,535."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.data.cache import TokenCache
from llama_c4.data.fixed_set_files import open_fixed_set
from llama_c4.data.token_files import write_token_file
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.run.compose import compose_config
from tests.data.small_corpus import EOS, VOCAB_SIZE, byte_level_json, text, write_rows
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

OFFSET = 65_400
"""Added to every id, so that the text has ids on both sides of 65,536."""
MODEL = ["model=tiny", "model.context_length=16", "model.num_layers=1", "model.hidden_size=8", "model.num_heads=2"]
TRAIN, VALIDATION = [text(seed, 20) for seed in range(30)], [text(seed, 20) for seed in (0, 100)]


def build_large_tokenizer() -> bytes:
    """Shift the small tokenizer's ids, except the EOS, by inserting entries that no merge produces."""
    settings = json.loads(byte_level_json())
    vocab = {token: index and index + OFFSET for token, index in settings["model"]["vocab"].items()}
    settings["model"]["vocab"] = vocab | {f"filler{index}": index for index in range(1, OFFSET + 1)}
    return json.dumps(settings).encode()


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("corpus")
    write_rows(folder / "train.jsonl.gz", TRAIN)
    write_rows(folder / "val.jsonl.gz", VALIDATION)
    (folder / "large.json").write_bytes(build_large_tokenizer())
    (folder / "small.json").write_bytes(byte_level_json())
    return folder


def prepare(corpus: Path, cache: Path, *extra: str, size: str = "large") -> TokenCache:
    data = ["data=files", f"data.files={corpus}/*.gz", f"data.tokenizer={corpus / size}.json"]
    data.append("data.max_duplicates=0.9")  # one of the two validation documents is repeated
    small = ["data.shard_tokens=256", "data.shuffle_documents=0", "data.prepare_processes=1", f"data.cache_dir={cache}"]
    assert main(["prepare", *MODEL, *data, *small, *extra]) == 0
    return TokenCache.open(cache, verify=True)


def read(cache: TokenCache, split: str) -> list[int]:
    files = sorted(cache.path.glob(f"{split}-*.bin"))
    listed = {shard.path for shard in getattr(cache, split).shards}
    dtype = {"uint16-le": "<u2", "uint32-le": "<u4"}[cache.manifest["dtype"]]
    return [int(token) for file in files if file in listed for token in np.fromfile(file, dtype)]


def test_ids_equal_the_library_after_extension_in_worker_processes(corpus: Path, tmp_path: Path) -> None:
    assert prepare(corpus, tmp_path / "cache", "data.train_tokens=300").train.num_tokens < 400
    cache = prepare(corpus, tmp_path / "cache", "data.prepare_processes=2")
    library = tokenizers.Tokenizer.from_file(str(corpus / "large.json"))
    expected = [index for document in TRAIN[1:] for index in (*library.encode(document).ids, 0)]
    assert cache.manifest["dtype"] == "uint32-le" and max(expected) > 65_535
    assert read(cache, "train") == expected == cache.train.read(0, len(expected)).tolist()
    assert cache.train.read(250, 20).tolist() == expected[250:270]
    assert cache.manifest["splits"]["train"]["duplicates"]["skipped"] == 1  # the first document


def test_the_encoder_without_a_word_cache_keeps_large_ids() -> None:
    vocab = {f"w{index}": index for index in range(1, 70_000)} | {EOS: 0, "?": 70_000}
    library = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocab, unk_token="?"))
    library.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokens, ends = Tokenizer(library.to_str().encode(), eos_token=EOS, name="t").encoder.encode(
        [b"w69999 w7", b"w65536"]
    )
    assert (tokens.tolist(), ends.tolist()) == ([69_999, 7, 0, 65_536, 0], [3, 5])


def test_packed_rows_and_their_fixed_set_match_the_small_vocabulary(corpus: Path, tmp_path: Path) -> None:
    packed = ["data.longest_document=12", "data.fixed_tokens=64", "training.batch_tokens=64"]
    small = prepare(corpus, tmp_path / "small", *packed, size="small")
    large = prepare(corpus, tmp_path / "large", *packed, "--fixed-set", str(tmp_path / "set"))
    expected = [index and index + OFFSET for index in read(small, "train")]
    assert small.manifest["dtype"] == "uint16-le" and read(large, "train") == expected
    assert open_fixed_set(tmp_path / "set").tokens.flatten().tolist() == expected[: 4 * 17]


def test_llama3_token_files_and_markov_chains_keep_large_ids(tmp_path: Path) -> None:
    tokens = np.arange(65_500, 65_600)
    header = np.zeros(256, "<i4")
    header[:3] = 20240801, 7, len(tokens)
    (tmp_path / "a_train_0.bin").write_bytes(header.tobytes() + tokens.astype("<u4").tobytes())
    write_token_file(tmp_path / "a_val_0.bin", tokens[::-1])
    model = [*MODEL, "model.vocab_size=80000"]
    assert main(["prepare", *model, "data=tokens", f"data.files={tmp_path}", f"data.cache_dir={tmp_path / 'a'}"]) == 0
    cache = TokenCache.open(tmp_path / "a")
    assert read(cache, "train") == tokens.tolist() == read(cache, "validation")[::-1]
    chain = ["data=markov", "data.train_tokens=500", "data.validation_tokens=50", f"data.cache_dir={tmp_path / 'b'}"]
    assert main(["prepare", *model, *chain]) == 0
    assert max(read(TokenCache.open(tmp_path / "b"), "train")) > 65_535


@release_after_first_case
@pytest.mark.parametrize("loader", ["v1", "v2"])
def test_training_and_validation_see_the_large_ids(loader: str, corpus: Path, tmp_path: Path) -> None:
    cache = prepare(corpus, tmp_path / "cache")
    budget = ["training.total_tokens=64", "training.batch_tokens=64", "lr_schedule.warmup_steps=0", "optim.lr=0"]
    paths = [f"data.cache_dir={cache.path}", f"run.output_dir={tmp_path}", "run.name=run", f"loader={loader}"]
    padded = [f"model.vocab_size={OFFSET + VOCAB_SIZE + 24}", "data.shuffle_blocks=false", "logging.log_every=1"]
    llama_c4.train(compose_config([*MODEL, *budget, *paths, *padded, "runtime=cpu", "training.micro_batch_size=4"]))
    run: Any = llama_c4.load(tmp_path / "run", device="cpu")

    def compute_loss(ids: list[int]) -> float:
        inputs, targets = torch.tensor(ids[:-1]), torch.tensor(ids[1:])
        with torch.no_grad():
            logits = torch.cat([run.model(block[None])[0] for block in inputs.split(16)])
        return float(torch.nn.functional.cross_entropy(logits.double(), targets))

    assert run.records("train")[0]["loss"] == pytest.approx(compute_loss(read(cache, "train")[:65]), abs=1e-5)
    assert run.records("final_validation")[0]["loss"] == pytest.approx(
        compute_loss(read(cache, "validation")), abs=1e-5
    )
    with torch.no_grad():  # make the model choose the padding ids, which the tokenizer lacks
        run.model.embedding.weight[OFFSET + VOCAB_SIZE :] *= 1000
    assert run.generate("the", tokens=3, temperature=0).startswith("the")
