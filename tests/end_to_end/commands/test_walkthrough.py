"""Take one run on C4 files through preparation, a kill, resuming, evaluation, export and a report."""

import json
import re
import signal
from pathlib import Path

import pytest
import torch

from llama_c4.config.stored import load_config
from llama_c4.data.tokenization.tokenizer import read_tokenizer
from llama_c4.run.build import build_run_model
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.weights import load_weights
from tests.command_line import quiet_environment
from tests.data.small_corpus import EOS, write_corpus
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.micro_run import SHAPE
from tests.warm_start import Started, WarmStart

pytestmark = pytest.mark.slow

BUDGET = ["training.epoch_tokens=2080", "training.total_tokens=2080"]
PREPARED = [*SHAPE, "model.vocab_size=320", *BUDGET, "data.shard_tokens=512", "data.prepare_processes=1"]
CACHE = "data.cache_dir=outputs/caches/c4-files"
STEPS = ["training.batch_tokens=128", "training.micro_batch_size=1", "training.rescue.every_minutes=0"]
LOGGING = ["lr_schedule.warmup_steps=2", "evaluation.subset_blocks=8", "logging.log_every=1"]
TRAIN = ["train", "runtime=cpu", CACHE, *PREPARED, *STEPS, *LOGGING, "runtime.threads=1"]
PROMPT = "The president"


class Walkthrough:
    """A working directory for the commands. `resume_output` is the stdout of the resumed attempt."""

    def __init__(self, folder: Path, warm: WarmStart) -> None:
        self.folder, self._warm = folder, warm
        self.run = folder / "outputs" / "walkthrough"
        self.resume_output = ""

    def start(self, *args: str, pauses_at: Path | None = None) -> Started:
        environment = quiet_environment()
        return self._warm.start(["llama-c4", *args], cwd=self.folder, environment=environment, pauses_at=pauses_at)

    def execute(self, *args: str) -> str:
        """Run a command, check that it succeeds and return its stdout."""
        process = self.start(*args).completed()
        assert process.returncode == 0, process.stderr
        return process.stdout


@pytest.fixture(scope="module")
def walk(warm: WarmStart, tmp_path_factory: pytest.TempPathFactory) -> Walkthrough:
    """A run that was killed midway and then resumed to completion."""
    walk = Walkthrough(tmp_path_factory.mktemp("walk"), warm)
    data = write_corpus(walk.folder / "corpus", documents=150)
    walk.execute(
        "prepare", "data=c4_files", f"data.files={data.files}", f"data.tokenizer={data.tokenizer}", CACHE, *PREPARED
    )
    process = walk.start(*TRAIN, "run.name=walkthrough", pauses_at=walk.run / "rescue" / "*.pt")
    process.wait_until_paused()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    walk.resume_output = walk.execute("train", "--resume", "outputs/walkthrough")
    return walk


def test_killed_run_resumes_from_its_recovery_checkpoint(walk: Walkthrough) -> None:
    first, second = (json.loads(line) for line in (walk.run / "lineage.jsonl").read_text().splitlines())
    assert first["resumed_from"] is None and second["resumed_from"].startswith("rescue/update-")
    assert second["sequences"] > 0
    checkpoint = f"outputs/walkthrough/{second['resumed_from']}"
    assert checkpoint in walk.resume_output and f"update {second['update']}" in walk.resume_output
    assert json.loads((walk.run / "status.json").read_text())["state"] == "finished"
    assert not (walk.run / "rescue").exists()


def test_losses_do_not_depend_on_the_kill(walk: Walkthrough) -> None:
    walk.execute(*TRAIN, "run.name=undisturbed")
    undisturbed = walk.run.with_name("undisturbed")
    assert records(walk.run) == records(undisturbed)
    assert_same(final_parts(walk.run), final_parts(undisturbed))
    losses = [r["loss"] for r in records(walk.run) if r["kind"] == "train"]
    assert len(losses) == 17 and losses[-1] < losses[0]  # one record per update of 128 targets


def test_evaluate_reproduces_the_logged_loss_at_another_batch_size(walk: Walkthrough) -> None:
    output = walk.execute("evaluate", "outputs/walkthrough", "--subset", "evaluation.batch_size=4")
    (logged,) = [r["loss"] for r in records(walk.run) if r["kind"] == "validation"]
    match = re.search(r"validation loss:? (\d+\.\d+)", output)
    assert match and float(match[1]) == pytest.approx(logged, rel=1e-6)  # batch size affects only rounding


def test_export_matches_our_logits_and_generates_in_transformers(walk: Walkthrough) -> None:
    transformers = pytest.importorskip("transformers")
    walk.execute("export", "outputs/walkthrough", "--to", "outputs/walkthrough-hf")
    folder = walk.run.with_name("walkthrough-hf")
    assert {"config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"} <= {
        path.name for path in folder.iterdir()
    }
    generator = transformers.pipeline("text-generation", str(folder))
    text = generator(PROMPT, min_new_tokens=10, max_new_tokens=20)[0]["generated_text"]
    assert text.startswith(PROMPT) and len(text.strip()) > len(PROMPT)

    hf_model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    ids = tokenizer(PROMPT, return_tensors="pt").input_ids
    our_tokenizer = read_tokenizer(folder, eos_token=EOS)
    assert ids[0].tolist() == [our_tokenizer.eos_id, *our_tokenizer.encoder.encode([PROMPT.encode()])[0].tolist()[:-1]]
    assert tokenizer.eos_token_id == our_tokenizer.eos_id == hf_model.generation_config.eos_token_id
    config = load_config(walk.run)
    model = build_run_model(config, build_runtime(config.runtime))
    model.load_state_dict(dict(load_weights(walk.run).weights))
    with torch.no_grad():
        torch.testing.assert_close(hf_model(ids).logits, model(ids), rtol=0, atol=1e-4)


def test_report_is_written_to_the_run_folder(walk: Walkthrough) -> None:
    walk.execute("report", "outputs/walkthrough", "--out", "outputs/walkthrough/report.html")
    page = (walk.run / "report.html").read_text()
    assert "walkthrough" in page and "Attempts: 2" in page
