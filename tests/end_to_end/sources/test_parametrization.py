"""Whole runs under CompleteP: resuming, branches, saved configs, packed workers and export."""

from __future__ import annotations

from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import build_run_label
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config
from llama_c4.run.compose import compose_config
from llama_c4.storage.checkpoint.huggingface import list_unsupported_settings
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides
from tests.end_to_end.runs import assert_same, final_parts
from tests.end_to_end.sources.conftest import EPOCH_1, KEEP_EPOCHS, PARENT, assert_continues, fit

pytestmark = pytest.mark.slow

SCALED = ["parametrization=completep", "model.base_width=8", "model.base_depth=3"]
BRANCH = f"training.branch_from={EPOCH_1}"
CUSTOM = ["model._target_=tests.optim.test_parametrization.Extended", "optim._target_=torch.optim.NAdam"]


@pytest.mark.parametrize("name", ["packed", "modern", "custom"])
def test_resumed_run_and_branch_equal_the_whole_run(name: str, base: list[str], micro_cache: Path) -> None:
    overrides = {
        "packed": packed_overrides(micro_cache, Path("outputs"), GOSSIP),
        "modern": [*base, "recipe=modern"],
        "custom": [*base, *CUSTOM, "model.tie_embeddings=false"],
    }[name] + SCALED
    fit(*overrides, *KEEP_EPOCHS)
    log = (PARENT / "run.log").read_text()
    assert ("assumes that NAdam" in log) == ("extra.linear.weight by role" in log) == (name == "custom")
    fit(*overrides, stop_at=7)
    assert_same(final_parts(fit(*overrides)), final_parts(PARENT))
    code = CUSTOM if name == "custom" else []
    assert_continues(fit(BRANCH, *code), PARENT, 5)
    with pytest.raises(ConfigError, match=r"model\.base_width: 8 → 4"):
        compose_config([BRANCH, *code, "model.base_width=4"])
    saved = load_config(PARENT)
    assert compose_config(to_overrides(saved)).model == saved.model and "-completep-" in build_run_label(saved)
    assert name == "custom" or list_unsupported_settings(saved.model) == []  # only the built-in Llama is exported
