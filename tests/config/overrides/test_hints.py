"""Suggestions for mistyped keys."""

from llama_c4.config.overrides.hints import suggest_keys


def test_abbreviation_in_run_names_suggests_the_weight_decay() -> None:
    assert suggest_keys("optim.wd") == suggest_keys("wd") == "optim.weight_decay"
    assert "optim.window" in suggest_keys("optim.windw")
