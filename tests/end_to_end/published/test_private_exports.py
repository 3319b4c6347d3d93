"""No byte of an export names its author's folders or W&B account, and the export still works."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.data.cache import IN_ORDER_LAYOUT, MIXED_LAYOUT
from llama_c4.run.cache_layout import read_cache_layout
from tests.micro_run import BUDGET, SHAPE, micro_overrides, text_overrides

SECRET = "of_alice"
ACCOUNT = [f"logging.wandb.entity=lab_{SECRET}", f"logging.wandb.project=plans_{SECRET}"]
CALLBACK = """
import os, signal
class Notes:
    def __init__(self, folder):
        self.folder, self.files = folder, {}
    def on_update_end(self, run):
        self.files[f"{self.folder}/{run.step}.txt"] = f"wrote {self.folder}/{run.step}.txt"
        if run.step == 3 and not run.is_resumed:
            os.kill(os.getpid(), signal.SIGTERM)
"""
REMEMBERS_PATHS = """
import collections, dataclasses, os, pathlib
import numpy as np
WRITTEN = []
@dataclasses.dataclass
class Saved:
    path: pathlib.Path
class Paths:
    latest = None
    def __init__(self, folder):
        self.folder = pathlib.Path(folder)
    def on_train_start(self, run):
        self.log_file = run.folder / "my.csv"
        seen = []
        run.model.register_forward_pre_hook(lambda *_: seen.append(str(self.folder / "hook")))
    def on_update_end(self, run):
        path = self.folder / f"step {run.step}.pt"
        self.values = [path, str(path), f"wrote {self.folder}/x", {path: 1}, {str(path)}, (path,), Saved(path)]
        self.values += [collections.deque([path]), os.fsencode(path), np.str_(path), path.as_uri(), run.folder]
        self.values += [bytearray(os.fsencode(path))]
        WRITTEN.append(path)
        Paths.latest = path
class WithStateDict:
    def __init__(self, folder):
        self.folder = folder
    def state_dict(self):
        return {"text": f"{self.folder}/x", "bytes": os.fsencode(self.folder), self.folder: 1}
    def load_state_dict(self, state):
        pass
    def on_update_end(self, run):
        pass
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / f"home_{SECRET}"
    folder.mkdir()
    return folder


def run(*args: object, code: int = 0) -> None:
    assert main(list(map(str, args))) == code


def list_leaks(folder: str = "shared") -> list[Path]:
    files = [path for path in Path(folder).rglob("*") if path.is_file()]
    assert files
    secret = re.compile(f"{SECRET}|{SECRET.encode().hex()}".encode())  # a checkpoint holds bytes as hex digits
    return [path for path in files if secret.search(bytes(path) + path.read_bytes())]


def read_loss(folder: Path | str) -> float:
    return float(json.loads(Path(folder, "result.json").read_text())["loss"])


def test_each_kind_of_export_of_a_branch_is_clean_and_loads(home: Path) -> None:
    overrides = [*micro_overrides(home / "cache", home / "runs"), *ACCOUNT, "lr_schedule=constant"]
    run("prepare", *overrides)
    run("train", *overrides, "training.total_tokens=560")
    run("train", *overrides, "training.total_tokens=1120", "run.name=branch", f"training.branch_from={home}/runs/micro")
    tokens = torch.arange(8)[None]
    expected = llama_c4.load(home / "runs/branch").model(tokens)
    for form in ("transformers", "safetensors", "dataset"):
        run("export", home / "runs/branch", "--as", form, "--to", f"shared/{form}")
        assert torch.equal(llama_c4.load(f"shared/{form}").model(tokens), expected)
    run("export", home / "runs", "--as", "dataset", "--to", "shared/folder")
    assert list_leaks() == []


@pytest.mark.parametrize("affects_training", [False, True])
def test_the_memory_of_callbacks_is_clean(home: Path, monkeypatch: pytest.MonkeyPatch, affects_training: bool) -> None:
    module = f"remembers_paths_{affects_training}"
    Path(f"{module}.py").write_text(REMEMBERS_PATHS)
    monkeypatch.syspath_prepend(Path.cwd())
    overrides = [*micro_overrides(home / "cache", home / "runs"), "training.total_tokens=224"]
    for name in ("Paths", "WithStateDict"):
        arguments = f"_target_:{module}.{name},folder:{home}/notes,affects_training:{affects_training}"
        overrides.append(f"+callbacks.{name.lower()}={{{arguments}}}")
    run("prepare", *overrides)
    run("train", *overrides)
    assert b"notes/step 2.pt" in (home / "runs/micro/final.pt").read_bytes()
    run("export", home / "runs/micro", "--as", "dataset", "--to", "shared/run")
    assert list(Path("shared").rglob("state.pt"))
    assert list_leaks() == []


