"""A run records the code of its rule, and its branches can change the arguments of its custom code."""

from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from tests.end_to_end.packed.runs import packed_overrides, run
from tests.end_to_end.runs import final_parts

pytestmark = pytest.mark.slow

RULE = "topology.rule._target_=examples.rules.sparse_loco"
OPTIMIZER = "optim._target_=examples.lion.Lion"


@pytest.fixture(scope="module")
def parent(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("rule")
    method = ["topology=custom", RULE, "topology.rule.density=0.5", OPTIMIZER, "training.checkpoint_policy=interval"]
    assert run(packed_overrides(micro_cache, runs, method, workers=2, epochs=2))[0] == 0
    return runs / "micro"


def branch_from(parent: Path, *overrides: str) -> list[str]:
    return [f"training.branch_from={parent}/checkpoints/epoch-0001", OPTIMIZER, *overrides]


def test_code_of_the_rule_is_recorded(parent: Path) -> None:
    assert "topology.rule" in read_run(parent).code


def test_branch_merges_the_arguments_of_the_rule(parent: Path) -> None:
    config = compose_config(branch_from(parent, RULE, "topology.rule.decay=0.1"))
    assert config.topology.rule.init_args == {"density": 0.5, "decay": 0.1}


def test_branch_drops_the_rule_only_on_request(parent: Path) -> None:
    with pytest.raises(ConfigError, match=RULE):
        compose_config(branch_from(parent, "topology=packed4_atc", "topology.num_workers=2"))
    assert compose_config(branch_from(parent, "topology.rule=null")).topology.rule is None


def test_branch_changes_the_optimizer_of_every_worker(parent: Path, tmp_path: Path) -> None:
    overrides = branch_from(parent, RULE, "optim.betas=[0.5,0.6]", f"run.output_dir={tmp_path}", "run.name=branch")
    assert run(overrides)[0] == 0
    states = final_parts(tmp_path / "branch")["engine"]["optimizer"]["workers"]
    assert [state["state_dict"]["param_groups"][0]["betas"] for state in states] == [(0.5, 0.6)] * 2
