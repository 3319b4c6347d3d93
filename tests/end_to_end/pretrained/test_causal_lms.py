"""Causal language models that only transformers implements: loading, fine-tuning, resuming and exporting."""

import json
import shutil
import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError, UserError
from llama_c4.config.pretrained.causal_lm import CAUSAL_LM_TARGET
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.data.small_corpus import tokenizer, write_corpus
from tests.end_to_end.pretrained.tiny_model import COMMIT, QUICK, Hub, edit_json, edit_tensors
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.hub_downloads import download_model_or_skip
from tests.micro_run import BUDGET
from tests.tiers import mark_release

pytestmark = pytest.mark.slow

TEXT = "the cat sat on the mat"
SHAPE = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 32}
GATED = {"intermediate_size": 24, "num_key_value_heads": 1, "attention_dropout": 0.1}
VARIANTS: dict[str, dict[str, Any]] = {
    "gpt2": {},
    "gpt_neox": {"intermediate_size": 24, "hidden_dropout": 0.1},
    "qwen2": GATED | {"tie_word_embeddings": True},
    "olmo2": GATED | {"pad_token_id": 1},
    "llama": GATED | {"mlp_bias": True, "hidden_act": "gelu"},
}
TOY = [*BUDGET, "training.total_tokens=560", "model.context_length=16", "runtime=cpu", "logging.progress=off"]


@pytest.fixture
def save(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """Return a function that replaces the model in `folder` by a toy in bfloat16, with a padded vocabulary."""
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)

    def save_model(model_type: str, **fields: Any) -> Path:
        small = tokenizer()
        ids = {"vocab_size": small.vocab_size + 5, "bos_token_id": small.eos_id, "eos_token_id": small.eos_id}
        fields = SHAPE | ids | VARIANTS.get(model_type, {}) | fields
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            model = transformers.AutoModelForCausalLM.from_config(
                transformers.AutoConfig.for_model(model_type, **fields)
            )
            for parameter in model.parameters():
                parameter.data.normal_(std=0.4)
        model.bfloat16().save_pretrained(folder)
        return folder

    return save_model


def prepare(source: Path | str, *overrides: str) -> list[str]:
    """Prepare a cache with the source's tokenizer, and return the overrides that fine-tune the source on it."""
    files = write_corpus(Path("corpus"), documents=60).files
    data = ["data=c4_files", f"data.files={files}", "data.cache_dir=cache", "data.prepare_processes=1"]
    command = [f"training.init_from={source}", *data, *TOY, *overrides]
    llama_c4.prepare(compose_config(command))
    return command


def assert_loss_of_transformers(source: Path | str, reference: Path | str) -> float:
    from transformers import AutoModelForCausalLM

    run, model = llama_c4.load(source), AutoModelForCausalLM.from_pretrained(reference, dtype=torch.float32)
    ids = torch.tensor([run.bos_id, *run.tokenizer.encode(TEXT)])
    with torch.no_grad():
        expected = F.cross_entropy(model(ids[None, :-1]).logits[0].double(), ids[1:]).item()
    assert type(run.model) is type(model) and run.config.model.num_parameters == model.num_parameters()
    assert run.loss(TEXT) == pytest.approx(expected, abs=1e-5)
    return expected


def assert_resumes_bitwise(command: list[str], stop: int, remove_source: Callable[[], None] = lambda: None) -> None:
    assert not run_training(compose_config([*command, "run.name=reference"]))
    assert run_training(compose_config([*command, "run.name=tuned"]), stop=StopAt(stop))
    remove_source()
    assert not run_training(compose_config([*command, "run.name=tuned"]))
    tuned, reference = Path("outputs/tuned"), Path("outputs/reference")
    assert json.loads((tuned / "lineage.jsonl").read_text().splitlines()[-1])["resumed_from"]
    assert_same(final_parts(tuned), final_parts(reference))
    assert records(tuned) == records(reference)


@pytest.mark.parametrize("model_type", mark_release(VARIANTS, "olmo2", "gpt_neox", "qwen2"))
def test_a_toy_has_the_loss_of_transformers_and_is_fine_tuned_resumed_and_exported(
    model_type: str, save: Callable[..., Path]
) -> None:
    source = save(model_type)
    before = assert_loss_of_transformers(source, source)
    assert_resumes_bitwise(prepare(source, "evaluation.samples=0"), 5, lambda: shutil.rmtree(source))
    assert main(["evaluate", "outputs/tuned"]) == main(["export", "outputs/tuned", "--to", "hf"]) == 0
    after = assert_loss_of_transformers("outputs/tuned", "hf")
    assert abs(after - before) > 1e-3
    exported = llama_c4.load("hf")
    assert not exported.is_foreign and exported.loss(TEXT) == llama_c4.load("outputs/tuned").loss(TEXT)


