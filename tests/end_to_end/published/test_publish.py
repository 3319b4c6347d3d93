"""A full-batch run exported as a dataset: its files are consistent and usable without the original run."""

import hashlib
import html
import json
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from huggingface_hub import DatasetCard
from markdown_it import MarkdownIt
from safetensors.torch import load_file

from llama_c4.commands.main import main
from llama_c4.data.fixed_set_files import open_fixed_set
from llama_c4.results.published.dataset_card import ANALYSIS_DESCRIPTIONS
from llama_c4.run.compose import compose_config
from llama_c4.run.loading.inference import load
from llama_c4.run.published import export as export_run
from llama_c4.run.published.export import choose_subfolder
from llama_c4.runtime.atomic_io import atomic_write_files
from tests.checkout import ROOT
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.exports import link_cache
from tests.micro_run import micro_overrides, remove_tokenizer

FULL_BATCH = [
    "trainer=full_batch",
    "data.fixed_tokens=560",
    "training.batch_tokens=560",
    "training.total_updates=null",
    "training.epoch_updates=null",
    "logging.log_every=1",
]
FILES = ["dynamics.gradients=1", "dynamics.updates=1", "dynamics.token_losses=2", "dynamics.norms=1"]
CHECKPOINTS = ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[2]"]


@pytest.fixture(scope="module")
def run(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of four full-batch updates, with a checkpoint after the second."""
    runs = tmp_path_factory.mktemp("runs")
    args = [*micro_overrides(micro_cache, runs), *FULL_BATCH, *FILES, *CHECKPOINTS, "logging.progress=off"]
    assert main(["train", *args]) == 0
    return runs / "micro"


@pytest.fixture(scope="module")
def published(run: Path) -> Path:
    path = run.parent / "published"
    assert main(["export", str(run), "--as", "dataset", "--to", str(path)]) == 0
    return path


@pytest.fixture
def reader(micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder that has the published run's cache."""
    monkeypatch.chdir(tmp_path)
    link_cache(micro_cache)


@pytest.mark.slow
def test_checksums_cover_all_files_and_the_card_has_front_matter(published: Path) -> None:
    sums = dict(reversed(line.split("  ", 1)) for line in (published / "SHA256SUMS").read_text().splitlines())
    files = {str(f.relative_to(published)) for f in published.rglob("*") if f.is_file()}
    assert files - {"SHA256SUMS"} == set(sums)
    assert all(hashlib.sha256((published / name).read_bytes()).hexdigest() == digest for name, digest in sums.items())
    card = DatasetCard.load(published / "README.md")
    text = card.text
    assert card.data.pretty_name == "micro" and "llama-c4" in card.data.tags
    assert "| updates | 4 |" in text and "`full_batch/gradients`" in text and "posthoc_curvature" not in text


@pytest.mark.slow
def test_token_losses_match_the_fixed_set_and_the_training_loss(published: Path) -> None:
    tokens = open_fixed_set(published / "dataset", verify=True).tokens
    losses = [np.load(published / "full_batch" / "token_losses" / f"step_{step:06d}.npy") for step in (0, 2)]
    train = [row["loss"] for row in records(published / "full_batch") if row["kind"] == "train"]
    assert losses[0].shape == (tokens.shape[0], tokens.shape[1] - 1)
    assert [token_losses.astype(np.float64).mean() for token_losses in losses] == pytest.approx(
        [train[0], train[2]], rel=1e-4
    )


@pytest.mark.slow
def test_stored_updates_sum_to_the_checkpoint_difference(published: Path) -> None:
    path = published / "full_batch"
    first, last = (load_file(path / "checkpoints" / f"step_{step:06d}" / "model.safetensors") for step in (2, 4))
    steps = [load_file(path / "updates" / f"step_{step:06d}.safetensors") for step in (2, 3)]
    for name, tensor in first.items():
        moved = tensor + sum(step[name].float() for step in steps)
        assert (moved - last[name]).abs().max() <= 2**-7 * max(step[name].float().abs().max() for step in steps)
    assert json.loads((path / "config.json").read_text())["data"]["fixed_tokens"] == 560


@pytest.mark.slow
def test_reconstructed_weights_are_exported_with_an_error_bound(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", str(run), "--update", "3", "--to", str(tmp_path / "three")]) == 0
    output = capsys.readouterr().out
    assert all(fragment in output for fragment in ("update 3", "1 stored update", "relative error"))
    weights = load_file(tmp_path / "three" / "model.safetensors")
    assert all(torch.isfinite(tensor).all() for tensor in weights.values())
    assert main(["export", str(run), "--update", "-1", "--to", str(tmp_path / "last")]) == 2
    assert "--update -1: " in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
def test_published_run_can_be_evaluated_and_analysed(published: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for path in (published, published / "full_batch" / "checkpoints" / "step_000002"):
        assert main(["evaluate", str(path), "--subset"]) == 0
    first, second = capsys.readouterr().out.splitlines()
    assert "(update 4): subset" in first and "(update 2): subset" in second
    limits = [
        "analysis.probe_sequences=4",
        "analysis.eigenvalues=1",
        "analysis.max_products=2",
        "analysis.density_samples=2",
        "analysis.density_steps=2",
    ]
    assert main(["analyse", str(published / "full_batch"), "--at", "2", *limits]) == 0
    output = capsys.readouterr().out
    assert "(update 2, model)" in output and "recomputed" in output
    assert not (published / "full_batch" / "dynamics" / "analysis").exists()
    assert main(["export", str(published / "full_batch"), "--as", "dataset", "--to", "again"]) == 0
    analyses = Path("again", "full_batch", "posthoc_curvature")
    (record,) = (json.loads(file.read_text()) for file in analyses.glob("step_000002/*.json"))
    assert all(f"`{key}`" in (analyses / "README.md").read_text() and key in record for key in ANALYSIS_DESCRIPTIONS)


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
def test_run_published_without_resume_state_evaluates_but_cannot_resume(
    published: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(published / "full_batch", "light", ignore=shutil.ignore_patterns("resume_state"))
    results = []
    for path in (published, Path("light")):
        assert main(["evaluate", str(path), "--subset"]) == 0
        results.append(capsys.readouterr().out.partition("(update 4)")[2])
    assert results[0] == results[1] != ""
    config = Path("light", "config.yaml")
    config.write_text(config.read_text().replace("name: micro", "name: light"))
    assert main(["train", "--resume", "light"]) == 2
    assert "without a checkpoint" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
def test_removed_checkpoint_is_skipped(published: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shutil.copytree(published / "full_batch", "part")
    for update in (4, 2):
        assert main(["evaluate", "part", "--subset"]) == 0
        assert f"(update {update}): subset" in capsys.readouterr().out
        shutil.rmtree(Path("part", "checkpoints", f"step_{update:06d}"))
    assert main(["evaluate", "part"]) == 2
    assert re.search(r"part .*no weights", capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
def test_published_run_resumes_bit_exactly(run: Path, published: Path, tmp_path: Path) -> None:
    copy = tmp_path / "theirs" / "full_batch"
    shutil.copytree(published / "full_batch", copy)
    shutil.rmtree(copy / "checkpoints" / "step_000004")
    (copy / "result.json").unlink()
    before = {path: path.read_bytes() for path in copy.rglob("*") if path.is_file()}
    assert main(["train", "--resume", str(copy.parent)]) == 0
    assert_same(final_parts(Path("outputs/micro")), final_parts(run))
    expected, resumed = (
        [row for row in records(run) if row["kind"] != "dynamics_time"] for run in (run, Path("outputs/micro"))
    )
    assert expected == resumed
    assert {path: path.read_bytes() for path in copy.rglob("*") if path.is_file()} == before


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
def test_documented_curvature_example_matches_finite_differences(published: Path) -> None:
    text = (ROOT / "docs/reference/python.md").read_text().partition("## Curvature")[2]
    code = text.partition("```python\n")[2].partition("```")[0]
    namespace: dict[str, Any] = {}
    exec(code.replace("outputs/demo", str(published / "full_batch" / "checkpoints" / "step_000002")), namespace)
    objective, vector = namespace["objective"], namespace["vectors"][0] / namespace["vectors"][0].norm()
    with objective.moving() as move:
        slopes = [
            (move(vector, step), float(objective.gradient().double() @ vector.double()))[1] for step in (-0.01, 0.01)
        ]
    assert (slopes[1] - slopes[0]) / 0.02 == pytest.approx(namespace["extremes"].top[0].value, rel=0.02)
    assert namespace["product"].shape == vector.shape


@pytest.mark.parametrize(
    ("args", "name"),
    [
        ([], "full_batch"),
        (["control=compute_matched"], "small_batch_control"),
        (["control=compute_matched", "training.batch_tokens=2048"], "batch_ladder/batch_2048/fixed_set"),
        (["control=fresh"], "batch_ladder/batch_32768/fresh_data"),
        (["control=fresh_1x"], "fresh_data"),
        (["control=fresh_1x", "model.hidden_size=32"], "fresh_data"),
        (["control=fresh", "model.hidden_size=32"], "batch_ladder/batch_32768/fresh_data"),
    ],
)
def test_folder_name_identifies_the_control(args: list[str], name: str) -> None:
    assert choose_subfolder(compose_config(["experiment=full_batch", *args])) == name


def checksums(folder: Path) -> dict[str, str]:
    files = filter(Path.is_file, folder.rglob("*"))
    return {str(file.relative_to(folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


@pytest.mark.slow
def test_rungs_of_a_custom_shape_are_added_to_one_tree(
    published: Path, micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def export(name: str) -> int:
        return main(["export", str(tmp_path / name), "--as", "dataset", "--to", str(tree)])

    def fail(contents: object) -> None:
        raise OSError(28, "No space left on device")

    tree = shutil.copytree(published, tmp_path / "tree")
    edited = (tree / "README.md").read_text() + "Licence: MIT\n"
    (tree / "README.md").write_text(edited)
    for name, batch, fixed in (("a", 112, 560), ("b", 224, 560), ("other_set", 160, 640)):
        rung = [f"run.name={name}", f"training.batch_tokens={batch}", f"data.fixed_tokens={fixed}"]
        assert main(["train", *micro_overrides(micro_cache, tmp_path), "training.total_tokens=560", *rung]) == 0
    before = checksums(tree)
    with monkeypatch.context() as patch:
        patch.setattr(export_run, "atomic_write_files", fail)
        assert export("a") == 1
    assert export("other_set") == 2 and checksums(tree) == before

    # A copy taken mid-export is what a kill at that moment leaves behind.
    def snapshot(contents: dict[Path, bytes]) -> None:
        shutil.copytree(tree, tmp_path / "killed_before")
        atomic_write_files(contents)
        shutil.copytree(tree, tmp_path / "killed_after")

    with monkeypatch.context() as patch:
        patch.setattr(export_run, "atomic_write_files", snapshot)
        assert export("a") == 0
    for killed in (tmp_path / "killed_before", tmp_path / "killed_after"):
        assert main(["export", str(tmp_path / "a"), "--as", "dataset", "--to", str(killed)]) == 0
        assert checksums(killed) == checksums(tree)

    assert [export(name) for name in ("b", "a")] == [0, 2]
    assert sorted(path.parent.name for path in tree.glob("batch_ladder/*/fixed_set")) == ["batch_112", "batch_224"]
    expected = [f"{digest}  {name}" for name, digest in checksums(tree).items() if name != "SHA256SUMS"]
    assert sorted((tree / "SHA256SUMS").read_text().splitlines()) == sorted(expected)
    readme = (tree / "README.md").read_text()
    assert readme.startswith(edited) and "batch_ladder/batch_224/fixed_set" in readme


@pytest.mark.slow
def test_published_run_generates_without_the_token_cache(
    texts: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["prepare", *texts]) == main(["train", *texts]) == 0
    expected = load("runs/micro").generate("The", tokens=8)
    assert main(["export", "runs/micro", "--as", "dataset", "--to", "sent"]) == 0
    shutil.rmtree("cache")
    shutil.rmtree("corpus")
    assert load("sent").generate("The", tokens=8) == expected
    assert main(["export", "sent", "--tokenizer", "--to", "weights"]) == 0
    remove_tokenizer("runs/micro")
    assert main(["export", "runs/micro", "--as", "dataset", "--to", "late"]) == 0
    assert "without a tokenizer" in capsys.readouterr().err
    (tokenizer,) = Path("sent").rglob("tokenizer.json")
    tokenizer.write_bytes(tokenizer.read_bytes() + b" ")
    assert main(["generate", "sent"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("subfolder", ["", "run"], ids=["run", "study"])
def test_names_render_literally_in_exported_cards(run: Path, tmp_path: Path, subfolder: str) -> None:
    name = "<unk> 2*lr*wd [a](b) \N{ROCKET}"
    shutil.copytree(run, tmp_path / name / subfolder)
    assert main(["export", str(tmp_path / name), "--as", "dataset", "--to", str(tmp_path / "out")]) == 0
    card = DatasetCard.load(tmp_path / "out" / "README.md")
    rendered = MarkdownIt().render(card.text)
    assert card.data.pretty_name == name and f"<h1>{html.escape(name)}</h1>" in rendered and "<unk>" not in rendered


@pytest.mark.slow
def test_invalid_dataset_exports_are_rejected(run: Path, published: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for args, reason in (
        ([str(run), "--to", str(published)], "already exists"),
        ([str(run / "nothing"), "--to", str(run / "x")], f"{run / 'nothing'} "),
        ([str(run), "--to", str(run / "x"), "--update", "3"], "--update: "),
    ):
        assert main(["export", *args, "--as", "dataset"]) == 2
        assert reason in capsys.readouterr().err
