"""`evaluate` and `compare` on token caches that a run was not trained on."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.results.runs.final_losses import get_final_loss
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from tests.data.small_corpus import text, write_rows
from tests.micro_run import BUDGET, SHAPE, remove_tokenizer

pytestmark = pytest.mark.slow

TEST_TEXTS = [text(seed) for seed in range(500, 508)]
MODEL = [*SHAPE, "model.vocab_size=300"]
RUN = [*MODEL, *BUDGET, "training.total_tokens=560", "runtime=cpu", "evaluation.batch_size=4", "evaluation.samples=0"]


def prepare(cache: str, *overrides: str) -> None:
    assert main(["prepare", "data=files", "data.prepare_processes=1", f"data.cache_dir={cache}", *overrides]) == 0


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the run `a` and its trained tokenizer, a run `b` on other text, and a test set."""
    folder = tmp_path_factory.mktemp("other_caches")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        write_rows(Path("test.jsonl.gz"), TEST_TEXTS)
        for name, first, extra in (("a", 0, []), ("b", 100, ["data.tokenizer=outputs/a"])):
            write_rows(Path(f"{name}.jsonl.gz"), [text(seed) for seed in range(first, first + 60)])
            prepare(f"cache-{name}", *MODEL, f"data.files={name}.jsonl.gz", *extra)
            llama_c4.train(compose_config([*RUN, f"data.cache_dir=cache-{name}", f"run.name={name}"]))
        prepare("test", "data.validation_files=test.jsonl.gz", "data.tokenizer=outputs/a")
    return folder


@pytest.fixture(autouse=True)
def folder(original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "copy"))


@pytest.fixture
def command(capsys: pytest.CaptureFixture[str]) -> Any:
    """`command(*args, code=0)` returns the output of a command, or its error message."""

    def run(*args: str, code: int = 0) -> str:
        capsys.readouterr()
        exit_code, output = main(list(args)), capsys.readouterr()
        assert exit_code == code, output.err
        return output.err if code else output.out

    return run


