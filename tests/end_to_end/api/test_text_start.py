"""Every use of a model starts a text as its training data did. The reference is the model on the cached tokens."""

import itertools
import json
import shutil
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.data.token_files import write_token_file
from llama_c4.model.generation import generate_tokens
from llama_c4.run.samples import SAMPLING
from tests.data.small_corpus import EOS, tokenizer, write_rows
from tests.micro_run import text_overrides
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

EOS_ID = tokenizer().eos_id
LAYOUTS = {
    "stream": [],
    "packed": ["data.longest_document=32"],
    "token files": ["data=fineweb10b", f"data.document_begin={EOS_ID}", "data.validation_tokens=96"],
    "masked": [f"model.document_end={EOS_ID}"],
    "padded": ["data.padded_rows=true"],
    "padded and masked": ["data.padded_rows=true", f"model.document_end={EOS_ID}"],
}
TEXT = "the of and to in a is that for it as was with be by on not"
IDS = tokenizer().encode(TEXT)
CONTEXT_LENGTH = 48


def export(folder):
    assert main(["export", str(folder / "micro"), "--to", str(folder / "export")]) == 0
    shutil.copytree(folder / "export", folder / "hub", ignore=shutil.ignore_patterns("config.yaml"))


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    @cache
    def train(layout):
        folder = tmp_path_factory.mktemp("layout")
        overrides = text_overrides(folder / "corpus", folder / "cache", folder)
        for file in (folder / "corpus/en").iterdir():
            write_rows(file, [TEXT] * 20)
        if layout == "token files":
            overrides = [text for text in overrides if not text.startswith(("data=", "data.tokenizer", "data.prepare"))]
            for split in ("train", "val"):
                write_token_file(folder / f"corpus/en/fineweb_{split}_000000.bin", np.array([EOS_ID, *IDS] * 40))
        # Large weights make the predictions depend on every token.
        overrides += [*LAYOUTS[layout], f"model.context_length={CONTEXT_LENGTH}", "model.init_std=0.5"]
        overrides += ["training.batch_tokens=144", "training.total_tokens=288", "evaluation.subset_blocks=2"]
        assert main(["prepare", *overrides]) == 0
        assert main(["train", *overrides, "evaluation.samples=1"]) == 0
        if layout == "token files":
            (folder / "micro/tokenizer.json").write_bytes(tokenizer().data)
        export(folder)

        # What precedes a document in a training sequence. Only a stream's very first document is an exception.
        run = llama_c4.load(folder / "micro", device="cpu")
        start = 0 if run.config.data.has_separate_sequences else len(IDS)
        tokens = run.cache.train.read(start, start + CONTEXT_LENGTH).tolist()
        prefix = tokens[: tokens.index(IDS[0])]
        assert tokens[len(prefix) :][: len(IDS)] == IDS
        return SimpleNamespace(folder=folder, overrides=overrides, run=run, prefix=prefix, is_masked="masked" in layout)

    return train


@pytest.fixture(params=LAYOUTS)
def trained(request, train):
    return train(request.param)


def score(trained, ids):
    """Return the log-likelihood of every id but the first."""
    with torch.no_grad():
        logits = trained.run.model(torch.tensor([ids[:-1]]))[0].double()
    return -torch.nn.functional.cross_entropy(logits, torch.tensor(ids[1:]), reduction="none")


def continue_greedily(trained, ids):
    new_ids = []
    for _ in range(6):
        next_id = int(trained.run.model(torch.tensor([ids + new_ids]))[0, -1].argmax())
        if next_id == EOS_ID:
            break
        new_ids.append(next_id)
    return new_ids


@release_after_first_case
@pytest.mark.parametrize("source", ["micro", "export", "hub"])
def test_loss_and_generate(trained, source):
    run = llama_c4.load(trained.folder / source, device="cpu")
    scores = score(trained, trained.prefix + IDS)
    if source == "hub" and trained.is_masked:
        scores = scores[len(trained.prefix) :]
    assert run.loss(TEXT) == pytest.approx(-scores.mean().item(), abs=1e-4)
    assert run.loss("a") == pytest.approx(-score(trained, [EOS_ID, *run.tokenizer.encode("a")]).item(), abs=1e-4)

    new_ids = continue_greedily(trained, trained.prefix + run.tokenizer.encode("a"))
    assert run.generate("a", tokens=6, temperature=0) == "a" + "".join(run.tokenizer.decode_stream(new_ids))
    first_id = continue_greedily(trained, [EOS_ID])[:1]
    assert run.generate("", tokens=1, temperature=0) == "".join(run.tokenizer.decode_stream(first_id))


