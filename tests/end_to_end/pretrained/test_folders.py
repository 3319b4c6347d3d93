"""Local folders in the transformers format: agreement with transformers, own exports, and broken folders."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from llama_c4 import load
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.run.loading.inference import open_run
from tests.config.pretrained.rope_scaling import LLAMA3_ROPE
from tests.end_to_end.pretrained.tiny_model import QUICK, edit_json, edit_tensors
from tests.exports import link_cache
from tests.micro_run import remove_tokenizer

SHAPE = {
    "vocab_size": 61, "hidden_size": 24, "intermediate_size": 40, "num_hidden_layers": 2, "num_attention_heads": 6,
    "num_key_value_heads": 2, "max_position_embeddings": 48, "initializer_range": 0.3,
}  # fmt: skip
VARIANTS: dict[str, dict[str, Any]] = {
    "tied": {"model_type": "llama", "tie_word_embeddings": True, "num_key_value_heads": 6, "rms_norm_eps": 0.05},
    "linear": {"model_type": "llama", "head_dim": 8, "rope_parameters": {"rope_type": "linear", "factor": 4.0}},
    "llama3": {
        "model_type": "llama", "head_dim": 16,
        "rope_parameters": {**LLAMA3_ROPE, "original_max_position_embeddings": 24, "rope_theta": 50.0},
    },
    "mistral": {"model_type": "mistral", "sliding_window": 20},
    "qwen3": {"model_type": "qwen3", "head_dim": 10},
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_sharded_models_give_the_logits_of_transformers(variant: str, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(**SHAPE | VARIANTS[variant])
    )
    for parameter in model.parameters():
        if parameter.dim() == 1:
            parameter.data.normal_(1.0, 0.3)
    model.to(torch.float16 if variant == "tied" else torch.bfloat16).save_pretrained(tmp_path, max_shard_size="5KB")
    assert len(list(tmp_path.glob("*.safetensors"))) > 2
    run = load(tmp_path)
    reference = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    assert run.config.model.context_length == (20 if variant == "mistral" else 48)
    assert sum(p.numel() for p in run.model.parameters()) == reference.num_parameters()
    tokens = torch.randint(61, (2, run.config.model.context_length))
    with torch.no_grad():
        torch.testing.assert_close(run.model(tokens), reference(tokens).logits, rtol=0, atol=1e-4)


@pytest.mark.slow
def test_an_export_loads_after_save_pretrained_and_follows_its_config_json(
    texts: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    run_dir, text = tmp_path / "runs" / "micro", "the cat sat"
    assert main(["prepare", *texts]) == main(["train", *texts, "model.init_std=0.5"]) == 0
    run = load(run_dir)
    assert main(["export", str(run_dir), "--to", "hf"]) == main(["export", "hf", "--to", "bare", "--no-tokenizer"]) == 0
    assert not Path("bare/tokenizer.json").exists()
    assert json.loads(Path("bare/config.json").read_text())["eos_token_id"] == run.tokenizer.eos_id
    link_cache(run.config.data.cache_dir)
    assert main(["analyse", "hf", *QUICK]) == main(["analyse", str(run_dir), *QUICK]) == 0
    (exported,), (original,) = (path.rglob("curvature_*.json") for path in (Path("outputs/analyses/hf"), run_dir))
    exported, original = (json.loads(path.read_text()) for path in (exported, original))
    assert exported["spectrum/trace"] == original["spectrum/trace"]

    model, tokenizer = (
        cls.from_pretrained("hf") for cls in (transformers.AutoModelForCausalLM, transformers.AutoTokenizer)
    )
    for saved in (model, tokenizer):
        saved.save_pretrained("saved")
    reloaded = load("saved")
    assert reloaded.is_foreign
    tokens = torch.arange(16).unsqueeze(0)
    assert torch.equal(reloaded.model(tokens), run.model(tokens))
    # The foreign model gets the chunked loss and the run the plain loss, which sum in different orders.
    assert reloaded.loss(text) == pytest.approx(run.loss(text), rel=1e-6)

    model.save_pretrained(run_dir / "tuned")  # without a tokenizer, which then comes from the run
    edit_json(run_dir / "tuned" / "config.json", rope_parameters={"rope_theta": 3.0}, max_position_embeddings=40)
    ids = torch.tensor([tokenizer(text).input_ids])
    expected = transformers.AutoModelForCausalLM.from_pretrained(run_dir / "tuned")(ids, labels=ids).loss.item()
    assert load(run_dir / "tuned").loss(text) == pytest.approx(expected, abs=1e-5)
    assert abs(expected - run.loss(text)) > 1e-3
    assert main(["evaluate", str(run_dir / "tuned")]) == 0

    remove_tokenizer(run_dir)
    Path("cache").rename("moved")
    Path("corpus").rename("moved-corpus")  # it holds another copy of the tokenizer
    capsys.readouterr()
    assert main(["export", str(run_dir), "--to", "late"]) == 0
    assert "without the tokenizer" in capsys.readouterr().err


def write_index(folder: Path, shard: str) -> None:
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {NORM: shard}}))


def write_pickle(folder: Path, content: object) -> None:
    (folder / "model.safetensors").unlink()
    torch.save(content, folder / "pytorch_model.bin")


@pytest.mark.parametrize("num_shards", [1, 2])
def test_pickled_weights_equal_their_safetensors_twin(num_shards: int, folder: Path) -> None:
    expected = load(folder).model.state_dict()
    tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    tensors["lm_head.weight"] = tensors[EMBEDDING]  # unlike safetensors, a pickle has both names of a tied pair
    (folder / "model.safetensors").unlink()
    weight_map = {}
    for index in range(num_shards):
        names = list(tensors)[index::num_shards]
        file = "pytorch_model.bin" if num_shards == 1 else f"pytorch_model-{index}.bin"
        torch.save({name: tensors[name] for name in names}, folder / file)
        weight_map |= dict.fromkeys(names, file)
    if num_shards > 1:
        (folder / "pytorch_model.bin.index.json").write_text(json.dumps({"weight_map": weight_map}))
    torch.testing.assert_close(load(folder).model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("protocol", [2, 4])
def test_a_pickle_from_before_torch_1_6_gets_a_conversion_that_works(protocol: int, folder: Path) -> None:
    expected = load(folder).model.state_dict()
    file = folder / "pytorch_model.bin"
    tensors = load_file(folder / "model.safetensors")
    torch.save(tensors, file, pickle_protocol=protocol, _use_new_zipfile_serialization=False)
    (folder / "model.safetensors").unlink()
    with pytest.raises(CheckpointError, match=r"pytorch_model\.bin .*before 1\.6") as caught:
        load(folder)
    assert "LFS" not in str(caught.value)

    exec(str(caught.value).split("`")[1], {"torch": torch, "FILE": file})
    torch.testing.assert_close(load(folder).model.state_dict(), expected, rtol=0, atol=0)


EMBEDDING, NORM = "model.embed_tokens.weight", "model.norm.weight"
FREQUENCIES = "model.layers.0.self_attn.rotary_emb.inv_freq"
BROKEN: dict[str, Callable[[Path], Any]] = {
    "cannot be read as safetensors": lambda folder: os.truncate(folder / "model.safetensors", 9000),
    "cannot be read as JSON": lambda folder: os.truncate(folder / "config.json", 100),
    "found none of": lambda folder: (folder / "model.safetensors").unlink(),
    "Git LFS pointer": lambda folder: (folder / "model.safetensors").rename(folder / "pytorch_model.bin"),
    "allows only tensors": lambda folder: write_pickle(folder, {NORM: Path("an object")}),
    "expected a state dict": lambda folder: write_pickle(folder, {"model": {NORM: torch.ones(16)}}),
    "PEFT adapter": lambda folder: (folder / "config.json").rename(folder / "adapter_config.json"),
    "lists missing files: a.safetensors": lambda folder: write_index(folder, "a.safetensors"),
    "files of its folder": lambda folder: write_index(folder, "../a.safetensors"),
    "missing lm_head.weight": lambda folder: edit_json(folder / "config.json", tie_word_embeddings=False),
    "wk.weight has shape": lambda folder: edit_json(folder / "config.json", num_key_value_heads=2),
    "unexpected model.layers.0.self_attn.q_proj.bias": edit_tensors(
        lambda _: {"model.layers.0.self_attn.q_proj.bias": torch.zeros(16)}
    ),
    "has dtype torch.int8": edit_tensors(lambda _: {NORM: torch.ones(16, dtype=torch.int8)}),
    "contradicts rope_theta": edit_tensors(lambda _: {FREQUENCIES: torch.ones(4)}),
}


@pytest.mark.parametrize("message", BROKEN)
def test_a_broken_folder_gets_one_clear_error(message: str, folder: Path) -> None:
    BROKEN[message](folder)
    with pytest.raises(CheckpointError, match=message) as caught:
        load(folder)
    assert str(folder) in str(caught.value) and "\n" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        lambda tensors: {"lm_head.weight": tensors[EMBEDDING].clone()},
        lambda tensors: {"lm_head.weight": tensors[EMBEDDING], EMBEDDING: None},
        lambda _: {FREQUENCIES: torch.tensor([1, 0.1, 0.01, 0.001]).half()},
    ],
)
def test_redundant_tensors_that_agree_are_accepted(changes: Any, folder: Path) -> None:
    embedding = load_file(folder / "model.safetensors")[EMBEDDING].clone()
    edit_tensors(changes)(folder)
    assert torch.equal(load(folder).model.embedding.weight, embedding)


@pytest.mark.slow
def test_a_long_context_is_a_limit_and_not_the_evaluation_length(folder: Path) -> None:
    edit_json(folder / "config.json", max_position_embeddings=40960)
    (folder / "config.yaml").write_text("model: written by another program")
    for overrides, expected in (([], (1024, 4)), (["evaluation.context_length=8192"], (8192, 1))):
        evaluation = open_run(folder, overrides).config.evaluation
        assert (evaluation.context_length, evaluation.batch_size) == expected
    with pytest.raises(ConfigError, match="supports at most 40960 tokens"):
        open_run(folder, ["evaluation.context_length=40961"])


@pytest.mark.slow
def test_generation_starts_with_bos_and_stops_at_any_eos(folder: Path) -> None:
    edit_json(folder / "config.json", bos_token_id=100)
    run = load(folder)
    first = int(run.model(torch.tensor([[100]]))[0, -1].argmax())
    assert run.generate(tokens=1, temperature=0) == run.tokenizer.decode([first])
    assert run.generate(tokens=20, temperature=0)
    edit_json(folder / "generation_config.json", eos_token_id=[0, first])
    assert load(folder).generate(tokens=20, temperature=0) == ""


@pytest.mark.slow
def test_a_model_without_a_tokenizer_loads_but_cannot_generate(folder: Path) -> None:
    (folder / "tokenizer.json").unlink()
    run = load(folder)
    with pytest.raises(DataError, match=r"has no tokenizer\.json"):
        run.generate("a")


@pytest.mark.slow
def test_a_head_that_differs_from_the_embedding_is_untied_as_in_transformers(
    folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    transformers = pytest.importorskip("transformers")
    edit_tensors(lambda tensors: {"lm_head.weight": tensors[EMBEDDING].flip(0)})(folder)
    edit_json(folder / "config.json", max_sequence_length=1024)  # as in GaLore's configs
    run, tokens = load(folder), torch.arange(20)[None]
    assert not run.config.model.tie_embeddings and "tie_word_embeddings" in caplog.text
    assert main(["export", str(folder), "--to", str(tmp_path / "copy")]) == 0
    assert json.loads((tmp_path / "copy" / "config.json").read_text())["tie_word_embeddings"] is False
    for path in (folder, tmp_path / "copy"):
        expected = transformers.AutoModelForCausalLM.from_pretrained(path)(tokens).logits
        torch.testing.assert_close(run.model(tokens), expected, rtol=0, atol=1e-4)


@pytest.mark.release
def test_a_huge_context_limit_needs_no_memory(folder: Path) -> None:
    expected = load(folder).loss("the cat")
    edit_json(folder / "config.json", max_position_embeddings=10**9)
    code = "import sys, llama_c4; run = llama_c4.load(sys.argv[1], device='cpu'); run.generate(tokens=2)"
    code += "; print(run.loss('the cat'))"
    command = ["sh", "-c", 'ulimit -v 8000000 && exec "$@"', "sh", sys.executable, "-c", code, str(folder)]
    assert float(subprocess.check_output(command)) == pytest.approx(expected, abs=1e-5)  # a full table has 32 GB
