"""Task scores equal those of lm-evaluation-harness's own `hf` back end, item by item."""

import json
import shutil
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.model import generation
from llama_c4.model.fused_llama import KVCache
from llama_c4.results.runs.evaluations import read_results, select_largest
from tests.analysis.tasks.local_tasks import DEFINITIONS, NUM_ROWS, build_rows, read_items, run_harness, write_task
from tests.data.small_corpus import sentencepiece_json
from tests.hub_downloads import download_file_or_skip

pytestmark = pytest.mark.slow
SMOLLM, COMMIT = "HuggingFaceTB/SmolLM2-135M", "93efa2f097d58c2a74874c7e644dbc9b0cee75a2"


def load_reference(model: str, **options: Any) -> Any:
    from lm_eval.models.huggingface import HFLM

    return HFLM(model, dtype="float32", device="cpu", **options)


def assert_equal_items(items: dict[tuple[str, int], Any], reference: Any) -> None:
    for task, samples in reference["samples"].items():
        assert len(samples) == sum(key[0] == task for key in items)
        for sample in samples:
            item = items[task, sample["doc_id"]]
            assert sample["doc_hash"].startswith(item["doc_hash"])
            for actual, (expected,) in zip(item["responses"], sample["resps"], strict=True):
                expected = list(expected) if isinstance(expected, tuple) else expected
                assert actual == pytest.approx(expected, abs=1e-4), (task, sample["doc_id"])


@pytest.fixture(scope="module")
def exported(trained: Path, workspace: Path) -> Path:
    assert main(["export", str(trained), "--to", str(workspace / "export")]) == 0
    return workspace / "export"


@pytest.mark.parametrize("num_fewshot", [0, 2])
def test_run_and_its_export_match_the_hf_back_end(
    harness, evaluate, trained, exported, workspace, tmp_path, num_fewshot
):
    tasks = ["quiz", "cloze", "writing"] + ([] if num_fewshot else ["pairs"])
    reference = run_harness(harness, load_reference(str(exported)), workspace / "tasks", tasks, num_fewshot=num_fewshot)
    foreign = Path(shutil.copytree(exported, tmp_path / "models" / "foreign", ignore=shutil.ignore_patterns("*.yaml")))
    for path, batch_size in ((trained, "auto"), (exported, "3"), (foreign, "1")):
        options = ["--num_fewshot", str(num_fewshot), "--batch_size", batch_size]
        scores = evaluate(path, ",".join(tasks), *options, "--output_path", str(tmp_path / path.name))
        assert_equal_items(read_items(tmp_path / path.name), reference)
        for (task, metric), score in scores.items():
            if metric != "answer_bits_per_byte":
                assert score["value"] == pytest.approx(reference["results"][task][f"{metric},none"], rel=1e-4)
        assert num_fewshot or scores["quiz", "acc"]["truncated"] == scores["writing", "exact_match"]["truncated"] == 1
    assert any(sample["resps"][0][0] for sample in reference["samples"]["writing"])


def test_whole_texts_match_the_hf_back_end_without_its_second_start_token(
    harness, evaluate, trained, exported, workspace, tmp_path
):
    scores = evaluate(trained, "pages", "--output_path", str(tmp_path))
    reference = run_harness(harness, load_reference(str(exported), add_bos_token=False), workspace / "tasks", ["pages"])
    assert_equal_items(read_items(tmp_path), reference)
    for metric in ("word_perplexity", "bits_per_byte"):
        assert scores["pages", metric]["value"] == pytest.approx(
            reference["results"]["pages"][f"{metric},none"], rel=1e-5
        )
    default = run_harness(harness, load_reference(str(exported)), workspace / "tasks", ["pages"])
    assert default["results"]["pages"]["bits_per_byte,none"] > 1.01 * scores["pages", "bits_per_byte"]["value"]


def test_simple_evaluate_accepts_the_python_model(harness, evaluate, trained, workspace, tmp_path):
    evaluate(trained, ",".join(DEFINITIONS), "--output_path", str(tmp_path / "items"))
    model = llama_c4.load_harness_model(trained, batch_size=5)
    output = run_harness(harness, model, workspace / "tasks", list(DEFINITIONS), use_cache=str(tmp_path / "cache"))
    assert_equal_items(read_items(tmp_path / "items"), output)
    assert output["n-samples"]["quiz"]["effective"] == NUM_ROWS


@pytest.fixture(scope="module")
def smollm() -> Any:
    download_file_or_skip(SMOLLM, "model.safetensors", revision=COMMIT)
    return f"{SMOLLM}@{COMMIT}"


@pytest.mark.release
def test_smollm2_matches_the_hf_back_end(smollm, harness, evaluate, tmp_path):
    rows = [
        {"good": "The cats sleep.", "bad": "The cats sleeps.", "question": "The capital of France is", "gold": 1},
        {
            "good": "She hurt herself.",
            "bad": "She hurt himself.",
            "question": "The largest city of Italy is",
            "gold": 0,
        },
    ]
    rows = [row | {"options": ["Rome", "Paris", "New York City"], "page": row["question"]} for row in rows]
    for name in DEFINITIONS:
        write_task(tmp_path / "tasks", f"real_{name}", name, rows)
    tasks = [f"real_{name}" for name in DEFINITIONS]
    scores = evaluate(smollm, str(tmp_path / "tasks"), "--output_path", str(tmp_path / "items"))
    reference = run_harness(harness, load_reference(SMOLLM, revision=COMMIT), tmp_path / "tasks", tasks)
    assert_equal_items(read_items(tmp_path / "items"), reference)
    assert scores["real_pairs", "acc"]["value"] == scores["real_quiz", "acc"]["value"] == 1


