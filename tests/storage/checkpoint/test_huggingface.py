"""Hugging Face export: identical logits and weights, and rejection of invalid exports."""

import json
import os
from codecs import BOM_UTF8
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.schema import RopeScalingConfig
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.model.llama import Llama, build_model
from llama_c4.run.loading.inference import load
from llama_c4.storage.checkpoint.huggingface import export_hugging_face, export_safetensors, map_to_hf_names
from tests.data import small_corpus
from tests.data.tokenization.tokenizer_forms import FORMS
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_config

transformers = pytest.importorskip("transformers")
transformers.utils.logging.disable_progress_bar()

ODD = {
    "vocab_size": 61, "context_length": 256, "num_layers": 3, "hidden_size": 48, "num_heads": 6,
    "intermediate_size": 80, "rope_theta": 5123.0, "norm_eps": 3e-3, "init_std": 0.25,
}  # fmt: skip


def odd_model(**changes: Any) -> Llama:
    """Build a model with no default hyperparameter, and with norm scales other than 1."""
    config = llama_config(**(ODD | changes))
    model = build_model(config, seed=7, device="cpu", dtype=torch.float32, attention="auto", loss="plain")
    random = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.dim() == 1:
                parameter.normal_(1.0, 0.3, generator=random)
    return model


@pytest.fixture
def exported(tmp_path: Path) -> tuple[Llama, Path]:
    model = odd_model()
    export_hugging_face(model.state_dict(), model.config, tmp_path / "out", eos_id=2)
    return model, tmp_path / "out"


@pytest.mark.slow
def test_transformers_computes_the_same_logits_at_every_position(exported: tuple[Llama, Path]) -> None:
    model, folder = exported
    reference = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokens = torch.randint(0, 61, (2, 256), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        difference = (reference(tokens).logits - model(tokens)).abs().amax(dim=(0, 2))
    assert difference.shape == (256,)
    assert difference.max() < 1e-4


@pytest.mark.slow
def test_transformers_computes_the_same_loss(exported: tuple[Llama, Path]) -> None:
    model, folder = exported
    reference = transformers.AutoModelForCausalLM.from_pretrained(folder)
    for seed in range(10):
        tokens = torch.randint(0, 61, (1, 257), generator=torch.Generator().manual_seed(seed))
        inputs, targets = tokens[:, :-1], tokens[:, 1:].contiguous()
        with torch.no_grad():
            loss = reference(inputs, labels=targets, shift_labels=targets).loss
            torch.testing.assert_close(model.loss_sum(inputs, targets) / 256, loss, rtol=1e-5, atol=0)


LLAMA3_ROPE = RopeScalingConfig(
    type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_context_length=64
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"num_kv_heads": 2, "head_dim": 12, "tie_embeddings": False, "rope_scaling": LLAMA3_ROPE},
        {"num_heads": 5, "head_dim": 6, "qk_norm": True, "rope_scaling": RopeScalingConfig(type="linear", factor=3.0)},
    ],
)
def test_architecture_options_are_exported_and_load_again(options: dict[str, Any], tmp_path: Path) -> None:
    model = odd_model(**options)
    export_hugging_face(model.state_dict(), model.config, tmp_path / "out")
    reference, info = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out", output_loading_info=True)
    assert not any(info.values())
    tokens = torch.randint(0, 61, (1, 256), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        torch.testing.assert_close(model(tokens), reference(tokens).logits, rtol=0, atol=1e-4)
    assert load(tmp_path / "out").config.model.rope_scaling == model.config.rope_scaling


@pytest.mark.slow
def test_a_padded_batch_generates_like_single_prompts(tmp_path: Path) -> None:
    small, out = small_corpus.tokenizer(), tmp_path / "out"
    model = odd_model(vocab_size=small.vocab_size)
    options = {"tokenizer_json": small.data, "eos_token": small.eos_token, "eos_id": small.eos_id}
    export_hugging_face(model.state_dict(), model.config, out, **options)
    assert "max_length" not in (out / "generation_config.json").read_text()  # it conflicts with max_new_tokens
    pipeline, prompts = transformers.pipeline("text-generation", str(out)), ["a", "the cat sat on the mat"]
    results = pipeline(prompts, batch_size=2, max_new_tokens=4, do_sample=False)
    assert results == pipeline(prompts, batch_size=1, max_new_tokens=4, do_sample=False)


def test_weights_are_as_readable_as_the_other_files(tmp_path: Path) -> None:
    model, umask = odd_model(), os.umask(0o027)
    try:
        export_hugging_face(model.state_dict(), model.config, tmp_path / "a")
        export_safetensors(model.state_dict(), tmp_path / "b", files={})
    finally:
        os.umask(umask)
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("*/*")} == {0o640}


def test_exported_config_has_every_setting_that_affects_logits(exported: tuple[Llama, Path]) -> None:
    _, folder = exported
    config = json.loads((folder / "config.json").read_text())
    expected = {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": 61, "hidden_size": 48,
        "num_hidden_layers": 3, "num_attention_heads": 6, "num_key_value_heads": 6, "head_dim": 8,
        "intermediate_size": 80, "rms_norm_eps": 3e-3, "rope_theta": 5123.0, "tie_word_embeddings": True,
        "max_position_embeddings": 256, "hidden_act": "silu", "bos_token_id": 2, "eos_token_id": 2,
        "dtype": "float32", "rope_parameters": {"rope_type": "default", "rope_theta": 5123.0},
        "attention_bias": False, "mlp_bias": False, "rope_scaling": None,
    }  # fmt: skip
    assert {key: config[key] for key in expected} == expected


