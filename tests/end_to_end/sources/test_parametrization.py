"""Whole runs under CompleteP: warnings, saved configs, export, and branches that change the base model."""

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import build_run_label
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config
from llama_c4.run.compose import compose_config
from llama_c4.storage.checkpoint.huggingface import list_unsupported_settings
from tests.end_to_end.sources.runs import EPOCH_1, KEEP_EPOCHS, PARENT, fit

pytestmark = pytest.mark.slow

SCALED = ["parametrization=completep", "model.base_width=8", "model.base_depth=3"]
BRANCH = f"training.branch_from={EPOCH_1}"
CUSTOM = ["model._target_=tests.optim.extended_llama.Extended", "optim._target_=torch.optim.NAdam"]


@pytest.mark.parametrize("name", ["modern", "custom"])
def test_run_reports_and_keeps_its_parametrization(name: str, base: list[str]) -> None:
    overrides = {
        "modern": [*base, "recipe=modern"],
        "custom": [*base, *CUSTOM, "model.tie_embeddings=false"],
    }[name] + SCALED
    fit(*overrides, *KEEP_EPOCHS)
    log = (PARENT / "run.log").read_text()
    assert ("assumes that NAdam" in log) == ("extra.linear.weight by role" in log) == (name == "custom")
    code = CUSTOM if name == "custom" else []
    with pytest.raises(ConfigError, match=r"model\.base_width: 8 → 4"):
        compose_config([BRANCH, *code, "model.base_width=4"])
    saved = load_config(PARENT)
    assert compose_config(to_overrides(saved)).model == saved.model and "-completep-" in build_run_label(saved)
    assert name == "custom" or list_unsupported_settings(saved.model) == []  # only the built-in Llama is exported
