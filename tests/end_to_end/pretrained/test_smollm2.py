"""SmolLM2-135M, downloaded by name, against values that transformers computed in float32.

The tests skip if the Hub is unreachable, unless REQUIRE_HUB=1.
"""

import gzip
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from llama_c4 import load
from llama_c4.commands.main import main
from llama_c4.data.batch import Batch
from llama_c4.dynamics.flat_params import dot
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.model.generation import generate_tokens
from llama_c4.model.sampling import Sampling
from llama_c4.run.loading.inference import LoadedRun
from tests.hub_downloads import download_model_or_skip

pytestmark = pytest.mark.slow

NAME, COMMIT = "HuggingFaceTB/SmolLM2-135M", "93efa2f097d58c2a74874c7e644dbc9b0cee75a2"
NUM_PARAMETERS = 134_515_008
PROMPT, PROMPT_IDS = "The capital of France is", [504, 3575, 282, 4649, 314]


@pytest.fixture(scope="module")
def name() -> str:
    """The model's name, after all its files have been downloaded."""
    download_model_or_skip(NAME)
    return NAME


@pytest.fixture(scope="module")
def run(name: str) -> LoadedRun:
    return load(name, device="cpu")


@pytest.fixture(scope="module")
def stream(run: LoadedRun, shared: Path) -> torch.Tensor:
    """The start of the shared C4 validation file, with the id 0 after each document."""
    with gzip.open(shared / "data" / "c4" / "en" / "c4-validation.00000-of-00008.json.gz") as file:
        ids = [index for line in list(file)[:20] for index in (*run.tokenizer.encode(json.loads(line)["text"]), 0)]
    assert ids[:4] == [1348, 436, 1092, 957]
    return torch.tensor(ids)


def test_settings_and_commit(run: LoadedRun) -> None:
    assert str(run.path) == f"{NAME}@{COMMIT}"
    assert sum(p.numel() for p in run.model.parameters()) == NUM_PARAMETERS
    assert run.model.norm.eps == 1e-5  # 1e-6 would change the losses by less than their tolerance
    assert (run.bos_id, run.eos_ids) == (0, (0,))


def test_text_loss_logits_and_greedy_text(run: LoadedRun) -> None:
    assert run.loss("The state of the Union is strong.") == pytest.approx(3.936136, abs=1e-4)
    assert run.tokenizer.encode(PROMPT) == PROMPT_IDS
    with torch.no_grad():
        logits = run.model(torch.tensor([[0, *PROMPT_IDS]]))[0, -1, [0, 1, 7042, 260]]
    assert logits.tolist() == pytest.approx([1.6080, -15.1055, 12.8685, 12.8408], abs=1e-3)
    expected = " Paris. It is the largest city in France and the capital"
    assert run.generate(PROMPT, tokens=12, temperature=0) == PROMPT + expected
    greedy = Sampling(tokens=12, temperature=0)
    without_bos = list(generate_tokens(run.language_model, PROMPT_IDS, greedy, eos_id=0, runtime=run.runtime))
    assert run.tokenizer.decode(without_bos) == " the capital of the country.\n\nThe capital of France"


@pytest.mark.release
@pytest.mark.parametrize(("length", "losses"), [(256, [3.166959, 3.024159, 3.690646, 3.871573]), (1024, [3.316463])])
def test_block_losses(length: int, losses: list[float], run: LoadedRun, stream: torch.Tensor) -> None:
    blocks = stream[:1025].unfold(0, length + 1, length)[:, None]
    with torch.no_grad():
        computed = [float(run.language_model.loss_sum(block[:, :-1], block[:, 1:])) / length for block in blocks]
    assert computed == pytest.approx(losses, abs=1e-4)


@pytest.mark.release
def test_gradient_and_curvature_in_keys_and_values(run: LoadedRun, stream: torch.Tensor) -> None:
    for name, parameter in run.model.named_parameters():
        parameter.requires_grad_(name.endswith(("wk.weight", "wv.weight")))
    objective = Objective(run.language_model, ProbeSet("first", (Batch(stream[None, :32], stream[None, 1:33], 32),)))
    gradient = objective.gradient()
    assert objective.loss() == pytest.approx(3.785178, abs=1e-4)
    assert dot(gradient, gradient) ** 0.5 == pytest.approx(4.07404, rel=1e-3)
    curvature = dot(gradient, DoubleBackward(objective)(gradient)) / dot(gradient, gradient)
    assert curvature == pytest.approx(4.37957, rel=1e-3)


@pytest.mark.release
def test_evaluate_on_a_cache(name: str, shared: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cache = f"data.cache_dir={tmp_path / 'cache'}"
    data = ["data=c4_files", f"data.files={shared / 'data' / 'c4' / 'en'}", f"data.tokenizer={name}"]
    sizes = ["data.validation_tokens=300", "data.train_tokens=1000", "data.shard_tokens=2048"]
    options = ["data.shuffle_documents=1", "data.prepare_processes=1", "model.context_length=256"]
    assert main(["prepare", *data, *sizes, *options, cache]) == 0
    capsys.readouterr()
    assert main(["evaluate", name, cache, "evaluation.context_length=256", "runtime.device=cpu"]) == 0
    line = capsys.readouterr().out
    assert float(re.findall(r"loss (\S+)", line)[0]) == pytest.approx(3.100487, abs=1e-4)
    assert COMMIT in line and "0.9814 bits per byte" in line and "320 tokens" in line


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_loading_needs_at_most_twice_the_float32_size(name: str) -> None:
    code = f"""
import re
from llama_c4.run.loading.inference import load
def read_kib(key):
    return int(re.search(key + r":\\s*(\\d+)", open("/proc/self/status").read())[1])
before = read_kib("VmRSS")
load({name!r}, device="cpu")
print((read_kib("VmHWM") - before) * 1024)
"""
    peak_bytes = int(subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout)
    assert 4 * NUM_PARAMETERS < peak_bytes <= 2 * 4 * NUM_PARAMETERS
