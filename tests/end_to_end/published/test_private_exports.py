"""No byte of an export names its author's folders, machines, accounts or tokens, and the export still works."""

import json
import os
import shutil
import socket
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.data.cache import IN_ORDER_LAYOUT, MIXED_LAYOUT
from llama_c4.run.cache_layout import read_cache_layout
from tests import exports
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
EXPERIMENT = """
# by alice_smith
cluster: {account: grant_77, user: alice_smith}
data.cache_dir: ${oc.env:HOME}/${cluster.account}/${cluster.user}/cache
"""
NOTIFY = """
import os
class Picture:
    def savefig(self, file, **options):
        file.write(b"picture")
class Notify:
    client = None
    def on_update_end(self, run):
        self.client = self.client or {"Authorization": os.environ["CHAT_TOKEN"], "logging": run.config.logging}
        file = os.path.expanduser("~/my texts/held.txt")
        run.log({f"loss/{file}": 1, f"map{file}": Picture(), "layer/0/norm": 2})
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / f"home_{SECRET}"
    folder.mkdir()
    return folder


def run(*args: object, code: int = 0) -> None:
    assert main(list(map(str, args))) == code


def list_leaks() -> list[str]:
    return exports.list_leaks("shared", SECRET)


def read_loss(folder: Path | str) -> float:
    return float(json.loads(Path(folder, "result.json").read_text())["loss"])


@pytest.mark.slow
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


@pytest.mark.slow
def test_no_kind_of_export_has_the_home_user_host_accounts_or_a_token(home: Path, monkeypatch) -> None:
    secrets = {"HOME": str(home), "USER": "alice_smith", "LOGNAME": "alice_smith", "CHAT_TOKEN": "xoxb9Qm4TzKw71"}
    secrets |= {"SLURM_JOB_ID": "987654321", "SLURM_JOB_ACCOUNT": "grant_77", "SLURM_JOB_PARTITION": "lab_queue"}
    for name, value in secrets.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(socket, "gethostname", lambda: "lab-node-17")
    monkeypatch.syspath_prepend(Path.cwd())
    Path("notify.py").write_text(NOTIFY)
    (home / "conf/experiment").mkdir(parents=True)
    (home / "conf/experiment/mine.yaml").write_text(EXPERIMENT)
    overrides = text_overrides(home / "corpus", home, home)
    overrides = [text for text in overrides if not text.startswith(("run.", "data.cache_dir"))]
    overrides += [*ACCOUNT, "--config-dir", f"{home}/conf", "experiment=mine", "dynamics=basic"]
    overrides += ["+callbacks.watch._target_=notify.Notify", "+callbacks.steer._target_=notify.Notify"]
    overrides += ["+callbacks.steer.affects_training=true", "optim.lr=0.01"]
    run("prepare", *overrides)
    study = home / "study"
    search = ["--search", "optim.lr=0.005:0.02", "runtime.seed=1,2", "+hydra.job.env_set.KEY=xoxb9Qm4TzKw71"]
    run("tune", *overrides, *search, "--folder", study)
    run_dir = next(study.glob("confirm/*/*"))
    shutil.copytree(home / "grant_77/alice_smith/cache", home / "other_cache")
    run("evaluate", run_dir, f"data.cache_dir={home}/other_cache")
    definition = json.loads((study / "search.json").read_text())
    for stage in definition["definition"]["stages"].values():  # as `hydra.launcher.account` stores it
        stage["resources"] = {"account": "grant_77"}
    (study / "search.json").write_text(json.dumps(definition))

    for form in ("transformers", "safetensors", "dataset"):
        run("export", run_dir, "--as", form, "--to", f"shared/{form}", "run.code_change=accept")
    run("export", study / "confirm", "--as", "dataset", "--to", "shared/tables")
    run("export", study, "--to", "shared/study")
    words = [*secrets.values(), SECRET, "lab-node-17", os.fspath(home.parent)]
    assert all(exports.list_leaks(study, word) for word in words)
    assert exports.list_leaks("shared", *words) == []
    assert list(Path("shared/study").glob("confirm/*/*/evaluations.jsonl"))
    assert not list(Path("shared/study").rglob("*.pt"))


@pytest.mark.slow
@pytest.mark.parametrize("affects_training", [False, True])
def test_a_token_and_a_logged_path_are_not_exported(home: Path, monkeypatch, capsys, affects_training: bool) -> None:
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("CHAT_TOKEN", "xoxb9Qm4TzKw71")
    monkeypatch.syspath_prepend(Path.cwd())
    Path(f"notify_{affects_training}.py").write_text(NOTIFY)
    overrides = [*micro_overrides(home / "cache", home / "runs"), *ACCOUNT, "training.total_tokens=256"]
    overrides += [f"+callbacks.mine={{_target_:notify_{affects_training}.Notify,affects_training:{affects_training}}}"]
    run("prepare", *overrides)
    run("train", *overrides, "lr_schedule=constant")
    run("export", home / "runs/micro", "--as", "dataset", "--to", "shared/run")
    run("export", home / "runs", "--as", "dataset", "--to", "shared/tables")
    assert exports.list_leaks("shared", SECRET, "xoxb9Qm4TzKw71") == []

    (published,) = (file.parent for file in Path("shared").rglob("config.yaml"))
    records = map(json.loads, (published / "metrics.jsonl").read_text().splitlines())
    record = next(record for record in records if record["kind"] == "mine")
    (image,) = (value for key, value in record.items() if key.endswith("_image"))
    assert record["layer/0/norm"] == 2
    assert (published / "figures" / image["file"]).read_bytes() == b"picture"

    exports.link_cache(home / "cache")
    capsys.readouterr()
    extension = ["training.extend=true", "training.total_tokens=384"]
    assert (main(["train", "--resume", str(published), *extension]) != 0) == affects_training
    assert ("cannot hold callbacks.mine.client in an export" in capsys.readouterr().err) == affects_training


@pytest.mark.slow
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