def test_every_tensor_is_written_once_and_bit_for_bit(exported: tuple[Llama, Path]) -> None:
    model, folder = exported
    tensors, names = load_file(folder / "model.safetensors"), map_to_hf_names(model.config)
    assert "lm_head.weight" not in tensors and tensors.keys() == set(names.values())
    assert all(torch.equal(tensors[names[name]], tensor) for name, tensor in model.state_dict().items())


@pytest.mark.slow
def test_tokenizer_is_exported_with_the_weights(shared: Path, tmp_path: Path) -> None:
    model = odd_model(vocab_size=32_000, hidden_size=8, num_heads=2, intermediate_size=8)
    source = shared / "data" / "tokenizer" / "tokenizer.json"
    out = tmp_path / "out"
    export_hugging_face(
        model.state_dict(), model.config, out, tokenizer_json=source.read_bytes(), eos_token="</s>", eos_id=2
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    assert tokenizer.eos_token_id == 2
    assert tokenizer.model_max_length == 256
    assert tokenizer.decode(tokenizer("a small model").input_ids, skip_special_tokens=True).strip() == "a small model"
    assert transformers.GenerationConfig.from_pretrained(out).eos_token_id == 2


@pytest.mark.parametrize("form", FORMS)
def test_exported_tokenizer_prepends_eos_and_matches_training_ids(form: str, tmp_path: Path) -> None:
    content = FORMS[form]()
    tokenizer = Tokenizer(content, eos_token="</s>", name=form)
    model = odd_model(vocab_size=tokenizer.vocab_size, hidden_size=8, num_heads=2, intermediate_size=8)
    options = {"tokenizer_json": BOM_UTF8 + content, "eos_token": "</s>", "eos_id": tokenizer.eos_id}
    export_hugging_face(model.state_dict(), model.config, tmp_path / "out", **options)
    reference = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "The  end of\n\n  it (was). " * 10
    *ids, end = tokenizer.encoder.encode([text.encode()])[0].tolist()
    assert reference(text).input_ids == [end, *ids]
    assert reference(text, add_special_tokens=False).input_ids == ids


@slow_after_first_case
@pytest.mark.parametrize("form", FORMS)
def test_a_masked_export_predicts_a_document_as_in_training(form: str, tmp_path: Path) -> None:
    content = FORMS[form]()
    tokenizer = Tokenizer(content, eos_token="</s>", name=form)
    model = odd_model(vocab_size=tokenizer.vocab_size, document_end=tokenizer.eos_id)
    options = {"tokenizer_json": content, "eos_token": "</s>", "eos_id": tokenizer.eos_id}
    export_hugging_face(model.state_dict(), model.config, tmp_path / "out", **options)

    text = "The end of it"
    *ids, end = tokenizer.encoder.encode([text.encode()])[0].tolist()
    exported_ids = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")(text).input_ids
    assert exported_ids == ids

    reference = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    expected = model(torch.tensor([[end, *ids]]))[:, 1:]
    torch.testing.assert_close(reference(torch.tensor([exported_ids])).logits, expected, atol=1e-4, rtol=0)


def test_an_existing_folder_is_not_overwritten(exported: tuple[Llama, Path]) -> None:
    model, folder = exported
    before = (folder / "model.safetensors").read_bytes()
    with pytest.raises(CheckpointError, match="already exists"):
        export_hugging_face(odd_model(rope_theta=1.0).state_dict(), model.config, folder)
    assert (folder / "model.safetensors").read_bytes() == before


def test_a_failed_export_leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: Path) -> None:
        raise OSError(28, "No space left on device")

    model = odd_model()
    monkeypatch.setattr("llama_c4.storage.checkpoint.huggingface.sync_file", fail)
    with pytest.raises(TrainingError, match="cannot be written"):
        export_hugging_face(model.state_dict(), model.config, tmp_path / "out")
    assert list(tmp_path.iterdir()) == []


def test_weights_that_do_not_match_the_config_are_rejected(tmp_path: Path) -> None:
    state_dict = dict(odd_model().state_dict())
    wider = llama_config(**(ODD | {"intermediate_size": 96}))
    with pytest.raises(CheckpointError, match=r"w_gate\.weight has shape \[80, 48\], .* \[96, 48\]"):
        export_hugging_face(state_dict, wider, tmp_path / "out")
    del state_dict["norm.weight"]
    with pytest.raises(CheckpointError, match=r"1 tensors.*0 unexpected.*missing norm\.weight"):
        export_hugging_face(state_dict, odd_model().config, tmp_path / "out")


@pytest.mark.slow
def test_the_package_does_not_import_transformers() -> None:
    import subprocess
    import sys

    code = "import sys, llama_c4.storage.checkpoint.huggingface; sys.exit('transformers' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
