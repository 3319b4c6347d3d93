"""A W&B trial warns if it does not train with the numbers that the agent has assigned."""

from unittest.mock import Mock

import pytest
import yaml

from llama_c4.config.errors import ConfigError
from llama_c4.run.compose import compose_config
from llama_c4.run.wandb_agent import train_trial
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from tests.storage.metrics.wandb.environment import set_variables


@pytest.fixture
def list_errors(tmp_path, monkeypatch):
    def start_trial(parameters, *overrides):
        entries = {key: {"value": value} for key, value in parameters.items()}
        path = tmp_path / "trial.yaml"
        path.write_text(yaml.safe_dump({"wandb_version": 1, **entries}))
        set_variables(monkeypatch, sweep_id="sweep1", sweep_param_path=path)
        config = compose_config(["model=tiny", f"run.output_dir={tmp_path}", *overrides])

        train = Mock(return_value=EXIT_STOPPED)
        try:
            train_trial(config, train)
        except ConfigError as error:
            train.assert_not_called()
            return error.messages
        train.assert_called_once()
        return []

    return start_trial


@pytest.mark.parametrize("parameters", [{"optim.lr": 0.03}, {"optim": {"lr": 0.03}}, {"++optim.lr": 0.03}])
def test_an_ignored_number_is_refused_with_both_values_and_the_remedy(list_errors, parameters):
    (error,) = list_errors(parameters, "optim.lr=0.004")
    assert "optim.lr=0.03" in error and "0.004" in error and "${args}" in error
    assert not list_errors(parameters, "optim.lr=0.03")


def test_a_number_that_the_client_reads_as_text_is_compared(list_errors):
    assert len(list_errors({"optim.lr": "1e-3"}, "optim.lr=0.004")) == 1
    assert not list_errors({"optim.lr": "1e-3"}, "optim.lr=1e-3")


def test_an_argument_of_a_custom_class_is_compared(list_errors):
    (error,) = list_errors({"optim.alpha": 0.5}, "optim._target_=torch.optim.RMSprop", "optim.alpha=0.9")
    assert "optim.alpha=0.5" in error


def test_groups_null_settings_and_unknown_names_do_not_warn(list_errors):
    assert not list_errors({"optim": "muon", "model.document_end": 2, "width": 3})


def test_a_budget_that_a_control_scales_does_not_warn(list_errors):
    overrides = ["data.fixed_tokens=65536", "control=fresh_3x", "training.total_tokens=131072"]
    assert not list_errors({"training.total_tokens": 131072}, *overrides)
