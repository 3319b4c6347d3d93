"""Another cache or tokenizer than the run's own, by the real commands: both are named, with a way out."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import train_tokenizer
from tests.data.small_corpus import EOS, text, write_corpus
from tests.end_to_end.commands.test_broken_inputs import refused
from tests.end_to_end.conftest import Command


def without(overrides: list[str], key: str) -> list[str]:
    return [override for override in overrides if not override.startswith(f"{key}=")]


def last_evaluation(run: Path) -> dict[str, object]:
    return json.loads((run / "evaluations.jsonl").read_text().splitlines()[-1])


# --- caches -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("corpus", ["another chain", "another text of the same settings"])
def test_a_cache_that_was_replaced_is_refused_and_what_the_message_says_makes_the_old_one_again(
    corpus: str, micro: list[str], texts: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    is_chain = corpus == "another chain"
    overrides, cache, run = micro if is_chain else texts, tmp_path / "cache", tmp_path / "runs" / "micro"
    overrides = [*without(overrides, "data.cache_dir"), f"data.cache_dir={cache}", "logging.progress=off"]
    assert main(["prepare", *overrides]) == train_main(overrides) == 0
    trained_on = TokenCache.open(cache).identity
    shutil.rmtree(cache)
    other = write_corpus(tmp_path / "other", documents=80, words=60)
    assert main(["prepare", *overrides, "data.chain_seed=7" if is_chain else f"data.files={other.files}"]) == 0
    in_place = TokenCache.open(cache).identity
    capsys.readouterr()

    said = refused(main(["evaluate", str(run)]), capsys, str(cache), trained_on[:16], in_place[:16], "final.pt")
    assert ("source.chain_seed: 7 in the cache" in said) == is_chain
    assert not (run / "evaluations.jsonl").exists()
    if not is_chain:
        to = tmp_path / "hf"
        refused(main(["export", str(run), "--to", str(to), "--tokenizer"]), capsys, trained_on[:16], in_place[:16])
        assert not to.exists()

    name, *words = shlex.split(said.splitlines()[-1])
    assert name == "llama-c4" and main(words) == 0
    assert main(["evaluate", str(run), f"data.cache_dir={cache}-again"]) == 0
    result = json.loads((run / "result.json").read_text())
    assert (last_evaluation(run)["loss"], last_evaluation(run)["cache_identity"]) == (result["loss"], trained_on)


def test_the_cache_alone_decides_so_a_tokenizer_that_is_gone_or_another_one_does_not_matter(
    texts: list[str], tmp_path: Path
) -> None:
    run, tokenizer = tmp_path / "runs" / "micro", tmp_path / "corpus" / "tokenizer.json"
    assert main(["prepare", *texts]) == train_main(texts) == 0
    for change in (lambda: tokenizer.write_text("{}"), tokenizer.unlink, lambda: shutil.rmtree(tmp_path / "corpus")):
        change()
        assert main(["evaluate", str(run)]) == 0
        assert last_evaluation(run)["loss"] == json.loads((run / "result.json").read_text())["loss"]
    assert main(["export", str(run), "--to", str(tmp_path / "hf"), "--tokenizer"]) == 0


def test_a_cache_that_was_extended_is_the_one_that_the_run_was_trained_on(texts: list[str], tmp_path: Path) -> None:
    assert main(["prepare", *texts, "data.train_tokens=1100"]) == train_main(texts) == 0
    before = TokenCache.open(tmp_path / "cache").identity
    assert main(["prepare", *texts]) == 0
    after = TokenCache.open(tmp_path / "cache").identity
    run = tmp_path / "runs" / "micro"
    assert main(["evaluate", str(run)]) == 0
    assert last_evaluation(run)["cache_identity"] == after != before
    assert last_evaluation(run)["loss"] == json.loads((run / "result.json").read_text())["loss"]


# --- tokenizers -------------------------------------------------------------------------------------------------------


@pytest.fixture
def other_tokenizer(tmp_path: Path) -> Path:
    """A tokenizer of as many entries as that of the corpus."""
    path = tmp_path / "others" / "tokenizer.json"
    path.parent.mkdir()
    path.write_bytes(train_tokenizer([text(seed) for seed in range(7)], vocab_size=320, eos_token=EOS).data)
    return path


def mistake(done: object, *words: str) -> None:
    """Exit code 2, one message that holds the words, no traceback."""
    code, said = done.returncode, done.stderr  # type: ignore[attr-defined]
    assert code == 2 and "Traceback" not in said, said
    assert [word for word in words if word not in said] == [], said


def test_a_vocabulary_of_another_size_than_the_models_is_refused_by_every_command(
    texts: list[str], tmp_path: Path, llama_c4: Command, train: Command
) -> None:
    larger, path = [*texts, "model.vocab_size=400"], str(tmp_path / "corpus" / "tokenizer.json")
    mistake(llama_c4("prepare", *larger), path, "320 entries, but model.vocab_size=400", "set model.vocab_size=320")
    assert {place.name for place in tmp_path.iterdir()} == {"corpus"}
    assert llama_c4("prepare", *texts).returncode == 0
    cache = f"data.cache_dir={tmp_path / 'cache'}"
    for done in (llama_c4("prepare", *larger), llama_c4("prepare", "--verify", *larger), train(*larger)):
        mistake(done, cache, "vocab_size: 320 in the cache, 400 asked for", "name another data.cache_dir")
    assert not (tmp_path / "runs").exists()


def test_a_tokenizer_of_the_same_size_that_is_not_the_caches_is_refused_by_its_hash(
    texts: list[str], other_tokenizer: Path, tmp_path: Path, llama_c4: Command, train: Command
) -> None:
    assert llama_c4("prepare", *texts).returncode == 0
    kept = {path.name: path.read_bytes() for path in (tmp_path / "cache").iterdir()}
    fingerprint = json.loads(kept["manifest.json"])["tokenizer"]["fingerprint"]
    changed = [*texts, f"data.tokenizer={other_tokenizer}"]
    for done in (llama_c4("prepare", *changed), llama_c4("prepare", "--verify", *changed), train(*changed)):
        mistake(done, f"data.cache_dir={tmp_path / 'cache'}", f"tokenizer.fingerprint: {fingerprint[:12]} in the cache")
    assert kept == {path.name: path.read_bytes() for path in (tmp_path / "cache").iterdir()}
    assert not (tmp_path / "runs").exists()


def test_a_tokenizer_without_the_end_of_documents_is_refused(texts: list[str], llama_c4: Command) -> None:
    done = llama_c4("prepare", *texts, "data.eos_token=<|endoftext|>")
    mistake(done, "data.eos_token='<|endoftext|>'", "not an entry of", "name the token that ends a document")


def test_documents_are_parted_by_the_end_token_of_the_cache_alone(
    texts: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["prepare", *texts]) == 0
    end = TokenCache.open(tmp_path / "cache").eos_id
    assert end is not None
    assert main(["train", *texts, f"model.document_end={end + 1}"]) == 2
    assert f"set model.document_end={end}\n" in capsys.readouterr().err
    for name, words in (("joined", []), ("parted", [f"model.document_end={end}", "model.segment_cap=5"])):
        assert main(["train", *texts, *words, f"run.name={name}"]) == 0
    losses = [json.loads((tmp_path / "runs" / n / "result.json").read_text())["loss"] for n in ("joined", "parted")]
    assert losses[0] != losses[1]
