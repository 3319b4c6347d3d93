"""Commands reject a cache or tokenizer that differs from the run's, name both and suggest a fix."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import train_tokenizer
from tests.data.small_corpus import EOS, text, write_corpus
from tests.micro_run import remove_tokenizer
from tests.tiers import release_after_first_case


def assert_rejected(code: int, capsys: pytest.CaptureFixture[str], *fragments: str) -> str:
    """Assert exit code 2 and an error message that contains all fragments and no traceback. Return the message."""
    stderr = capsys.readouterr().err
    assert code == 2 and "Traceback" not in stderr, stderr
    assert [fragment for fragment in fragments if fragment not in stderr] == [], stderr
    return stderr


def without(overrides: list[str], key: str) -> list[str]:
    return [override for override in overrides if not override.startswith(f"{key}=")]


def last_evaluation(run: Path) -> dict[str, object]:
    return json.loads((run / "evaluations.jsonl").read_text().splitlines()[-1])


# --- caches -----------------------------------------------------------------------------------------------------------


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("corpus", ["another chain", "another text of the same settings"])
def test_replaced_cache_is_rejected_and_the_suggested_command_restores_it(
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
    replacement = TokenCache.open(cache).identity
    capsys.readouterr()

    stderr = assert_rejected(
        main(["evaluate", str(run)]), capsys, str(cache), trained_on[:16], replacement[:16], "final.pt"
    )
    assert ("source.chain_seed: 7" in stderr) == is_chain
    assert not (run / "evaluations.jsonl").exists()
    if not is_chain:
        remove_tokenizer(run)
        assert main(["export", str(run), "--to", str(tmp_path / "same-tokenizer"), "--tokenizer"]) == 0
        (run / "environment.json").unlink()  # without its fingerprint, the tokenizer cannot be verified
        to = tmp_path / "hf"
        assert_rejected(
            main(["export", str(run), "--to", str(to), "--tokenizer"]), capsys, trained_on[:16], replacement[:16]
        )
        assert not to.exists()

    name, *args = shlex.split(stderr.splitlines()[-1])
    assert name == "llama-c4" and main(args) == 0
    assert main(["evaluate", str(run), f"data.cache_dir={cache}-again"]) == 0
    result = json.loads((run / "result.json").read_text())
    assert (last_evaluation(run)["loss"], last_evaluation(run)["cache_identity"]) == (result["loss"], trained_on)


@pytest.mark.slow
def test_evaluate_and_export_need_only_the_cache(texts: list[str], tmp_path: Path) -> None:
    run, tokenizer = tmp_path / "runs" / "micro", tmp_path / "corpus" / "tokenizer.json"
    assert main(["prepare", *texts]) == train_main(texts) == 0
    for change in (lambda: tokenizer.write_text("{}"), tokenizer.unlink, lambda: shutil.rmtree(tmp_path / "corpus")):
        change()
        assert main(["evaluate", str(run)]) == 0
        assert last_evaluation(run)["loss"] == json.loads((run / "result.json").read_text())["loss"]
    assert main(["export", str(run), "--to", str(tmp_path / "hf"), "--tokenizer"]) == 0


@pytest.mark.slow
def test_extended_cache_is_accepted_for_an_earlier_run(texts: list[str], tmp_path: Path) -> None:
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
    """A different tokenizer with the same vocabulary size as the corpus's."""
    path = tmp_path / "others" / "tokenizer.json"
    path.parent.mkdir()
    path.write_bytes(train_tokenizer([text(seed) for seed in range(7)], vocab_size=320, eos_token=EOS).data)
    return path


CACHE_COMMANDS = (["prepare"], ["prepare", "--verify"], ["train"])


@pytest.mark.slow
def test_vocabulary_size_mismatch_is_rejected_by_every_command(
    texts: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    smaller, tokenizer = [*texts, "model.vocab_size=300"], str(tmp_path / "corpus" / "tokenizer.json")
    assert_rejected(main(["prepare", *smaller]), capsys, tokenizer, "model.vocab_size=300", "model.vocab_size=320")
    assert {path.name for path in tmp_path.iterdir()} == {"corpus"}
    assert main(["prepare", *texts]) == 0
    cache = f"data.cache_dir={tmp_path / 'cache'}"
    for command in CACHE_COMMANDS:
        stderr = assert_rejected(main([*command, *smaller]), capsys, cache, "another data.cache_dir")
        assert re.search(r"vocab_size: 320\b.*\b300\b", stderr)
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_different_tokenizer_of_the_same_size_is_rejected_by_fingerprint(
    texts: list[str], other_tokenizer: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["prepare", *texts]) == 0
    before = {path.name: path.read_bytes() for path in (tmp_path / "cache").iterdir()}
    fingerprint = json.loads(before["manifest.json"])["tokenizer"]["fingerprint"]
    changed, cache = [*texts, f"data.tokenizer={other_tokenizer}"], f"data.cache_dir={tmp_path / 'cache'}"
    for command in CACHE_COMMANDS:
        assert_rejected(main([*command, *changed]), capsys, cache, f"tokenizer.fingerprint: {fingerprint[:12]}")
    assert before == {path.name: path.read_bytes() for path in (tmp_path / "cache").iterdir()}
    assert not (tmp_path / "runs").exists()


def test_eos_token_outside_the_vocabulary_is_rejected(texts: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    code = main(["prepare", *texts, "data.eos_token=<|endoftext|>"])
    assert_rejected(code, capsys, "data.eos_token='<|endoftext|>'", "vocabulary")


@pytest.mark.slow
def test_document_end_must_be_the_eos_token_of_the_cache(
    texts: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["prepare", *texts]) == 0
    end = TokenCache.open(tmp_path / "cache").eos_id
    assert end is not None
    assert main(["train", *texts, f"model.document_end={end + 1}"]) == 2
    assert re.search(rf"model\.document_end={end}\b", capsys.readouterr().err)
    for name, args in (("joined", []), ("parted", [f"model.document_end={end}", "model.segment_cap=5"])):
        assert main(["train", *texts, *args, f"run.name={name}"]) == 0
    losses = [json.loads((tmp_path / "runs" / n / "result.json").read_text())["loss"] for n in ("joined", "parted")]
    assert losses[0] != losses[1]
