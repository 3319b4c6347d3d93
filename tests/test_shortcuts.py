"""The shortcuts of the test processes leave Hydra's results unchanged."""

import copy
import subprocess
import sys

import pytest
from omegaconf import OmegaConf

from llama_c4.commands.main import main


@pytest.mark.slow
def test_a_fresh_interpreter_composes_the_same_config(tmp_path, capsys):
    # With a new config folder, no cached merge applies.
    arguments = ["train", f"--config-dir={tmp_path}", "experiment=demo_packed", "optim=muon", "--cfg", "all"]
    assert main(arguments) == 0
    fresh_output = subprocess.check_output([sys.executable, "-m", "llama_c4", *arguments], text=True)
    assert "name: muon" in fresh_output
    assert capsys.readouterr().out == fresh_output


def test_a_copied_config_has_its_own_flags_and_resolver_cache():
    original = OmegaConf.create({"a": 1})
    OmegaConf.get_cache(original)["now"]["hour"] = 1
    copied = copy.deepcopy(original)
    OmegaConf.set_readonly(copied, True)
    OmegaConf.get_cache(copied)["now"]["hour"] += 1
    assert not OmegaConf.is_readonly(original)
    assert OmegaConf.get_cache(original)["now"] == {"hour": 1}