@pytest.mark.release
def test_distilgpt2_has_the_loss_of_transformers_and_is_fine_tuned_and_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    name = "distilbert/distilgpt2"
    download_model_or_skip(name)
    assert_loss_of_transformers(name, name)
    budget = [f"training.{key}" for key in ("total_tokens=16", "epoch_tokens=16", "batch_tokens=8")]
    small = ["model.context_length=8", "training.micro_batch_size=1", "lr_schedule.warmup_steps=0", "optim=sgd"]
    # The source replaces the 82M random initial weights, so do not spend seconds on drawing them for every run.
    for method in ("normal_", "uniform_"):
        monkeypatch.setattr(torch.Tensor, method, lambda self, *_, **__: self.fill_(0.01))
    try:
        assert_resumes_bitwise(prepare(name, *budget, *small, "optim.lr=1e-3", "data.validation_tokens=16"), 1)
    finally:
        shutil.rmtree("outputs", ignore_errors=True)  # over a gigabyte


@pytest.mark.release
def test_muon_updates_the_experts_of_a_pretrained_model(save: Callable[..., Path]) -> None:
    source = save("mixtral", **GATED, num_local_experts=3)
    assert main(["train", *prepare(source, "optim=muon", "logging.progress=plain", "run.name=tuned")]) == 0
    log = Path("outputs/tuned/run.log").read_text()
    groups = [line for line in log.splitlines() if "parameter group" in line and ".experts." in line]
    assert groups and all(line.endswith("; matrix)") for line in groups)
    assert "before 0.9" not in log
    assert main(["export", "outputs", "--as", "dataset", "--to", "study"]) == 0
    assert f"transformers {metadata.version('transformers')}" in Path("study/README.md").read_text()


def test_pickled_weights_give_the_loss_of_their_safetensors_twin(save: Callable[..., Path]) -> None:
    source = save("gpt2")
    expected = llama_c4.load(source).loss("the cat")
    torch.save(load_file(source / "model.safetensors"), source / "pytorch_model.bin")
    (source / "model.safetensors").unlink()
    for path in (source, source / "pytorch_model.bin"):
        assert llama_c4.load(path).loss("the cat") == expected


def test_commands_accept_a_hub_name(save: Callable[..., Path], hub: Hub, capsys: pytest.CaptureFixture[str]) -> None:
    source = save("gpt2")
    prepare(source)
    for name in ("pytorch_model.bin", "modeling.py"):
        (source / name).touch()
    assert main(["generate", "org/tiny", "--tokens", "40"]) == 0  # beyond the position limit
    assert main(["evaluate", "org/tiny", "data.cache_dir=cache"]) == 0
    assert f"org/tiny@{COMMIT}" in capsys.readouterr().out
    assert main(["analyse", "org/tiny", "data.cache_dir=cache", *QUICK]) == 0
    assert main(["export", "org/tiny", "--to", "copy"]) == 0
    assert_loss_of_transformers("org/tiny", "copy")
    assert not {"pytorch_model.bin", "modeling.py"} & set(hub.requested)


def test_tasks_score_the_likelihood_of_transformers(save: Callable[..., Path]) -> None:
    instance = pytest.importorskip("lm_eval.api.instance")
    source = save("gpt_neox")
    (score,) = llama_c4.load_harness_model(source).loglikelihood_rolling(
        [instance.Instance("loglikelihood_rolling", {}, (TEXT,), 0)]
    )
    assert -score / len(tokenizer().encode(TEXT)) == pytest.approx(
        assert_loss_of_transformers(source, source), abs=1e-5
    )


