"""Whole runs of custom models: resuming, data parallelism, measurements and the commands that read a run."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

import llama_c4
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.launch.campaign.presets import format_preset
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.atomic_io import read_json
from tests.checkout import ROOT
from tests.command_line import Command, Start
from tests.custom_models import FULL_BATCH, TOY, Nano, select
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import SHAPE, text_overrides
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

SAVE_ALWAYS = "training.rescue.every_minutes=0"
MID_UPDATE = "rescue/update-00000002-sequence-000000000019.pt"
STATISTICS = ("norms", "noise", "line", "curvature", "blocks", "sharpness", "spectrum", "singular_values")
MEASUREMENTS = [
    *(f"dynamics.{name}=2" for name in (*STATISTICS, "gradients", "token_losses")),
    "dynamics.probe_sequences=2",
    "dynamics.probe_batch_size=2",
    "evaluation.forward_tolerance=0.01",
]


@pytest.fixture
def paths(micro_cache: Path, tmp_path: Path) -> list[str]:
    """Overrides that put the run into `tmp_path/run`."""
    return [f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}", "run.name=run", "logging.progress=off"]


def assert_same_run(folder: Path, reference: Path) -> None:
    assert_same(final_parts(folder), final_parts(reference))
    assert records(folder) == records(reference)


def read_weights(folder: Path) -> dict[str, Any]:
    return final_parts(folder)["engine"]["model"]


def read_resume_point(folder: Path) -> str:
    return json.loads((folder / "lineage.jsonl").read_text().splitlines()[-1])["resumed_from"]


@pytest.mark.release
def test_gpt2_is_killed_resumes_bitwise_and_is_compared_with_llama(
    paths: list[str], tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    examples, folder = ROOT / "examples", tmp_path / "run"
    assert len((examples / "gpt2.py").read_text().splitlines()) <= 15
    monkeypatch.syspath_prepend(examples)
    gpt2 = ["model._target_=gpt2.GPT2", "model.n_layer=1", "model.n_embd=16", "model.n_head=2", *TOY, *paths]
    for name, overrides in (("gpt2", gpt2), ("llama", [*SHAPE, *TOY, *paths])):
        for seed in (0, 1):
            assert (
                train_main(
                    [*overrides, f"runtime.seed={seed}", f"run.name={seed}", f"run.output_dir={tmp_path / name}"]
                )
                == 0
            )

    process = start(*gpt2, "runtime.seed=0", SAVE_ALWAYS, pauses_at=folder / MID_UPDATE, cwd=examples)
    process.wait_until_paused()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    assert train_main([*gpt2, "runtime.seed=0"]) == 0
    assert read_resume_point(folder).startswith("rescue/update-00000002")
    assert_same_run(folder, tmp_path / "gpt2/0")

    model = llama_c4.load(folder).model
    assert type(model).__name__ == "GPT2" and not model.training and model.get_submodule("transformer.drop").p == 0.1
    capsys.readouterr()
    assert main(["compare", str(tmp_path / "llama"), str(tmp_path / "gpt2")]) == 0
    llama_loss, gpt2_loss = (
        sum(read_json(tmp_path / f"{name}/{seed}/result.json")["loss"] for seed in (0, 1)) / 2
        for name in ("llama", "gpt2")
    )
    assert f"{gpt2_loss - llama_loss:+.4f}" in capsys.readouterr().out


@release_after_first_case
@pytest.mark.parametrize("overrides", [[], [*FULL_BATCH, "model.uses_state=false"]], ids=["sync", "full_batch"])
def test_dropout_buffers_and_extra_state_resume_bitwise(overrides: list[str], paths: list[str], tmp_path: Path) -> None:
    overrides = [*select("Stateful"), *paths, *overrides]
    assert train_main([*overrides, "run.name=reference"]) == 0
    config, num_stops = compose_config(overrides), 0
    while run_training(config, stop=StopAt(1 + num_stops)):
        num_stops += 1
    assert num_stops >= 3
    assert_same_run(tmp_path / "run", tmp_path / "reference")
    assert read_weights(tmp_path / "run")["count"] == 12  # only the training micro-batches have left a trace
    log = (tmp_path / "run/run.log").read_text()
    assert "BatchNorm" in log and "not bit-exactly" not in log and "same gradient twice" not in log


@pytest.mark.release
@pytest.mark.usefixtures("warm_ranks")
def test_ranks_with_buffers_resume_bitwise(paths: list[str], tmp_path: Path, start: Start, train: Command) -> None:
    overrides, folder = (
        [
            *select("Stateful"),
            *paths,
            "runtime.processes=2",
            "training.micro_batch_size=1",
            "runtime.precision=float64",
        ],
        tmp_path / "run",
    )
    done = train(*overrides, "run.name=reference")
    assert done.returncode == 0, done.stderr
    process = start(*overrides, SAVE_ALWAYS, pauses_at=folder / "rescue/update-00000002-sequence-*16.pt")
    process.wait_until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    done = train(*overrides)
    assert done.returncode == 0, done.stderr
    assert read_resume_point(folder).endswith(("16.pt", "24.pt"))  # between updates
    assert_same(read_weights(folder), read_weights(tmp_path / "reference"))
    assert "unused.weight" not in final_parts(folder)["engine"]["optimizer"]["parameters"]


@pytest.mark.release
def test_two_ranks_draw_the_dropout_masks_of_one_process(paths: list[str], tmp_path: Path, train: Command) -> None:
    overrides = [*select("Irregular"), *paths, "model.dropout=0.5", *FULL_BATCH, "trainer.accumulator=int64"]
    assert train_main([*overrides, "run.name=single"]) == 0
    done = train(*overrides, "runtime.processes=2")
    assert done.returncode == 0, done.stderr
    assert_same(final_parts(tmp_path / "run")["engine"], final_parts(tmp_path / "single")["engine"])


@release_after_first_case
@pytest.mark.parametrize(
    ("name", "overrides", "layer"),
    [
        ("Nano", ["data.fixed_tokens=256", "runtime.precision=bfloat16"], "transformer.h.1"),
        ("Recurrent", [*FULL_BATCH, "optim.groups.embedding.lr_ratio=2"], "lstm"),
        ("Stateful", ["data.fixed_tokens=256"], "for_two"),
    ],
)
def test_all_measurements_work_and_leave_training_unchanged(
    name: str, overrides: list[str], layer: str, paths: list[str], tmp_path: Path
) -> None:
    overrides = [*select(name), *paths, *overrides, "training.total_updates=3"]
    assert train_main([*overrides, "run.name=reference"]) == 0
    assert train_main([*overrides, *MEASUREMENTS]) == 0
    assert_same(final_parts(tmp_path / "run"), final_parts(tmp_path / "reference"))
    *_, row = map(json.loads, (tmp_path / "run/dynamics/scalars.jsonl").read_text().splitlines())
    assert "failed" not in row, (tmp_path / "run/run.log").read_text()
    assert row[f"norm/grad/{layer}"] > 0 and row["sharpness/relative"] > 0
    assert ("sharpness/raw" in row) == ("curv/grad_times_lr" in row) == (name != "Recurrent")  # it has two rates
    assert "forward passes differ" not in (tmp_path / "run/run.log").read_text()


@pytest.mark.release
def test_analyse_measures_a_model_with_buffers_and_reproduces_its_recorded_loss(
    paths: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stored = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "dynamics.updates=1"]
    assert train_main([*select("Stateful"), *paths, *FULL_BATCH, "model.uses_state=false", *stored]) == 0
    small = ["probe_sequences=2", "max_products=4", "density_samples=2", "density_steps=3", "noise_samples=2"]
    settings = [f"analysis.{setting}" for setting in (*small, "measures=[curvature,alignment,line]")]
    capsys.readouterr()
    assert main(["analyse", str(tmp_path / "run"), "--at", "2", *settings]) == 0
    output = capsys.readouterr().out
    assert "recomputed" in output and "warning" not in output
    results = tmp_path / "run/dynamics/analysis/update_00000002"
    assert read_json(next(results.glob("curvature*.json")))["extremes/top_1/embedding"] > 0
    assert read_json(next(results.glob("line*.json")))["line/change/embedding"] != 0
    assert main(["export", str(tmp_path / "run"), "--update", "3", "--to", str(tmp_path / "export")]) == 0


def test_a_campaign_preset_reproduces_a_custom_model(tmp_path: Path) -> None:
    overrides = [*select("Nano"), "model.config.zero_head=true"]
    (group := tmp_path / "conf" / "experiment").mkdir(parents=True)
    (group / "best.yaml").write_text(format_preset(compose_config(overrides), overrides, comment="best"))
    assert compose_config([f"--config-dir={group.parent}", "experiment=best"]) == compose_config(overrides)


def test_a_text_run_generates_evaluates_and_exports(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    texts = [o for o in text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path) if o not in SHAPE]
    stored = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "dynamics.updates=1"]
    overrides = [*select("Nano")[:1], "model.context_length=16", *texts, *stored, "dynamics.stored_dtype=float32"]
    assert main(["prepare", *overrides]) == 0 and main(["preflight", *overrides]) == 0
    assert "activations are unknown" in capsys.readouterr().out
    assert train_main(overrides) == 0
    folder = tmp_path / "micro"
    assert len(read_json(folder / "samples.json")["samples"]) == 3
    assert main(["evaluate", str(folder)]) == 0
    assert f"{read_json(folder / 'result.json')['loss']:.4f}" in capsys.readouterr().out

    run = llama_c4.load(folder)
    tokens = torch.tensor([run.tokenizer.eos_id, *run.tokenizer.encode("the")])
    assert run.loss("the") == pytest.approx(F.cross_entropy(run.model(tokens[None, :-1])[0][0], tokens[1:]).item())

    assert main(["export", str(folder), "--to", str(tmp_path / "plain"), "--tokenizer"]) == 0
    Nano(320, 16).load_state_dict(load_file(tmp_path / "plain/model.safetensors"))
    assert llama_c4.load(tmp_path / "plain").generate("the", tokens=200) == run.generate("the", tokens=200)
    assert main(["export", str(folder), "--update", "4", "--to", str(tmp_path / "earlier")]) == 0
    earlier = load_file(tmp_path / "earlier/model.safetensors")
    assert torch.equal(earlier["lm_head.weight"], earlier["transformer.wte.weight"])
    assert not torch.equal(earlier["lm_head.weight"], read_weights(folder)["lm_head.weight"])
    assert main(["export", str(folder), "--as", "dataset", "--to", str(tmp_path / "dataset")]) == 0
    assert "tests.custom_models.Nano" in (tmp_path / "dataset/README.md").read_text()
    assert main(["export", str(folder), "--as", "transformers", "--to", str(tmp_path / "hf")]) == 2
    assert main(["parity", *select("Nano")[:1]]) == 2
    errors = capsys.readouterr().err
    assert "--as safetensors" in errors and "built-in models" in errors


def test_a_run_records_its_flops_and_a_permitted_leak(paths: list[str], tmp_path: Path) -> None:
    assert run_training(compose_config([*select("Flawed"), "model.flaw=declared_leak", *paths])) == 0
    run = read_run(tmp_path / "run")
    assert run.flops_per_token == 6 * read_weights(run.path)["head.weight"].numel()
    assert run.has_exact_flops and not run.is_causal
    record = run.get_records("train")[0]
    assert record["flops_per_second"] == pytest.approx(run.flops_per_token * record["targets_per_second"])
    assert "mfu" not in record and "FLOP/s" in (run.path / "run.log").read_text()
