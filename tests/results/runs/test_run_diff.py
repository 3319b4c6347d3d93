"""`llama-c4 diff` on made-up run folders."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.runtime.user_code.record import add_versions
from llama_c4.runtime.user_code.snapshot import Snapshot
from tests.fake_runs import write_run


def add_run(root: Path, name: str, *, lr: float = 0.1, seed: int = 1, source: str = "x = 1", version: str = "1") -> str:
    write_run(root, name, lr=lr, seed=seed)
    environment = {
        "cache_identity": f"cache{version}",
        "tokenizer": {"fingerprint": f"tokenizer{version}"},
        "versions": {"torch": version},
        "git": {"commit": f"commit{version}"},
        "hardware": {"cpu": f"cpu{version}"},
        "pid": name,
    }
    (root / name / "environment.json").write_text(json.dumps(environment))
    text = f"raise SystemExit('executed')\n{source}\n".encode()
    files = {"mine.py": hashlib.sha256(text).hexdigest()}
    snapshot = Snapshot(target="mine.Mine", files=files, libraries={"einops": version}, sources={"mine.py": text})
    add_versions(root / name, {"optim": snapshot})
    return str(root / name)


@pytest.mark.slow
def test_diff_lists_settings_code_data_and_versions(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    runs = add_run(tmp_path, "a"), add_run(tmp_path, "b", lr=0.2, seed=2, source="x = '\x1b[2J'", version="2")
    assert main(["diff", *runs, "--json"]) == 0
    diff = json.loads(capsys.readouterr().out)
    assert diff["recipe"] == {"optim.lr": [0.1, 0.2]} and diff["settings"] == {"runtime.seed": [1, 2]}
    assert diff["code"]["mine.py"].splitlines()[-2:] == ["-x = 1", "+x = '\x1b[2J'"]
    assert diff["data"] == {
        "cache_identity": ["cache1", "cache2"],
        "tokenizer.fingerprint": ["tokenizer1", "tokenizer2"],
    }
    assert diff["versions"].keys() == {"einops", "torch", "git.commit", "hardware.cpu"} and not diff["notes"]
    assert main(["diff", *runs]) == 0
    text = capsys.readouterr().out
    assert text.index("optim.lr: 0.1 → 0.2") < text.index("runtime.seed: 1 → 2") < text.index("-x = 1")
    assert "\x1b" not in text and "no differences" not in text


@pytest.mark.slow
def test_diff_reports_equal_runs_and_missing_copies(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    runs = add_run(tmp_path, "a"), add_run(tmp_path, "b")
    assert main(["diff", *runs]) == 0
    assert capsys.readouterr().out.endswith("\nno differences\n")
    shutil.rmtree(next(tmp_path.glob("b/code/*/mine.py")).parent)
    assert main(["diff", *runs, "--json"]) == 0
    diff = json.loads(capsys.readouterr().out)
    assert not diff["code"] and "mine.py" in diff["notes"][0]
    assert main(["diff", runs[0], str(tmp_path)]) == 2
    assert "not a run folder" in capsys.readouterr().err


@pytest.mark.slow
def test_diff_names_the_selected_config_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    runs = [str(write_run(tmp_path, name, overrides=(f"optim={name}",))) for name in ("adamw", "sgd")]
    assert main(["diff", *runs]) == 0
    assert "  optim: adamw → sgd\n" in capsys.readouterr().out


def test_diff_omits_derived_settings(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    runs = [write_run(tmp_path, name) for name in ("a", "b")]
    tree = yaml.safe_load((runs[1] / "config.yaml").read_text())
    tree["optim"]["is_decay_unset"] = not tree["optim"].get("is_decay_unset")
    (runs[1] / "config.yaml").write_text(yaml.safe_dump(tree))
    assert main(["diff", *map(str, runs), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["settings"] == {}
