"""Every command, flag, config file, config key, Python name and runnable module of a release still exists."""

import copy
from importlib.util import find_spec

import pytest
import yaml

import llama_c4
from tests.compatibility.names import NAMES_FILE, list_config_files, list_config_keys, list_flags, list_parameters
from tests.compatibility.record import add_current_names

RELEASED = yaml.safe_load(NAMES_FILE.read_text())
HINT = "A released name is gone. Keep it as an alias; see Compatibility in CONTRIBUTING.md."


def find_missing(released: dict[str, list[str]], current: dict[str, set[str]]) -> list[str]:
    """List the released names that no longer exist, such as `export: --to`."""
    missing = []
    for owner, names in released.items():
        current_names = current.get(owner, set())
        missing += [f"{owner}: {name}" for name in names if name not in current_names]
    return missing


def test_the_current_version_is_recorded() -> None:
    hint = "Run python -m tests.compatibility.record; see Releases in CONTRIBUTING.md."
    assert llama_c4.__version__ in RELEASED["versions"], hint


def test_commands_keep_their_flags() -> None:
    assert find_missing(RELEASED["commands"], list_flags()) == [], HINT


def test_config_groups_keep_their_choices() -> None:
    assert find_missing(RELEASED["config_files"], list_config_files()) == [], HINT


def test_config_sections_keep_their_keys() -> None:
    assert find_missing(RELEASED["config_keys"], list_config_keys()) == [], HINT


@pytest.mark.parametrize("import_path", RELEASED["imports"])
def test_python_name_keeps_its_parameters(import_path: str) -> None:
    assert set(RELEASED["imports"][import_path]) <= list_parameters(import_path), HINT


def test_runnable_modules_exist() -> None:
    missing = [module for module in RELEASED["runnable_modules"] if find_spec(module) is None]
    assert missing == [], HINT


def test_recording_adds_new_names_and_does_not_hide_a_removed_name() -> None:
    names = copy.deepcopy(RELEASED)
    names["commands"]["export"] = ["--removed"]
    del names["imports"]["llama_c4:load"]
    del names["imports"]["llama_c4.model.ops.attention:is_plain_causal"]  # only Llama's files import it
    names["versions"] = ["0.1.0"]

    add_current_names(names)

    assert names["versions"] == ["0.1.0", llama_c4.__version__]
    assert "--to" in names["commands"]["export"]
    assert "cache_dir" in names["imports"]["llama_c4:load"]
    assert names["imports"]["llama_c4.model.ops.attention:is_plain_causal"] == ["config"]
    assert "export: --removed" in find_missing(names["commands"], list_flags())
