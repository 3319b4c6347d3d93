"""Campaign files: the built-in campaigns, and errors reported all at once with dotted keys."""

import re
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.conf_files import sweeps_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import CosineConfig
from llama_c4.config.yaml_io import write_tree
from llama_c4.launch.campaign.candidates import compose_candidates
from llama_c4.launch.campaign.definition import (
    diff_definitions,
    find_and_load_definition,
    find_definition,
    load_definition,
    parse_definition,
)
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.model.accounting import num_parameters
from llama_c4.run.checks.estimate import describe_workload

FILES = sorted(path.stem for path in sweeps_dir().glob("campaign_*.yaml"))


def parse(tree: dict[str, Any]) -> CampaignDefinition:
    return parse_definition(tree, source=Path("my.yaml"))


def collect_errors(tree: dict[str, Any]) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        parse(tree)
    return [error.removeprefix("my.yaml: ") for error in caught.value.messages]


@pytest.mark.slow
@pytest.mark.parametrize("name", FILES)
def test_built_in_campaigns_have_the_documented_runs(name: str, tmp_path: Path) -> None:
    definition = load_definition(find_definition(Path(name)))
    max_runs, possible = ([32, 6], [32, 12]) if name == "campaign_race" else ([6, 4, 2], [6, 12, 12])
    assert [definition.max_runs(stage) for stage in definition.stages] == max_runs
    assert [len(runs) for runs in compose_candidates(definition, tmp_path).values()] == possible


@pytest.mark.slow
def test_the_published_campaign_has_the_published_settings(published: CampaignDefinition, tmp_path: Path) -> None:
    runs = compose_candidates(published, tmp_path)
    for stage, parameters in {"20m": 20_403_520, "50m": 48_507_392, "90m": 91_605_120}.items():
        for config in (candidate.config for candidate in runs[stage]):
            assert num_parameters(config.model) == parameters
            assert (config.data.loader, config.data.buffer_size_mib, config.runtime.seed) == ("v1", 64, 42)
            assert (config.training.batch_tokens, config.training.tokens_per_parameter) == (32768, 20)
            assert isinstance(config.lr_schedule, CosineConfig)
            assert (config.lr_schedule.warmup_fraction, config.lr_schedule.min_lr_ratio) == (0.05, 0.1)
            assert (config.optim.beta1, config.optim.grad_clip) == (0.9, 1.0)
    grid = [(c.config.optim.lr, c.config.optim.weight_decay, c.config.optim.beta2) for c in runs["20m"]]
    assert grid == [(lr, decay, 0.95) for lr in (0.0003, 0.001, 0.003) for decay in (0, 0.1)]
    assert {c.config.optim.beta2 for c in runs["50m"]} == {0.95, 0.99}


def test_a_definition_survives_a_round_trip(definition: CampaignDefinition) -> None:
    assert parse(definition.to_dict()) == definition and diff_definitions(definition, definition) == []


