"""What "From C4 files to text" in docs/training.md promises, by its own commands, on texts that take seconds."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from llama_c4.checkpoint.weights import load_weights
from llama_c4.config.compose import load_config
from llama_c4.data.tokenization.tokenizer import read_tokenizer
from llama_c4.run.build import model_of
from llama_c4.runtime.device_and_precision import build_runtime
from tests.data.small_corpus import EOS, write_corpus
from tests.end_to_end.conftest import ROOT, SHAPE, quiet_environment
from tests.end_to_end.docs.test_documentation import commands
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.warm_start import Started, WarmStart

pytestmark = pytest.mark.slow

# What makes it small, typed behind the words of the document: the last of a repeated override counts.
BUDGET = ["training.epoch_tokens=2080", "training.total_tokens=2080"]
PREPARED = [*SHAPE, "model.vocab_size=320", *BUDGET, "data.shard_tokens=512", "data.prepare_processes=1"]
STEPS = ["training.batch_tokens=128", "training.micro_batch_size=1", "training.rescue.every_minutes=0"]
TRAINED = [*PREPARED, *STEPS, "runtime.threads=1"]
PROMPT = "The president"


def documented(start: str) -> list[list[str]]:
    """The words of the document's commands that start so, without what stands around them."""
    lines = commands(ROOT / "docs" / "training.md", "")
    cut = [re.sub(r"^timeout -s KILL \d+ | \|\| echo killed$", "", line) for line in lines]
    return [shlex.split(line) for line in cut if line.startswith(start)]


class Walk:
    """A folder in which the commands are given; `said` is what the second start printed."""

    def __init__(self, folder: Path, warm: WarmStart) -> None:
        self.folder, self._warm = folder, warm
        self.run = folder / "outputs" / "walkthrough"
        self.said = ""
        data = write_corpus(folder / "corpus", documents=150)
        self._places = {"$C4": data.files or "", "$TOKENIZER": data.tokenizer}

    def start(self, words: list[str], *more: str, pauses_at: Path | None = None) -> Started:
        """A command of the document, `train.py` or `llama-c4`; the 20M model makes way for the tests' own."""
        for place, path in self._places.items():
            words = [word.replace(place, path) for word in words]
        words = [word for word in words if word not in ("python", "model=20m")]
        environment = quiet_environment()
        return self._warm.start([*words, *more], cwd=self.folder, environment=environment, pauses_at=pauses_at)

    def do(self, words: list[str], *more: str) -> str:
        """What a command printed; it must succeed."""
        done = self.start(words, *more).completed()
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def walk(warm: WarmStart, tmp_path_factory: pytest.TempPathFactory) -> Walk:
    """Prepared, killed in the middle, and resumed to the end."""
    walk = Walk(tmp_path_factory.mktemp("walk"), warm)
    (prepare,), (first,) = documented("llama-c4 prepare"), documented("python train.py")
    (again,) = documented("llama-c4 train")
    walk.do(prepare, *PREPARED)
    process = walk.start(first, *TRAINED, pauses_at=walk.run / "rescue" / "*.pt")
    process.until_paused()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    walk.said = walk.do(again)
    return walk


def test_the_second_start_goes_on_from_the_rescue_state_that_the_kill_left(walk: Walk) -> None:
    first, second = (json.loads(line) for line in (walk.run / "lineage.jsonl").read_text().splitlines())
    assert first["resumed_from"] is None and second["resumed_from"].startswith("rescue/update-")
    assert second["sequences"] > 0
    place = f"outputs/walkthrough/{second['resumed_from']}"
    assert f"continuing from {place} (update {second['update']}" in walk.said
    assert json.loads((walk.run / "status.json").read_text())["state"] == "finished"
    assert not (walk.run / "rescue").exists()


def test_losses_do_not_depend_on_the_kill(walk: Walk) -> None:
    walk.do(documented("python train.py")[0], *TRAINED, "run.name=undisturbed")
    undisturbed = walk.run.with_name("undisturbed")
    assert records(walk.run) == records(undisturbed)
    assert_same(final_parts(walk.run), final_parts(undisturbed))
    losses = [r["loss"] for r in records(walk.run) if r["kind"] == "train"]
    assert len(losses) == 17 and losses[-1] < losses[0]  # one a logged update, 128 targets each


def test_an_evaluation_by_hand_with_another_batch_gives_the_loss_of_the_run(walk: Walk) -> None:
    (evaluate,) = documented("llama-c4 evaluate")
    assert "--subset" in evaluate and any(word.startswith("evaluation.batch_size=") for word in evaluate)
    said = walk.do(evaluate)
    (logged,) = [r["loss"] for r in records(walk.run) if r["kind"] == "validation"]
    told = re.search(r"subset validation loss (\S+) nats per target", said)
    assert told and float(told[1]) == pytest.approx(logged, rel=1e-6)  # another batch moves it by rounding alone


def test_transformers_loads_the_export_gives_our_logits_and_writes_text(walk: Walk) -> None:
    transformers = pytest.importorskip("transformers")
    (export,), (_, generate) = documented("llama-c4 export"), documented("python")
    walk.do(export)
    folder = walk.run.with_name("walkthrough-hf")
    assert {"config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"} <= {
        path.name for path in folder.iterdir()
    }
    command = [sys.executable, *generate[1:]]
    text = subprocess.run(command, cwd=walk.folder, env=quiet_environment(), capture_output=True, text=True).stdout
    assert text.startswith(PROMPT) and len(text.strip()) > len(PROMPT)

    theirs = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    ids = tokenizer(PROMPT, return_tensors="pt").input_ids
    ours = read_tokenizer(folder, eos_token=EOS)
    assert ids[0].tolist() == [ours.eos_id, *ours.encoder.encode([PROMPT.encode()])[0].tolist()[:-1]]
    assert tokenizer.eos_token_id == ours.eos_id == theirs.generation_config.eos_token_id
    config = load_config(walk.run)
    model = model_of(config, build_runtime(config.runtime))
    model.load_state_dict(dict(load_weights(walk.run).weights))
    with torch.no_grad():
        torch.testing.assert_close(theirs(ids).logits, model(ids), rtol=0, atol=1e-4)


def test_the_report_is_beside_the_run(walk: Walk) -> None:
    (report,) = documented("llama-c4 report")
    walk.do(report)
    page = (walk.run / "report.html").read_text()
    assert "walkthrough" in page and "Starts of this run: 2" in page
