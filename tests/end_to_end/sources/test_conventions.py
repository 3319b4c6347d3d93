"""A Hugging Face model's special tokens, chat template and limits apply to it and to the runs that descend from it."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError
from llama_c4.run.compose import compose_config
from llama_c4.run.loading.inference import open_run
from llama_c4.storage.checkpoint.json_records import read_conventions
from tests.data.small_corpus import EOS
from tests.end_to_end.pretrained.tiny_model import QUICK, Hub, edit_json, folder, hub
from tests.end_to_end.sources.runs import KEEP_EPOCHS, PARENT, TINY_RUN, corpus_overrides, fit

__all__ = ["folder", "hub"]  # fixtures

pytestmark = pytest.mark.slow

BOS, END, PAD = 320, 321, 322
TEXTS = ("the cat", "the<|end|>cat", "<s>the<|end|>", "<|end|>the")


@pytest.fixture
def chat_model(folder: Path) -> Path:
    """A model with a chat template, whose BOS, EOS and padding tokens all differ from the separator `EOS`."""
    transformers = pytest.importorskip("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(["<s>", "<|end|>", "<pad>"], special_tokens=True)
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "<|end|>", "pad_token": "<pad>"})
    tokenizer.add_bos_token = True
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }}<|end|>{% endfor %}"
    assert tokenizer("<|end|><pad>").input_ids == [BOS, END, PAD]
    ids = {"bos_token_id": BOS, "eos_token_id": END, "pad_token_id": PAD}
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.from_pretrained(folder, vocab_size=PAD + 1, **ids)
    )
    for saved in (model, tokenizer):
        saved.save_pretrained("chat")
    edit_json(Path("chat/generation_config.json"), do_sample=True, temperature=0.6)
    return Path("chat")


def test_special_tokens_in_a_prompt_encode_as_in_transformers(chat_model: Path) -> None:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(chat_model)
    model, run = transformers.AutoModelForCausalLM.from_pretrained(chat_model), llama_c4.load(chat_model)
    for text in TEXTS:
        ids = torch.tensor([tokenizer(text, add_special_tokens=not text.startswith("<s>")).input_ids])
        assert run.loss(text) == pytest.approx(model(ids, labels=ids).loss.item(), abs=1e-5)
        greedy = model.generate(ids, max_new_tokens=3, do_sample=False)[0, ids.shape[1] :]
        expected = "".join(run.tokenizer.decode_stream(greedy.tolist(), prompt=ids[0].tolist()))
        assert run.generate(text, tokens=3, temperature=0) == text + expected
    edit_json(chat_model / "tokenizer.json", post_processor=None)  # a chat then starts with its own first token
    ids = torch.tensor([tokenizer(TEXTS[-1], add_special_tokens=False).input_ids])
    assert llama_c4.load(chat_model).loss(TEXTS[-1]) == pytest.approx(model(ids, labels=ids).loss.item(), abs=1e-5)


def test_descendants_and_their_exports_keep_the_conventions(chat_model: Path, caplog: pytest.LogCaptureFixture) -> None:
    import transformers

    data = [*corpus_overrides("corpus"), *TINY_RUN, "optim.lr=0", "data.cache_dir=cache"]
    llama_c4.prepare(compose_config([f"training.init_from={chat_model}", *data, f"data.eos_token='{EOS}'"]))
    fit(f"training.init_from={chat_model}", *data, *KEEP_EPOCHS)
    assert f"with BOS (id {BOS})" in caplog.text and f"its EOS is id {END}, but" in caplog.text
    source = llama_c4.load(chat_model)
    losses = [source.loss(text) for text in TEXTS]
    files = {file.name: file.read_bytes() for file in chat_model.glob("[tc][oh]*")}
    assert files.keys() == {"tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "config.json"}
    del files["config.json"]
    shutil.rmtree(chat_model)

    branch = fit(
        f"training.branch_from={PARENT}/checkpoints/epoch-0001",
        "training.total_tokens=1120",
        "training.epoch_boundary=exact",
    )
    assert main(["export", str(branch), "--to", "first"]) == 0
    last = fit("training.init_from=first", *data, "run.name=last")
    assert main(["export", str(last), "--to", "plain", "--as", "safetensors"]) == 0
    assert main(["export", str(last), "--to", "dataset", "--as", "dataset"]) == 0
    assert main(["export", "plain", "--to", "hf"]) == 0
    for path in (PARENT, last, "plain", "dataset", "hf"):
        run = llama_c4.load(path)
        assert (run.bos_id, run.eos_ids, run.config.model.context_length) == (BOS, (END, 0), 16)
        assert [run.loss(text) for text in TEXTS] == pytest.approx(losses, abs=1e-5)
    assert open_run(Path("hf"), ["evaluation.context_length=64"]).config.model.context_length == 64
    assert {name: Path("hf", name).read_bytes() for name in files} == files
    model = transformers.AutoModelForCausalLM.from_pretrained("hf")
    for config in (model.config, model.generation_config):
        assert (config.bos_token_id, config.eos_token_id, config.pad_token_id) == (BOS, [END, 0], PAD)
    assert (model.config.max_position_embeddings, model.generation_config.temperature) == (64, 0.6)

    pytest.importorskip("lm_eval")
    from llama_c4.analysis.tasks.harness_model import HarnessModel

    expected = transformers.AutoTokenizer.from_pretrained("hf")(TEXTS[1]).input_ids
    assert HarnessModel(llama_c4.load(last)).tok_encode(TEXTS[1]) == expected and expected[0] == BOS


def test_matching_cache_gives_no_warning(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    command = [f"training.init_from={folder}", *corpus_overrides("corpus"), *TINY_RUN]
    llama_c4.prepare(compose_config(command))
    run = fit(*command)
    assert "BOS" not in caplog.text and "EOS" not in caplog.text
    stored = json.loads((run / "conventions.json").read_text())
    edit_json(run / "conventions.json", files=stored["files"] | {"../outside": ""})
    assert main(["export", str(run), "--to", "hf"]) == 0 and not Path("outside").exists()
    edit_json(run / "conventions.json", eos_ids="x")
    with pytest.raises(CheckpointError, match=r"conventions\.json: invalid eos_ids"):
        llama_c4.load(run).generate()


def test_error_names_the_checkpoints_of_a_trainer(folder: Path) -> None:
    for step in (5, 10):
        shutil.copytree(folder, f"trainer/checkpoint-{step}")
    with pytest.raises(CheckpointError, match=r"checkpoint-5, checkpoint-10; .* such as trainer/checkpoint-10$"):
        llama_c4.load("trainer")


def test_the_advice_of_the_eos_warning_removes_it(chat_model: Path, caplog: pytest.LogCaptureFixture) -> None:
    edit_json(chat_model / "tokenizer_config.json", eos_token=EOS)  # config.json names <|end|>
    overrides = [f"training.init_from={chat_model}", *corpus_overrides("corpus"), *TINY_RUN]
    llama_c4.prepare(compose_config([*overrides, "data.cache_dir=first"]))
    fit(*overrides, "data.cache_dir=first")
    (advice,) = re.findall(r'"(data\.eos_token=.*)"', caplog.text)
    caplog.clear()
    llama_c4.prepare(compose_config([*overrides, advice, "data.cache_dir=second"]))
    run = llama_c4.load(fit(*overrides, advice, "data.cache_dir=second"))
    assert run.eos_ids == (END,) and run.cache.eos_id == END and "its EOS" not in caplog.text


def test_unknown_fields_of_a_hub_model_are_accepted_on_request(hub: Hub) -> None:
    expected = llama_c4.load(hub.folder).loss("the cat")
    edit_json(hub.folder / "config.json", novelty=1, flavor="x")
    with pytest.raises(CheckpointError, match="novelty=1") as caught:
        llama_c4.load("org/tiny", ignore_hf_fields=["flavor"])
    assert llama_c4.load("org/tiny", ignore_hf_fields=["flavor", "novelty"]).loss("the cat") == expected
    (advice,) = re.findall(r"'(runtime\..*?)'", str(caught.value))
    overrides = ["training.init_from=org/tiny", *corpus_overrides("corpus"), *TINY_RUN, "data.cache_dir=cache"]
    assert main(["prepare", *overrides]) == 2 and main(["prepare", *overrides, advice]) == 0
    assert main(["generate", str(fit(*overrides, advice)), "--tokens", "1"]) == 0
    for command, *arguments in (
        ["generate", "the", "--tokens", "1"],
        ["evaluate", "data.cache_dir=cache"],
        ["analyse", "data.cache_dir=cache", *QUICK],
        ["export", "--to", "copy"],
    ):
        assert [main([command, "org/tiny", *arguments, *extra]) for extra in ([], [advice])] == [2, 0]


def test_a_stored_tokenizer_config_loses_its_local_paths(tmp_path: Path) -> None:
    config = json.dumps({"name_or_path": "/home/ada/model", "tokenizer_file": "/home/ada/t.json", "eos_token": "</s>"})
    fields = {"bos_id": None, "pad_id": None, "eos_ids": [], "max_context_length": 8, "generation": {}}
    (tmp_path / "conventions.json").write_text(json.dumps(fields | {"files": {"tokenizer_config.json": config}}))
    conventions = read_conventions(tmp_path)
    assert conventions is not None and "ada" not in conventions.serialize()
    assert json.loads(conventions.build_export_files(tokenizer=True)["tokenizer_config.json"]) == {"eos_token": "</s>"}