@pytest.mark.release
def test_settings_change_the_model_and_pass_on_to_branches(save: Callable[..., Path]) -> None:
    command = prepare(save("gpt2"), "model.config.resid_pdrop=0.0")
    for override, message in (
        ("model.context_length=64", "at most 32 tokens"),
        ("evaluation.context_length=64", "at most 32 tokens"),
        ("model.vocab_size=1000", "model.config.vocab_size"),
        ("model.document_end=0", "document_end"),
        ("model.config.attn_implementation=flash_attention_2", "never loaded"),
    ):
        with pytest.raises(ConfigError, match=message):
            compose_config([*command, override])
    run_training(compose_config([*command, "run.name=parent"]))
    assert main(["evaluate", "outputs/parent", "evaluation.context_length=64"]) == 2
    budget = ["training.total_tokens=1120", "training.epoch_boundary=exact"]  # the parent's last batch is short
    branch = compose_config(["training.branch_from=outputs/parent", *budget, "run.name=branch"])
    assert not run_training(branch)
    config = llama_c4.load("outputs/branch").model.config
    assert (config.resid_pdrop, config.embd_pdrop, config.use_cache) == (0.0, 0.1, False)


@pytest.mark.parametrize(
    "arguments",
    [
        {"auto_map": {"AutoModelForCausalLM": "modeling.Mine"}},
        {"attn_implementation": "flash_attention_2"},
        {"_attn_implementation": "org/kernel"},
        {"quantization_config": {"quant_method": "fp8"}},
        {"attribute_map": {"kernel": "_attn_implementation"}},
        {"nested": [{"_target_": "pathlib.Path.touch", "_args_": ["marker"]}]},
        {"backbone": "org/model"},
    ],
    ids=lambda arguments: next(iter(arguments)),
)
def test_a_stored_config_that_names_code_needs_trust(arguments: dict[str, Any], save: Callable[..., Path]) -> None:
    run = llama_c4.load(source := save("gpt2"))
    (source / "config.json").unlink()
    run.config.model.init_args["config"].update(arguments)
    (source / "config.yaml").write_text(to_yaml(run.config))
    assert load_config(source).model.class_path == CAUSAL_LM_TARGET
    with pytest.raises(CheckpointError, match="--trust-code"):
        llama_c4.load(source)
    with pytest.raises(ConfigError, match="never runs code"):
        compose_config([f"training.init_from={source}"])


NORM, HEAD = "transformer.ln_f.weight", "lm_head.weight"


@pytest.mark.parametrize(
    ("fields", "tensors", "message"),
    [
        ({"model_type": "novel"}, None, "no causal language model of this type"),
        ({"model_type": "gemma3"}, None, "text-only"),
        ({"is_encoder_decoder": True}, None, "decoder-only"),
        ({"architectures": ["BertForMaskedLM"]}, None, "expected a causal language model"),
        ({"auto_map": {"AutoModel": "modeling.Mine"}}, None, r"ignore_hf_fields=\[auto_map\]"),
        ({"quantization_config": {"bits": 4}}, None, "quantized"),
        ({"n_embd": "wide"}, None, "config.json is not supported"),
        ({}, lambda stored: {NORM: None}, f"1 missing tensors, such as {NORM}"),
        ({}, lambda stored: {"extra": torch.ones(1)}, "1 unexpected tensors, such as extra"),
        ({}, lambda stored: {NORM: torch.ones(3)}, f"1 mismatched tensors, such as {NORM}"),
        ({}, lambda stored: {NORM: stored[NORM].to(torch.int8)}, "quantized"),
        ({}, lambda stored: {HEAD: stored["transformer.wte.weight"] + 1}, "tie_word_embeddings"),
    ],
)
def test_a_broken_model_is_rejected(
    fields: dict[str, Any], tensors: Any, message: str, save: Callable[..., Path], hub: Hub
) -> None:
    edit_json(save("gpt2") / "config.json", **fields)
    if tensors:
        edit_tensors(tensors)(hub.folder)
    with pytest.raises(CheckpointError, match=message):
        llama_c4.load("org/tiny")
    assert ("model.safetensors" in hub.requested) == bool(tensors)


def test_an_auto_map_can_be_ignored(save: Callable[..., Path]) -> None:
    expected = llama_c4.load(source := save("gpt2")).loss(TEXT)
    edit_json(source / "config.json", auto_map={"AutoModelForCausalLM": "modeling.Mine"})
    assert llama_c4.load(source, ignore_hf_fields=["auto_map"]).loss(TEXT) == expected


def test_a_bidirectional_model_is_rejected(save: Callable[..., Path]) -> None:
    with pytest.raises(CheckpointError, match="later tokens"):
        llama_c4.load(save("bert", intermediate_size=8))


def test_missing_transformers_names_the_extra(save: Callable[..., Path], monkeypatch: pytest.MonkeyPatch) -> None:
    source = save("qwen2")
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(UserError, match=r"llama-c4\[transformers\]"):
        llama_c4.load(source)
