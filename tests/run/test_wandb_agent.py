"""A W&B trial warns if it does not train with the numbers that the agent has assigned."""

from unittest.mock import Mock

import pytest
import yaml

from llama_c4.log import log_once
from llama_c4.run.compose import compose_config
from llama_c4.run.wandb_agent import train_trial
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from tests.storage.metrics.wandb.environment import set_variables


@pytest.fixture
def list_warnings(tmp_path, monkeypatch, caplog):
    def start_trial(parameters, *overrides):
        entries = {key: {"value": value} for key, value in parameters.items()}
        path = tmp_path / "trial.yaml"
        path.write_text(yaml.safe_dump({"wandb_version": 1, **entries}))
        set_variables(monkeypatch, sweep_id="sweep1", sweep_param_path=path)
        config = compose_config(["model=tiny", f"run.output_dir={tmp_path}", *overrides])

        log_once.cache_clear()
        caplog.clear()
        train = Mock(return_value=EXIT_STOPPED)
        train_trial(config, train)
        train.assert_called_once()
        return caplog.messages

    return start_trial


@pytest.mark.parametrize("parameters", [{"optim.lr": 0.03}, {"optim": {"lr": 0.03}}, {"++optim.lr": 0.03}])
def test_an_ignored_number_warns_with_both_values_and_the_remedy(list_warnings, parameters):
    (warning,) = list_warnings(parameters, "optim.lr=0.004")
    assert "optim.lr=0.03" in warning and "0.004" in warning and "${args}" in warning
    assert not list_warnings(parameters, "optim.lr=0.03")


def test_a_number_that_the_client_reads_as_text_is_compared(list_warnings):
    assert len(list_warnings({"optim.lr": "1e-3"}, "optim.lr=0.004")) == 1
    assert not list_warnings({"optim.lr": "1e-3"}, "optim.lr=1e-3")


def test_an_argument_of_a_custom_class_is_compared(list_warnings):
    (warning,) = list_warnings({"optim.alpha": 0.5}, "optim._target_=torch.optim.RMSprop", "optim.alpha=0.9")
    assert "optim.alpha=0.5" in warning


def test_groups_null_settings_and_unknown_names_do_not_warn(list_warnings):
    assert not list_warnings({"optim": "muon", "model.document_end": 2, "width": 3})


def test_a_budget_that_a_control_scales_does_not_warn(list_warnings):
    overrides = ["data.fixed_tokens=65536", "control=fresh_3x", "training.total_tokens=131072"]
    assert not list_warnings({"training.total_tokens": 131072}, *overrides)
