"""The fixes that the message about an invalid value suggests."""

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.run.compose import compose_config


@pytest.mark.parametrize("key", ["optim.lr", "training.total_tokens", "run.name"])
def test_empty_value_is_called_empty(key: str) -> None:
    with pytest.raises(ConfigError, match=f"The value is empty.* Set {key}=VALUE"):
        compose_config([f"{key}="])
