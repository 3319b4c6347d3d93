"""Oversized sweeps are rejected without being listed: none of these would fit into memory."""

import json

import pytest

from llama_c4.config.composition.sweep_axes import expand_sweep
from llama_c4.config.errors import ConfigError
from llama_c4.launch.campaign.definition import find_and_load_definition

KEYS = ("optim.lr", "optim.eps", "optim.weight_decay", "optim.grad_clip")


@pytest.mark.parametrize(
    "axes",
    [
        [f"runtime.seed=range({10**12})"],
        [f"runtime.seed=shuffle(range({10**12}))"],
        ["optim.lr=range(0,1,1e-12)"],
        [f"{key}=range(1000)" for key in KEYS],
    ],
)
def test_an_oversized_sweep_is_rejected(axes):
    with pytest.raises(ConfigError, match=f"LLAMA_C4_MAX_JOBS={10**12}"):
        expand_sweep(axes)


def test_an_oversized_campaign_is_rejected(tmp_path):
    stages = {"a": {"axes": {key: list(range(1000)) for key in KEYS}, "promote": {"top": 1}}, "b": {}}
    (tmp_path / "large.yaml").write_text(json.dumps({"name": "large", "seeds": [1, 2], "stages": stages}))
    with pytest.raises(ConfigError, match=f"stages.a.*LLAMA_C4_MAX_JOBS={2 * 10**12}"):
        find_and_load_definition(tmp_path / "large.yaml")


@pytest.mark.slow
def test_the_limit_can_be_raised(monkeypatch):
    monkeypatch.setenv("LLAMA_C4_MAX_JOBS", "10001")
    assert len(expand_sweep(["runtime.seed=range(10001)"])) == 10001
    monkeypatch.setenv("LLAMA_C4_MAX_JOBS", "many")
    with pytest.raises(ConfigError, match="LLAMA_C4_MAX_JOBS=many"):
        expand_sweep(["runtime.seed=1,2"])