@pytest.mark.release
def test_smollm2_gives_the_golden_items(smollm, shared, evaluate, tmp_path, monkeypatch):
    monkeypatch.chdir(shared / "data" / "tasks")
    golden = list(map(json.loads, Path("golden_smollm2_135m.jsonl").read_text().splitlines()))
    output = ["--output_path", str(tmp_path)]
    scores = evaluate(smollm, "blimp.yaml", "--limit", "24", *output)
    scores |= evaluate(smollm, "arc_easy.yaml,lambada_openai.yaml", "--limit", "13", *output)
    items = read_items(tmp_path)
    assert len(items) == len(golden) == 50
    for expected in golden:
        item = items[expected["task"], expected["doc_id"]]
        assert [value for value, _ in item["responses"]] == pytest.approx(expected["loglikelihoods"], abs=1e-3)
        assert [is_greedy for _, is_greedy in item["responses"]] == expected["is_greedy"]
        assert item["metrics"]["acc"] == expected["acc"]
    for task in {item["task"] for item in golden}:
        bits = fmean(item["gold_bits_per_byte"] for item in golden if item["task"] == task)
        assert scores[task, "answer_bits_per_byte"]["value"] == pytest.approx(bits, abs=1e-4)
    assert scores["local_lambada_openai", "perplexity"]["value"] == pytest.approx(13.8597, abs=2e-3)


@pytest.fixture
def llama2(tmp_path: Path) -> Path:
    """A random Llama with Llama 2's kind of tokenizer.json, which transformers reads with `LlamaTokenizer`."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    shape = {"hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=400, max_position_embeddings=512, initializer_range=0.5, **shape)
    transformers.LlamaForCausalLM(config).save_pretrained(folder := tmp_path / "llama2")
    (folder / "tokenizer.json").write_bytes(sentencepiece_json())
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "LlamaTokenizer", "eos_token": "</s>"}')
    return folder


def test_llama_2_tokenizer_adds_no_blank_token(harness, evaluate, llama2, tmp_path):
    rows = [row | {"question": f" {row['question']}", "page": f"  {row['page']}"} for row in build_rows()[:3]]
    write_task(tmp_path / "tasks", "blank_quiz", "quiz", metric_list=["acc", "acc_mutual_info"])
    for name in ("pairs", "cloze", "pages", "writing"):
        write_task(tmp_path / "tasks", f"blank_{name}", name, rows)
    scores = evaluate(llama2, str(tmp_path / "tasks"), "--output_path", str(tmp_path / "items"))
    tasks = [f"blank_{name}" for name in DEFINITIONS]
    reference = run_harness(harness, load_reference(str(llama2)), tmp_path / "tasks", tasks)
    assert_equal_items(read_items(tmp_path / "items"), reference)
    expected = reference["results"]["blank_quiz"]["acc_mutual_info,none"]
    assert scores["blank_quiz", "acc_mutual_info"]["value"] == pytest.approx(expected)


def test_results_with_a_blank_token_are_kept_apart(evaluate, llama2, tmp_path, monkeypatch, capsys):
    old, new = tmp_path / "old", tmp_path / "new"
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("llama_c4.analysis.tasks.harness_model._doubles_leading_space", lambda _: False)
        evaluate(llama2, "pairs,cloze", "--output_path", str(old))
    for file in old.glob("*.json"):
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "merged_spaces"}))
    evaluate(llama2, "pairs,cloze", "--output_path", str(new))
    assert main(["compare", str(old), str(new), "--tasks", "cloze"]) == 0
    assert main(["compare", str(old), str(new), "--tasks", "pairs"]) == 2
    assert "blank token" in capsys.readouterr().err
    shutil.copytree(new, old, dirs_exist_ok=True)
    assert sorted(file.name[:5] for file in old.glob("*.json")) == ["cloze", "pairs", "pairs"]
    assert main(["compare", str(old), str(new)]) == 0
    evaluate(llama2, "pairs", "--limit", "2", "--output_path", str(tmp_path / "small"))
    stored = [result for folder in (tmp_path / "small", old) for result in read_results(folder, []).values()]
    (selected,) = select_largest(r for r in stored if r.num_items == 2 or r.merged_spaces is None)
    assert selected.num_items == 2


def test_kv_cache_is_sized_for_the_request(evaluate, llama2, tmp_path, monkeypatch):
    capacities = []
    monkeypatch.setattr(generation, "KVCache", lambda capacity: capacities.append(capacity) or KVCache(capacity))
    evaluate(llama2, "writing", "--limit", "1", "--output_path", str(tmp_path / "items"))
    assert capacities == [len(llama_c4.load(llama2).tokenizer.encode(build_rows()[0]["question"])) + 5]
