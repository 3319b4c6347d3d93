"""Changing a config by dotted key."""

import pytest
from pydantic import ValidationError

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.run.compose import compose_config


def test_applied_settings_equal_overrides_and_are_validated():
    config = compose_config([])
    settings = {"run.name": "other", "logging.wandb.group": "sweep", "run.on_finished": "skip"}
    assert apply_settings(config, settings) == compose_config([f"{key}={value}" for key, value in settings.items()])
    with pytest.raises(ValidationError, match="micro_batch_size"):
        apply_settings(config, {"training.micro_batch_size": 0})