@pytest.mark.slow
def test_a_cleaned_run_resumes_and_repeats(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("private_notes.py").write_text(CALLBACK)
    monkeypatch.syspath_prepend(Path.cwd())
    overrides = [*text_overrides(home / "corpus", home / "cache", home / "runs"), *ACCOUNT]
    overrides += ["+callbacks.notes._target_=private_notes.Notes", "+callbacks.notes.affects_training=true"]
    overrides += [f"+callbacks.notes.folder={home}/notes"]
    run("prepare", *overrides)
    run("train", *overrides, code=75)
    run("export", home / "runs/micro", "--as", "dataset", "--to", "shared/run")
    assert list_leaks() == []

    run("resume", home / "runs/micro")
    (published,) = (file.parent for file in Path("shared").rglob("config.yaml"))
    data = load_config(published).data
    original = load_config(home / "runs/micro").data
    for key in ("cache_dir", "files", "tokenizer"):
        link = Path(getattr(data, key))
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(getattr(original, key))
    run("train", "--resume", published)
    assert read_loss("outputs/micro") == read_loss(home / "runs/micro")

    Path(data.cache_dir).unlink()
    run("prepare", "--config-path", published)
    run("train", "--config-path", published, "run.name=again", code=75)
    run("resume", "outputs/again")
    assert read_loss("outputs/again") == read_loss(home / "runs/micro")


@pytest.mark.slow
def test_a_sweep_over_paths_with_measurements_is_clean(home: Path) -> None:
    overrides = [text for text in micro_overrides(home / "cache", home / "runs") if text != "run.name=micro"]
    overrides += ["data.fixed_tokens=256", "training.total_tokens=256", "training.epoch_tokens=256", "dynamics=full"]
    run("prepare", *overrides)
    shutil.copytree(home / "cache", home / "copy")
    run("train", "-m", *overrides, f"data.cache_dir={home}/cache,{home}/copy")
    folder = next(home.glob("runs/*/config.yaml")).parent
    run("analyse", folder, "analysis.measures=[alignment]", "analysis.max_products=4", "analysis.probe_sequences=2")
    run("export", folder, "--as", "dataset", "--to", "shared/run")
    run("export", home / "runs", "--as", "dataset", "--to", "shared/folder")
    assert list_leaks() == []
    assert len(list(Path("shared/folder/configs").iterdir())) == 2


@pytest.mark.slow
def test_a_label_that_shortens_a_path_is_clean(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("private_table.py").write_text(
        "class Table:\n    def __init__(self, file): pass\n    def on_update_end(self, run): pass"
    )
    monkeypatch.syspath_prepend(Path.cwd())
    overrides = [text for text in micro_overrides(home / "cache", home / "runs") if text != "run.name=micro"]
    overrides += ["+callbacks.table._target_=private_table.Table", "+callbacks.table.affects_training=true"]
    run("prepare", *overrides, "+callbacks.table.file=null")
    run("train", "-m", *overrides, f"+callbacks.table.file={home}/a.csv,{home}/b.csv")
    run("export", home / "runs", "--as", "dataset", "--to", "shared/folder")
    assert list_leaks() == []
    assert len(Path("shared/folder/recipes.jsonl").read_text().splitlines()) == 2


@pytest.mark.slow
def test_a_path_in_the_recipe_still_matches_its_cache(home: Path) -> None:
    pytest.importorskip("datasets")
    (home / "corpus").mkdir()
    for split in ("train", "validation"):
        rows = [json.dumps({"text": f"the {split} text number {index} " * 5}) for index in range(60)]
        (home / "corpus" / f"{split}.jsonl").write_text("\n".join(rows))
    overrides = [*SHAPE, *BUDGET, "data=hub", f"data.dataset={home}/corpus", "data.tokenizer=train", "runtime=cpu"]
    overrides += ["model.vocab_size=270", "data.fixed_tokens=256", "data.cache_dir=cache", "run.name=micro"]
    run("prepare", *overrides)
    run("train", *overrides, f"run.output_dir={home}/runs")
    run("export", home / "runs/micro", "--as", "dataset", "--to", "shared/run")
    assert list_leaks() == []

    (published,) = (file.parent for file in Path("shared").rglob("config.yaml"))
    run("train", "--config-path", published)
    assert read_loss("outputs/micro") == read_loss(home / "runs/micro")


@pytest.mark.slow
@pytest.mark.parametrize("layout", [IN_ORDER_LAYOUT, MIXED_LAYOUT])
def test_an_export_keeps_the_layout_of_its_cache(home: Path, layout: int) -> None:
    overrides = micro_overrides(home / "cache", home / "runs")
    run("prepare", *overrides)
    run("train", *overrides)
    record = home / "runs/micro/environment.json"
    record.write_text(json.dumps(json.loads(record.read_text()) | {"cache_layout": layout}))
    run("export", home / "runs/micro", "--to", "shared/model")
    run("export", home / "runs/micro", "--as", "dataset", "--to", "shared/run")
    run("export", home / "runs", "--as", "dataset", "--to", "shared/folder")
    configs = list(Path("shared").rglob("*.yaml"))
    assert [read_cache_layout(file) for file in configs] == [layout] * 3

    for file in configs:  # as in an export of 0.21.0
        file.write_text(file.read_text().partition("\n")[2])
        assert read_cache_layout(file) == IN_ORDER_LAYOUT
