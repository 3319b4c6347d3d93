"""An edited `model/llama.py` trains, evaluates, loads and exports as it is written."""

import pytest
import torch
import torch.nn.functional as F

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.log import log_once
from llama_c4.model.generation import generate_tokens
from llama_c4.model.sampling import Sampling
from llama_c4.run.train import run_training
from tests.end_to_end.extensions.lab import read_loss
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides
from tests.end_to_end.runs import StopAt
from tests.micro_run import micro_overrides
from tests.model.source_edits import BIAS, BUFFERS, DROPOUT, NORM_EPSILON, SQUARED_RELU, USE_BUFFERS, edit_llama

pytestmark = pytest.mark.slow
TOKENS = torch.arange(16).view(1, 16)


@pytest.fixture
def compose(micro_cache, tmp_path):
    log_once.cache_clear()
    return lambda *overrides: llama_c4.compose(*micro_overrides(micro_cache, tmp_path), *overrides)


def test_edit_is_trained_and_loaded_with_one_warning(compose, caplog, capsys, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        edit_llama(patch, *SQUARED_RELU)
        folder = llama_c4.train(compose())
        subclass = llama_c4.train(compose("model._target_=examples.squared_relu.SquaredReLU", "run.name=subclass"))
        debugged = llama_c4.train(compose("run.debug=true", "run.name=debug"))
        assert read_loss(folder) == read_loss(debugged) == pytest.approx(read_loss(subclass), rel=1e-6)

        capsys.readouterr()
        assert main(["evaluate", str(folder)]) == 0
        assert f"{read_loss(folder):.4f}"[:-1] in capsys.readouterr().out
        run = llama_c4.load(folder)
        logits = run.model(TOKENS)[0]
        torch.testing.assert_close(run.model.loss_sum(TOKENS, TOKENS), F.cross_entropy(logits, TOKENS[0]) * 16)
        greedy = Sampling(tokens=1, temperature=0)
        generated = generate_tokens(run.model, [0, 1, 2], greedy, eos_id=(), runtime=run.runtime)
        assert list(generated) == [logits[2].argmax()] and not run.model.can_use_fast_path()
    assert caplog.text.count("fused_llama.py alone has no effect") == 1 and "another llama_c4" not in caplog.text

    # The run remembers the edit after it is reverted.
    assert main(["export", str(folder), "--as", "transformers", "--to", str(tmp_path / "export")]) == 2
    llama_c4.load(folder)
    assert "another llama_c4/model/llama.py" in caplog.text
    assert read_loss(llama_c4.train(compose("run.name=original"))) != pytest.approx(read_loss(folder), rel=1e-4)


def test_added_tensors_and_dropout_resume_exactly_and_export_as_safetensors(compose, monkeypatch, tmp_path):
    for edit in (BIAS, DROPOUT, BUFFERS, USE_BUFFERS):
        edit_llama(monkeypatch, *edit)
    whole = llama_c4.train(compose("run.name=whole"))
    assert run_training(compose(), stop=StopAt(5)) == 75
    resumed = llama_c4.train(compose())
    assert read_loss(resumed) == read_loss(whole)

    assert main(["export", str(resumed), "--to", str(tmp_path / "export")]) == 0
    assert not (tmp_path / "export/config.json").exists()
    assert torch.equal(llama_c4.load(tmp_path / "export").model(TOKENS), llama_c4.load(whole).model(TOKENS))


def test_packed_workers_train_an_edit_or_reject_it(micro_cache, tmp_path, monkeypatch):
    def train(name):
        overrides = packed_overrides(micro_cache, tmp_path, GOSSIP, epochs=1)
        return read_loss(llama_c4.train(llama_c4.compose(*overrides, f"run.name={name}")))

    original = train("original")
    edit_llama(monkeypatch, *SQUARED_RELU)
    assert train("edited") != pytest.approx(original, rel=1e-5)
    edit_llama(monkeypatch, *NORM_EPSILON)
    with pytest.raises(ConfigError, match=r"logits differ.*worker_axis\.py"):
        train("norm")
