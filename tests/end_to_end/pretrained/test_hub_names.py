"""Hub names in `load` and the commands, with the real client and a local server."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from llama_c4 import load
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError
from tests.end_to_end.pretrained.tiny_model import COMMIT, QUICK, Hub, edit_json

pytestmark = pytest.mark.slow


def test_a_name_is_pinned_to_its_commit_and_loads_offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = load(hub.folder).loss("the cat")
    for run in (load("org/tiny"), load("org/tiny@v1"), load("org/tiny", revision=COMMIT)):
        assert (str(run.path), run.is_foreign, run.loss("the cat")) == (f"org/tiny@{COMMIT}", True, expected)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert load("org/tiny").loss("the cat") == expected
    with pytest.raises(CheckpointError, match=r"org/other does not exist here.*HF_HUB_OFFLINE is set"):
        load("org/other")


def test_shards_are_downloaded_and_load_offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = load(hub.folder).loss("the cat")
    (hub.folder / "model.safetensors").rename(hub.folder / "shard.safetensors")
    (hub.folder / "model.safetensors.index.json").write_text('{"weight_map": {"a": "shard.safetensors"}}')
    assert load("org/tiny").loss("the cat") == expected
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert load("org/tiny").loss("the cat") == expected


def test_pickled_weights_are_downloaded_and_load_offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = load(hub.folder).loss("the cat")
    torch.save(load_file(hub.folder / "model.safetensors"), hub.folder / "pytorch_model.bin")
    (hub.folder / "model.safetensors").unlink()
    assert load("org/tiny").loss("the cat") == expected
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert load("org/tiny").loss("the cat") == expected


def test_an_expired_token_is_named(hub: Hub) -> None:
    with pytest.raises(CheckpointError, match=r"HTTP 401: User Access Token is expired.*HF_TOKEN"):
        load("org/expired")


def test_a_local_path_takes_precedence(hub: Hub) -> None:
    shutil.copytree(hub.folder, "org/tiny")
    assert load("org/tiny").path == Path("org/tiny/model.safetensors") and not hub.requested
    with pytest.raises(ConfigError, match="revision='v1': applies only to a Hub name"):
        load("org/tiny", revision="v1")


@pytest.mark.parametrize(
    ("name", "reason"),
    [("outputs/typo", "HTTP 404"), ("org/tiny@v2", "at revision v2"), ("org/gated", "HTTP 403")],
)
def test_an_unavailable_name_reports_both_attempts(
    name: str, reason: str, hub: Hub, capsys: pytest.CaptureFixture[str]
) -> None:
    for command in (["evaluate"], ["generate"], ["analyse"], ["export", "--to", "out"]):
        assert main([*command, name]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert f"{name} does not exist here" in line and "Hub" in line and reason in line
    assert not list(Path().iterdir())


def test_a_typo_in_a_folder_of_runs_is_not_sent_to_the_hub(hub: Hub) -> None:
    Path("outputs/demo").mkdir(parents=True)
    Path("outputs/demo/status.json").touch()
    with pytest.raises(CheckpointError, match=r"outputs/dmeo does not exist here.*not looked up on the Hugging Face"):
        load("outputs/dmeo")
    assert not hub.requested


def test_an_unsupported_model_is_rejected_before_its_weights_download(hub: Hub) -> None:
    edit_json(hub.folder / "config.json", rope_interleaved=True)
    with pytest.raises(CheckpointError, match="rope_interleaved=true"):
        load("org/tiny")
    assert set(hub.requested) == {"config.json", "generation_config.json"}


def test_commands_accept_a_name_and_leave_the_hub_cache_unchanged(
    hub: Hub, texts: list[str], micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tokenizer = f"data.tokenizer={hub.folder / 'tokenizer.json'}"
    assert main(["prepare", *(o for o in texts if not o.startswith("data.tokenizer=")), tokenizer]) == 0
    assert main(["export", "org/tiny", "--to", "copy"]) == 0
    assert load("copy").loss("the cat") == load("org/tiny").loss("the cat")
    cached_files = sorted(hub.cache.rglob("*"))
    assert main(["analyse", "org/tiny"]) == 2
    assert "data.tokenizer=org/tiny" in capsys.readouterr().err
    cache = f"data.cache_dir={tmp_path / 'cache'}"
    for options in (["analysis.measures=[alignment]"], ["analysis.measures=[line]"], ["--at", "all"]):
        assert main(["analyse", "org/tiny", cache, *options]) == 2
    assert main(["analyse", "org/tiny", f"data.cache_dir={micro_cache}", *QUICK]) == 2  # not the model's tokenizer
    assert not Path("outputs").exists()
    assert main(["generate", "org/tiny", "--tokens", "3"]) == main(["evaluate", "org/tiny", cache]) == 0
    assert f"org/tiny@{COMMIT}" in capsys.readouterr().out
    assert main(["analyse", "org/tiny", cache, *QUICK]) == 0
    (result,) = Path("outputs/analyses", f"tiny@{COMMIT}").glob("curvature_*.json")
    assert json.loads(result.read_text())["state"] == f"org/tiny@{COMMIT}"
    assert sorted(hub.cache.rglob("*")) == cached_files