@pytest.mark.parametrize("trained", [name for name in LAYOUTS if name != "token files"], indirect=True)  # it has none
def test_samples(trained):
    run = trained.run
    (sample,) = json.loads((trained.folder / "micro/samples.json").read_text())["samples"]
    ids = trained.prefix + run.tokenizer.encode(sample["text"])
    new_ids = generate_tokens(run.language_model, ids, SAMPLING, eos_id=EOS_ID, runtime=run.runtime)
    assert sample["written"] == "".join(run.tokenizer.decode_stream(new_ids))


@pytest.mark.parametrize("source", ["micro", "hub"])
def test_tasks(trained, source):
    instance = pytest.importorskip("lm_eval.api.instance")
    model = llama_c4.load_harness_model(llama_c4.load(trained.folder / source, device="cpu"))

    def request(kind, *arguments):
        return getattr(model, kind)([instance.Instance(kind, {}, arguments, 0)])[0]

    scores = score(trained, trained.prefix + IDS)
    if not trained.prefix:  # EOS predicts only the first token
        scores = torch.cat([score(trained, [EOS_ID, IDS[0]]), scores])
    context = tokenizer().encode("the")
    assert request("loglikelihood", "the", TEXT[3:])[0] == pytest.approx(scores[len(context) :].sum().item(), abs=1e-3)
    assert request("loglikelihood", "", TEXT)[0] == pytest.approx(scores.sum().item(), abs=1e-3)
    assert request("loglikelihood_rolling", TEXT) == pytest.approx(scores.sum().item(), abs=1e-3)
    expected = tokenizer().decode(continue_greedily(trained, trained.prefix + context))
    assert request("generate_until", "the", {"max_gen_toks": 6, "until": []}) == expected


def test_transformers(trained):
    transformers = pytest.importorskip("transformers")
    inputs = transformers.AutoTokenizer.from_pretrained(trained.folder / "export")(TEXT, return_tensors="pt")
    model = transformers.AutoModelForCausalLM.from_pretrained(trained.folder / "export")
    expected = trained.run.model(torch.tensor([trained.prefix + IDS]))[0, -len(IDS) :]
    torch.testing.assert_close(model(**inputs).logits[0, -len(IDS) :], expected, atol=1e-4, rtol=1e-4)
    assert model.generate(**inputs, max_new_tokens=1, do_sample=False)[0, -1] == expected[-1].argmax()


def test_a_hub_export_without_a_start_token_keeps_a_leading_special_token(train):
    trained = train("padded")
    run = llama_c4.load(trained.folder / "hub", device="cpu")
    assert run.loss(EOS + TEXT) == pytest.approx(-score(trained, [EOS_ID, *IDS]).mean().item(), abs=1e-4)


def publish(folder, tmp_path, monkeypatch):
    """Serve a copy of a folder as a Hub repository, and return its name."""
    snapshot = shutil.copytree(folder, tmp_path / "snapshots" / ("1" * 40))

    def request_file(repository, filename, revision):
        return snapshot / filename if (snapshot / filename).is_file() else None

    monkeypatch.setattr("llama_c4.config.pretrained.hub._request_file", request_file)
    return f"lab/{tmp_path.name}"


def list_fine_tunes():
    """List each layout of a source against each of the new data."""
    quick = [("stream", "padded", "hub"), ("padded", "stream", "hub")]
    cases = itertools.product(LAYOUTS, LAYOUTS, ("export", "hub"))
    return [pytest.param(*case, marks=[] if case in quick else [pytest.mark.release]) for case in cases]


@pytest.mark.parametrize(("source", "data", "origin"), list_fine_tunes())
def test_fine_tunes(train, tmp_path, caplog, monkeypatch, source, data, origin):
    name = train(source).folder / "export"
    if origin == "hub":
        name = publish(name, tmp_path, monkeypatch)
    overrides = [text for text in train(data).overrides if not text.startswith("model")]
    overrides += [f"training.init_from={name}", f"model.context_length={CONTEXT_LENGTH}"]
    overrides.append(f"model.document_end={EOS_ID if train(data).is_masked else 'null'}")
    assert main(["train", *overrides, f"run.output_dir={tmp_path}", "evaluation.samples=1"]) == 0
    if data == "token files":
        (tmp_path / "micro/tokenizer.json").write_bytes(tokenizer().data)
    export(tmp_path)

    follows_source = origin == "hub" and train(source).prefix and not train(source).is_masked
    prefix = train(source if follows_source else data).prefix
    assert ("reads a start token" in caplog.text) == (prefix != train(data).prefix)
    run = llama_c4.load(tmp_path / "micro", device="cpu")
    tuned = SimpleNamespace(folder=tmp_path, run=run, prefix=prefix, is_masked=train(data).is_masked)
    test_loss_and_generate(tuned, "micro")
    test_loss_and_generate(tuned, "export")
    test_tasks(tuned, "micro")
    if data != "token files":
        test_samples(tuned)
    if not (follows_source and tuned.is_masked):  # that export keeps the source's tokenizer, which prepends EOS
        test_loss_and_generate(tuned, "hub")
        test_transformers(tuned)