def read_files(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def parse_loss(line: str) -> float:
    return float(re.findall(r"loss ([\d.]+)", line)[0])


def test_a_test_set_gives_the_right_loss_and_leaves_the_validation_alone(command: Any) -> None:
    before = read_files("outputs/a")
    line = command("evaluate", "outputs/a", "data.cache_dir=test")
    run = llama_c4.load("outputs/a", device="cpu")
    ids = torch.tensor([i for document in TEST_TEXTS for i in (*run.tokenizer.encode(document), run.tokenizer.eos_id)])
    with torch.no_grad():
        logits = torch.cat([run.model(block[None])[0] for block in ids[:-1].split(16)])
    expected = float(torch.nn.functional.cross_entropy(logits.double(), ids[1:]))
    assert parse_loss(line) == pytest.approx(expected, abs=1e-5)
    assert f"{len(ids) - 1} tokens of test, context length " in line

    after = read_files("outputs/a")
    assert before.items() <= after.items() and {path.parts[2] for path in after.keys() - before} == {"other_caches"}
    (file,) = Path("outputs/a").glob("other_caches/*/evaluations.jsonl")
    record = json.loads(file.read_text())
    assert record["cache_dir"] == "test" and record["loss"] == pytest.approx(expected, abs=1e-5)
    for name in ("result.json", "metrics.jsonl"):
        Path("outputs/a", name).unlink()
    assert get_final_loss(read_run(Path("outputs/a"))) is None and read_run(Path("outputs/a")).evaluated is None


def test_a_launcher_evaluates_again_after_the_cache_is_replaced(command: Any) -> None:
    def evaluate(*launcher: str) -> float:
        return parse_loss(command("evaluate", "outputs/a/final.pt", "data.cache_dir=test", *launcher))

    old_loss = evaluate("hydra/launcher=debug")
    shutil.rmtree("test")
    prepare("test", "data.validation_files=b.jsonl.gz", "data.tokenizer=outputs/a")
    assert evaluate("hydra/launcher=debug") == evaluate() != old_loss


def test_a_moved_cache_is_still_the_own_validation(command: Any) -> None:
    Path("cache-a").rename("moved")
    assert "of moved, the training cache" in command("evaluate", "outputs/a", "data.cache_dir=moved")
    run = read_run(Path("outputs/a"))
    assert run.evaluations[0]["loss"] == run.final_loss and not Path("outputs/a/other_caches").exists()


def test_an_identical_tokenizer_replaces_the_training_cache(command: Any) -> None:
    loss = parse_loss(command("evaluate", "outputs/a", "data.cache_dir=test"))
    run = llama_c4.load("outputs/a", device="cpu")
    remove_tokenizer("outputs/a")
    sample, eos_id = run.generate("a", tokens=4), run.tokenizer.eos_id
    shutil.rmtree("cache-a")
    assert parse_loss(command("evaluate", "outputs/a", "data.cache_dir=test")) == loss
    assert not Path("outputs/a/evaluations.jsonl").exists()
    assert llama_c4.load("outputs/a", device="cpu", cache_dir="test").generate("a", tokens=4) == sample
    command("generate", "outputs/a", "a", "data.cache_dir=test", "--tokens", "4")
    command("export", "outputs/a", "--to", "hf")
    assert json.loads(Path("hf/config.json").read_text())["eos_token_id"] == eos_id

    prepare("retrained", *MODEL, "data.files=b.jsonl.gz")
    assert "cache-a no longer holds" in command("evaluate", "outputs/a", "data.cache_dir=retrained", code=2)
    assert "was trained on token cache" in command("generate", "outputs/a", "a", "data.cache_dir=retrained", code=2)
    environment = json.loads(Path("outputs/a/environment.json").read_text())
    del environment["tokenizer"]  # as in a run of an older version
    Path("outputs/a/environment.json").write_text(json.dumps(environment))
    assert "cache-a no longer holds" in command("evaluate", "outputs/a", "data.cache_dir=test", code=2)


def test_a_local_tokenizer_file_replaces_the_training_cache_until_it_changes(command: Any) -> None:
    expected = command("generate", "outputs/b", "a", "--tokens", "4")
    remove_tokenizer("outputs/b")
    shutil.rmtree("cache-b")
    assert command("generate", "outputs/b", "a", "--tokens", "4") == expected
    with Path("cache-a/tokenizer.json").open("a") as file:
        file.write(" ")
    assert "cache-b" in command("generate", "outputs/b", "a", code=2)


def test_another_context_length_keeps_the_validation_sums(command: Any) -> None:
    before = read_files("outputs/a/validation_sums")
    command("evaluate", "outputs/a", "evaluation.context_length=8")
    assert before and read_files("outputs/a/validation_sums") == before


def test_an_export_with_a_rewritten_tokenizer_needs_no_training_cache(command: Any) -> None:
    expected = parse_loss(command("evaluate", "outputs/a", "data.cache_dir=test"))
    command("export", "outputs/a", "--to", "hf", "--tokenizer")
    assert Path("hf/tokenizer.json").read_bytes() != Path("test/tokenizer.json").read_bytes()
    shutil.rmtree("cache-a")
    assert parse_loss(command("evaluate", "hf", "data.cache_dir=test")) == pytest.approx(expected, abs=1e-5)
    prepare("test-hf", "data.validation_files=test.jsonl.gz", "data.tokenizer=hf")
    Path("hf/config.yaml").unlink()  # now it is a foreign model
    assert parse_loss(command("evaluate", "hf", "data.cache_dir=test-hf")) == pytest.approx(expected, abs=1e-5)


def test_another_tokenizer_is_rejected_with_a_hint(command: Any) -> None:
    prepare("retrained", *MODEL, "data.files=b.jsonl.gz")
    command("export", "outputs/a", "--to", "hf", "--tokenizer")
    before = read_files("outputs/a")
    for model in ("outputs/a", "hf"):
        error = command("evaluate", model, "data.cache_dir=retrained", code=2)
        assert "the tokenizers of the cache and of" in error and re.search(rf"data.tokenizer=\S*{model}$", error)
    assert read_files("outputs/a") == before


def test_compare_uses_the_losses_on_the_chosen_cache(command: Any) -> None:
    runs = ("outputs/a", "outputs/b")
    error = command("compare", *runs, "--cache", "test", code=2)
    assert "`llama-c4 evaluate outputs/a outputs/b data.cache_dir=test`" in error
    losses = [parse_loss(line) for line in command("evaluate", *runs, "data.cache_dir=test").splitlines()]
    report = command("compare", *runs, "--cache", "test")
    assert "validation split of test" in report and all(f"{loss:.4f}" in report for loss in losses)
    assert "different validation splits" in command("compare", *runs, code=2)

    loss_b = parse_loss(command("evaluate", "outputs/b", "data.cache_dir=cache-a"))
    report = command("compare", *runs, "--cache", "cache-a")
    assert f"{read_run(Path('outputs/a')).final_loss:.4f}" in report and f"{loss_b:.4f}" in report


@pytest.mark.release
def test_corpora_with_the_same_validation_tokens_are_arms_and_can_be_compared(command: Any) -> None:
    shared = ["data.validation_files=test.jsonl.gz", "data.tokenizer=outputs/a"]
    prepare("first", *MODEL, "data.files=a.jsonl.gz", *shared)
    prepare("second", *MODEL, "data.files=b.jsonl.gz", "data.shuffle_seed=7", *shared)
    arms = ["--arm=first=data.cache_dir=first", "--arm=second=data.cache_dir=second"]
    search = ["optim.lr=0.01", "--search=optim.lr=0.007:0.01", "runtime.seed=1,2", "--no-speedup"]
    assert "has other training data." in command("tune", *RUN, *arms, *search, "--folder=study")

    (_, row) = json.loads(Path("study/comparison.json").read_text())["results"]
    comparison = json.loads(command("compare", "study/confirm/size-1", "--json"))
    assert abs(comparison["difference"]["t"]) > 0 and comparison["difference"]["p"] == pytest.approx(row["p"])
    assert [caveat["kind"] for caveat in comparison["recipes"][1]["caveats"]] == ["data"]

    command("plot", "study", "--out=study.png")
    command("report", "study", "--out=study.html")

    shutil.rmtree("first")
    assert json.loads(command("compare", "study/confirm/size-1", "--json")) == comparison
    for file in Path("study/confirm").rglob("environment.json"):  # as before version 0.14
        file.write_text(json.dumps(json.loads(file.read_text()) | {"validation_identity": None}))
    assert "need their token caches" in command("compare", "study/confirm/size-1", code=2)


def test_runs_on_other_files_are_never_seeds_of_one_recipe(command: Any) -> None:
    shared = ["data.validation_files=test.jsonl.gz", "data.tokenizer=outputs/a"]
    for seed, name in enumerate("ab"):
        prepare(name, *MODEL, f"data.files={name}.jsonl.gz", *shared)
        command("train", *RUN, f"data.cache_dir={name}", f"runtime.seed={seed}", f"run.output_dir=pool/{name}")

    command("evaluate", str(next(Path("pool/b").glob("llama*"))), "data.cache_dir=a")
    for options in ([], ["--cache=a"]):
        first, second = json.loads(command("compare", "pool", "--json", *options))["recipes"]
        assert (first["seeds"], second["seeds"]) == (1, 1)
        assert [caveat["kind"] for caveat in first.get("caveats") or second["caveats"]] == ["data"]
    assert len(json.loads(command("report", "pool", "--json"))["studies"]) == 2
    assert "same corpus" in command("trial", "pool/a", "pool/b", "--noise=0.01", code=2)


@pytest.mark.release
def test_other_text_under_the_same_file_name_is_stated(command: Any) -> None:
    for name in "ab":
        shutil.copy(f"{name}.jsonl.gz", "text.jsonl.gz")
        prepare(
            name, *MODEL, "data.files=text.jsonl.gz", "data.validation_files=test.jsonl.gz", "data.tokenizer=outputs/a"
        )
    arms = ["--arm=base=data.cache_dir=a", "--arm=idea=data.cache_dir=b optim.beta2=0.97"]
    search = ["optim.lr=0.01", "--search=optim.lr=0.007:0.01", "runtime.seed=1,2", "--no-speedup"]
    assert "has other training data." in command("tune", *RUN, *arms, *search, "--folder=study")
    assert "has other training data" in command("compare", "study/confirm/size-1")

    shutil.copytree("a", "moved")
    for name in ("a", "moved"):
        command("train", *RUN, f"data.cache_dir={name}", "run.on_finished=skip")
    assert "another token cache" in command("train", *RUN, "data.cache_dir=b", "run.on_finished=skip", code=2)


def test_a_test_set_cannot_be_trained_on_and_needs_a_tokenizer(command: Any) -> None:
    assert "only validation text" in command("train", *RUN, "data.cache_dir=test", code=2)
    assert "data.tokenizer=RUN" in command("prepare", "data=files", "data.validation_files=test.jsonl.gz", code=2)
    command("prepare", "--verify", "data.cache_dir=test")