def test_an_unknown_name_lists_the_built_in_campaigns() -> None:
    with pytest.raises(ConfigError, match="campaign_20m_50m_90m, campaign_cpu, campaign_demo"):
        find_definition(Path("campaign_dem"))
    with pytest.raises(ConfigError, match="no such campaign"):
        find_definition(Path())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("name: a\nname: b\n", r"my\.yaml.*\bname\b"),
        ("stages:\n  a: {axes: {optim.lr: [1], optim.lr: [2]}}\n", r"my\.yaml.*optim\.lr"),
        ("- a\n", r"sweeps/campaign_toy\.yaml"),
        ("a: [", "YAML"),
    ],
)
def test_malformed_files_are_rejected(text: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text(text)
    with pytest.raises(ConfigError, match=expected):
        load_definition(tmp_path / "my.yaml")


def test_all_errors_are_reported_at_once(tree: dict[str, Any]) -> None:
    tree["name"] = "a/b"
    tree["stages"]["first"]["axes"]["training.batch_token"] = [1, 2]
    tree["stages"]["first"]["promote"] = {"top": 99, "ties": ["lr"]}
    tree["stages"]["second"]["overrides"] = ["optim.beta2=0.9", "run.name=x", "runtime.seed=3"]
    tree["stages"]["third"]["promote"] = {"top": 1}
    errors = collect_errors(tree)
    for key in (
        "name=a/b",
        "stages.first.axes.training.batch_token: unknown setting or group training.batch_token. Did you mean training.",
        "stages.first.promote.top=99",
        "stages.first.promote.ties: unknown setting lr",
        "stages.second.overrides: sets optim.beta2",
        "stages.second.overrides: run.name=x",
        "stages.second.overrides: runtime.seed=3",
        "stages.third.promote:",
    ):
        assert any(error.startswith(key) for error in errors), (key, errors)


@pytest.mark.parametrize(
    ("key", "value", "pattern"),
    [
        ("stages.first.promote", {"tp": 2}, r"stages.first.promote.tp: .*top\?"),
        ("stages.first.promote", {"top": 0}, "stages.first.promote.top=0"),
        ("stages.first.promote", {"top": 2.5}, "stages.first.promote.top=2.5"),
        ("stages.first.promote", None, "stages.first.promote is missing"),
        ("stages.first.promote", {"top": 2, "min_ok": 7}, "stages.first.promote.min_ok=7: .*at most 6"),
        ("stages.first.promote", {"top": 4, "keys": ["optim.lr"]}, "stages.first.promote.top=4: .*at most 3"),
        ("stages.first.promote", {"top": 1, "keys": ["optim.eps"]}, "stages.first.promote.keys: optim.eps"),
        ("stages.first.axes", {"optim.lr": []}, "stages.first.axes.optim.lr: .*no values"),
        ("stages.first.axes", {"optim.lr": [0.1, 0.1]}, "stages.first.axes.optim.lr: .*0.1 twice"),
        ("stages.first.axes", {"optim.lr": 0.1}, "stages.first.axes.optim.lr=0.1"),
        ("stages.first.axes", {"runtime.seed": [1, 2]}, r"stages.first.axes.runtime.seed: .*seeds: \[1,2\]"),
        ("stages.first.axes", {}, "stages.first.axes is empty"),
        ("stages.second.axes", {"optim.lr": [1]}, "stages.second.axes.optim.lr: .*promoted"),
        ("stages.first.seeds", [], r"stages.first.seeds=\[\]"),
        ("seeds", [1, 1], r"seeds=\[1,1\]"),
        ("seeds", [-1], "seeds.0=-1"),
        ("seeds", None, "stages.first.seeds is missing"),
        ("overrides", ["sweep=demo_lr"], "overrides: sweep=demo_lr: .*Remove"),
        ("overrides", "model=tiny", "overrides=model=tiny"),
        ("stages", {}, "stages is empty"),
        ("stages.select-a", {}, "stages.select-a: .*reserved"),
        ("nmae", "x", r"nmae: .*name\?"),
    ],
)
def test_an_error_starts_with_its_dotted_key(tree: dict[str, Any], key: str, value: Any, pattern: str) -> None:
    *path, last = key.split(".")
    branch = tree
    for part in path:
        branch = branch[part]
    branch[last] = value
    errors = collect_errors(tree)
    assert any(re.match(pattern, error) for error in errors), errors


@pytest.mark.slow
def test_branches_are_rejected(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["overrides"] += ["training.branch_from=trunk", f"training.source_digest={'a' * 64}"]
    with pytest.raises(ConfigError, match=r"training\.branch_from=trunk: a campaign needs independent seeds"):
        compose_candidates(parse(tree), tmp_path)


@pytest.mark.slow
def test_all_candidates_are_composed_and_a_shared_error_is_reported_once(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["overrides"].append("optim.typo=1")
    tree["stages"]["first"]["axes"]["optim.weight_decay"] = [0, -1]
    with pytest.raises(ConfigError) as caught:
        compose_candidates(parse(tree), tmp_path)
    errors = caught.value.messages
    assert sum("optim.typo" in error for error in errors) == 3
    assert errors[0].startswith("stages.first: every run: optim.typo=1")
    assert any(f.startswith("stages.second: optim.weight_decay=-1") and "6 of 12 runs" in f for f in errors)


@pytest.mark.slow
def test_an_epoch_or_update_beyond_the_end_of_a_run_is_rejected(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["stages"]["first"]["overrides"] = ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[500]"]
    tree["stages"]["second"]["overrides"] = ["optim=anvil", "optim.engage_step=1000000"]
    with pytest.raises(ConfigError) as caught:
        compose_candidates(parse(tree), tmp_path)
    epochs, update = caught.value.messages
    assert epochs.startswith("stages.first: every run: training.checkpoint_epochs=[500]")
    assert update.startswith("stages.second: every run: optim.engage_step=1000000")


@pytest.mark.slow
def test_settings_tuned_for_one_stage_are_rejected_for_another(tree: dict[str, Any], tmp_path: Path) -> None:
    first = compose_candidates(parse(tree), tmp_path)["first"][0].config
    tree["overrides"].append(f"runtime.tuned_for='2 cores, torch 2.11, {describe_workload(first)}, float32'")
    with pytest.raises(ConfigError) as caught:
        compose_candidates(parse(tree), tmp_path)
    (error,) = caught.value.messages
    assert error.startswith("stages.third: every run: runtime=tuned") and "2 cores" in error and "6 layers" in error


@pytest.mark.slow
def test_a_candidate_has_no_redundant_overrides(published: CampaignDefinition, tmp_path: Path) -> None:
    run = compose_candidates(published, tmp_path)["50m"][1]
    assert sorted(run.overrides) == sorted(
        [
            "lr_schedule=cosine_5pct",
            "loader=v1",
            "model=50m",
            "optim.beta1=0.9",
            "optim.beta2=0.99",
            "training.batch_tokens=32768",
            "training.micro_batch_size=32",
            "optim.lr=0.0003",
            "optim.weight_decay=0",
            "runtime.seed=42",
        ]
    )


@pytest.mark.slow
def test_two_recipes_that_are_the_same_run_are_rejected(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["stages"]["first"]["axes"] = {"optim": ["adamw", "adamw_b2_098"], "optim.lr": [0.001]}
    tree["overrides"] = ["model=tiny", "data=markov"]
    tree["stages"] = {"first": {"axes": {"optim": ["adamw", "adamw_b2_098"]}}}
    with pytest.raises(ConfigError, match=r"optim=adamw and optim=adamw_b2_098.*same run"):
        compose_candidates(parse(tree), tmp_path)


@pytest.mark.slow
def test_runs_without_a_final_loss_are_rejected(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["overrides"].append("evaluation.full_at_end=false")
    with pytest.raises(ConfigError, match=r"stages\.first: evaluation\.full_at_end=false leaves no loss"):
        compose_candidates(parse(tree), tmp_path)


def test_groups_lists_and_stage_seeds_count_towards_the_runs(tree: dict[str, Any], tmp_path: Path) -> None:
    tree["overrides"] = ["model=tiny", "data=markov"]
    tree["stages"] = {
        "first": {
            "axes": {"topology": ["sync", "packed4_awc"], "training.checkpoint_epochs": [None]},
            "seeds": [1, 2],
            "promote": {"top": 1},
        },
        "second": {"axes": {"optim.lr": [0.1, 0.2]}, "seeds": [7]},
    }
    definition = parse(tree | {"overrides": [*tree["overrides"], "model.context_length=1024"]})
    assert [definition.max_runs(stage) for stage in definition.stages] == [4, 2]


def test_differences_between_definitions_are_listed(tree: dict[str, Any], definition: CampaignDefinition) -> None:
    tree["stages"]["first"]["axes"]["optim.lr"] = [0.001, 0.002]
    tree["stages"]["second"]["promote"]["top"] = 1
    assert diff_definitions(definition, parse(tree)) == [
        "stages.first.axes.optim.lr: [0.001,0.002,0.004] → [0.001,0.002]",
        "stages.second.promote.top: 2 → 1",
    ]


def test_different_stages_make_a_different_campaign(tree: dict[str, Any], definition: CampaignDefinition) -> None:
    tree["stages"] = {"first": tree["stages"]["first"], "other": tree["stages"]["second"]}
    del tree["stages"]["other"]["promote"]
    assert diff_definitions(definition, parse(tree))


def test_config_dir_of_the_command_replaces_only_missing_ones(tree: dict[str, Any], tmp_path: Path) -> None:
    given, stored, missing = (f"--config-dir={path}" for path in (tmp_path, sweeps_dir(), tmp_path / "elsewhere"))
    definition = parse(tree | {"overrides": [missing, stored, "data=markov"]})
    file = tmp_path / "campaign.yaml"
    file.write_text(write_tree(definition.to_dict()))
    assert find_and_load_definition(file, [given]).overrides == (given, stored, "data=markov")
    assert find_and_load_definition(file) == definition  # composing its runs then reports the missing directory


@pytest.mark.parametrize(
    ("changes", "setting"),
    [
        ({"seeds": ["42"]}, 'seeds.0="42"'),
        ({"stages": {"a": {"promote": {"top": "2"}}}}, 'stages.a.promote.top="2"'),
        ({"search": {"bounds": {"optim.lr": ["1e-3", 1]}}}, 'search.bounds.optim.lr.0="1e-3"'),
        ({"search": {"predict": "true"}}, 'search.predict="true"'),
    ],
)
def test_the_error_for_a_quoted_number_mentions_the_quotes(changes: dict[str, Any], setting: str) -> None:
    (error,) = collect_errors({"name": "mine", "stages": {}} | changes)
    assert error.startswith(setting) and "quotes" in error


def test_a_campaign_may_skip_finished_runs_but_not_restart_them() -> None:
    overrides = ["run.on_finished=restart", "run.accept_unscheduled=true"]
    stages = {"a": {"axes": {"optim.lr": [0.1]}, "overrides": ["++run.on_finished=skip"]}}
    errors = collect_errors({"name": "mine", "seeds": [1], "overrides": overrides, "stages": stages})
    assert [error.split(": ")[1] for error in errors] == ["run.on_finished=restart"]
