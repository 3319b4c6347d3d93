"""Labels keep the names of the selected config files. The configs are composed, and the results are made up."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.sweeps.ranking import format_sweep_ranking
from llama_c4.results.comparability.effects import list_effects
from llama_c4.results.optima import estimate_optima
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.recipes import build_recipe_rows, select_workspace_settings
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.report.run_details import build_runs_table
from llama_c4.results.run_table import build_columns
from llama_c4.results.runs.differences import diff_runs
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.renaming import rename_runs
from llama_c4.results.runs.run_summary import Metrics, RunSummary, scan
from llama_c4.run.compose import compose_config

FILES = {
    "optim/cautious": "_target_: torch.optim.Adagrad\nlr: 0.01\nweight_decay: 0.05\n",
    "width/mup32": "# @package _global_\nmodel: {hidden_size: 32, num_heads: 2, init_std: 0.088}\n",
    "width/sp64": "# @package _global_\nmodel: {hidden_size: 64, num_heads: 2}\n",
    "experiment/wiki": "training: {batch_tokens: 65536}\n",
}


class Project:
    """A config folder, and a folder of runs whose losses rise in the order of their creation."""

    def __init__(self, root: Path) -> None:
        self.conf, self.runs, self.count = root / "conf", root / "runs", 0
        for name, text in FILES.items():
            self.write(name, text)

    def write(self, name: str, text: str) -> None:
        (self.conf / name).parent.mkdir(parents=True, exist_ok=True)
        (self.conf / f"{name}.yaml").write_text(text)

    def add(self, *commands: str, is_old: bool = False) -> list[str]:
        """Add a finished run per command, and return the labels of all recipes."""
        for command in commands:
            tree = yaml.safe_load(to_yaml(compose_config([f"--config-dir={self.conf}", *command.split()])))
            if is_old:
                del tree["run"]["choices"], tree["run"]["overrides"]
            (folder := self.runs / f"run{self.count}").mkdir(parents=True)
            (folder / "config.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
            (folder / "status.json").write_text('{"state": "finished"}')
            (folder / "result.json").write_text(json.dumps({"status": "finished", "loss": 3 + self.count**2 / 10}))
            self.count += 1
        return [recipe.label for recipe in group_by_recipe(scan(self.runs))]


def list_legend(runs: list[RunSummary]) -> list[str]:
    record = {"kind": "train", "update": 1, "targets": 1, "loss": 3.0}
    runs = [replace(run, metrics=Metrics.from_records([record])) for run in runs]
    return [label for _, label in build_chart(build_plot(runs, x="tokens"), runs).legend]


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "labels"),
    [
        (["", "optim=cautious"], ["adamw", "cautious"]),
        (["optim=adamw optim.lr=0.1", "optim=cautious optim.lr=0.2"], ["adamw lr=0.1", "cautious lr=0.2"]),
        (["+width=mup32 optim.lr=0.1", "+width=sp64 optim.lr=0.2"], ["width=mup32 lr=0.1", "width=sp64 lr=0.2"]),
        (["", "recipe=modern"], ["recipe=published", "recipe=modern"]),
        (["model=20m", "model=50m"], ["20m", "50m"]),
        (["optim=adamw", "optim=adamw_b2_095"], ["adamw", "adamw_b2_095"]),
        (["optim.lr=0.1 logger=none", "optim.lr=0.2 logger=tensorboard dynamics=basic"], ["lr=0.1", "lr=0.2"]),
        (["", "optim=cautious optim.weight_decay=0"], ["adamw weight_decay=0.1", "cautious weight_decay=0.0"]),
    ],
)
def test_labels_are_the_choices_and_overrides_that_differ(project: Project, commands: list[str], labels: list[str]):
    assert project.add(*commands) == labels


@pytest.mark.slow
def test_a_target_is_not_named_after_the_file_that_it_replaces(project: Project):
    adamw, custom = project.add("optim=adamw", "optim._target_=torch.optim.Adagrad")
    assert adamw.startswith("adamw ") and custom == "optim=Adagrad"


@pytest.mark.slow
def test_a_name_with_equal_settings_is_no_difference(project: Project):
    project.write("optim/twin", "defaults: [adamw]\n")
    commands = ["optim=adamw optim.lr=0.1 runtime.precision=float32", "optim=twin optim.lr=0.2 runtime=cpu"]
    assert project.add(*commands) == ["lr=0.1", "lr=0.2"]
    runs = scan(project.runs)
    assert list_legend(runs) == ["lr=0.1", "lr=0.2"]
    assert list(diff_runs(*runs)["recipe"]) == ["optim.lr"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        ["optim.lr=0.02", "optim.lr=0.04 training.batch_tokens=65536"],
        ["+width=mup32 optim.lr=0.1", "+width=sp64 optim.lr=0.2"],
        ["optim=adamw", "optim._target_=torch.optim.Adagrad"],
        ["optim.grad_clip=null", "optim.grad_clip=0.5"],
    ],
)
def test_a_legend_has_the_labels_of_the_table(project: Project, commands: list[str]):
    labels = project.add(*commands)
    assert sorted(list_legend(scan(project.runs))) == sorted(labels)


@pytest.mark.slow
def test_an_element_of_a_list_is_a_setting(project: Project):
    values = [0.9, 0.99, 0.999]
    commands = [f"optim._target_=torch.optim.NAdam optim.betas=[0.9,0.5] optim.betas.1={value}" for value in values]
    assert project.add(*commands) == [f"betas.1={value}" for value in values]
    runs = scan(project.runs)
    chart = build_chart(build_plot(runs, x="optim.betas.1"), runs)
    assert [series.curve.x.tolist() for series in chart.series] == [values] and not chart.notes
    (response,) = estimate_optima(RecipeSet.from_runs(runs), "optim.betas.1").responses
    assert list(response.losses) == values
    assert [row["optim.init_args.betas.1"] for row in build_recipe_rows(runs)] == values


@pytest.mark.slow
def test_an_edited_file_keeps_its_name_and_shows_the_edit(project: Project):
    project.add("optim=adamw", "optim=cautious")
    project.write("optim/cautious", FILES["optim/cautious"].replace("0.05", "0.25"))
    assert project.add("optim=cautious")[1:] == ["cautious weight_decay=0.05", "cautious weight_decay=0.25"]


@pytest.mark.slow
def test_an_edit_of_a_shared_file_is_not_attributed_to_another_choice(project: Project):
    project.add("experiment=wiki optim=adamw")
    project.write("experiment/wiki", "training: {batch_tokens: 131072}\n")
    first, second = project.add("experiment=wiki optim=cautious")
    assert first.startswith("adamw ") and second.startswith("cautious ") and first.split()[1:] != second.split()[1:]


@pytest.mark.slow
def test_seeds_with_different_spellings_share_a_name(project: Project):
    commands = ("optim.beta2=0.95 runtime.seed=1", "optim=adamw_b2_095 runtime.seed=2", "optim=cautious")
    assert project.add(*commands) == ["adamw_b2_095", "cautious"]
    assert [run.choices["optim"] for run in scan(project.runs)] == ["adamw_b2_095", "adamw_b2_095", "cautious"]
    assert select_workspace_settings(scan(project.runs))["group_by"] == ["optim.name"]  # W&B has both spellings


@pytest.mark.slow
def test_older_runs_keep_their_labels(project: Project):
    old = project.add("optim=adamw", "optim=cautious", is_old=True)
    assert old[1].startswith("optim=Adagrad lr=0.01") and not any(run.choices for run in scan(project.runs))
    assert project.add("optim=cautious optim.lr=0.5")[0].startswith("adamw lr=")


@pytest.mark.slow
def test_names_change_no_identity_and_survive_saving(project: Project):
    named, spelled = llama_c4.compose("optim=adamw_b2_095"), llama_c4.compose("optim.beta2=0.95")
    assert named == spelled and (recipe_identity(named), run_folder(named)) == (
        recipe_identity(spelled),
        run_folder(spelled),
    )
    project.add("optim=cautious")
    saved = load_config(project.runs / "run0", ["optim.lr=0.5", "run.debug=true"])
    rerun = compose_config([f"--config-path={project.runs}/run0/config.yaml", "optim.lr=0.5"])
    assert rerun.run.choices == saved.run.choices and any(c.startswith("optim=cautious#") for c in saved.run.choices)
    assert rerun.run.overrides == saved.run.overrides == ("optim", "optim.lr")
    with pytest.raises(ConfigError, match=r"run\.choices.*derived"):
        compose_config(["run.choices=[a]"])


@pytest.mark.slow
def test_effects_name_the_choice(project: Project):
    project.add("optim=adamw", "optim=cautious")
    (effect,) = list_effects(RecipeSet.from_runs(scan(project.runs)))
    assert (effect.setting, effect.value, effect.best) == ("optim.name", "cautious", "adamw")


@pytest.mark.slow
def test_label_renames_choices_and_parts(project: Project):
    project.add("+width=mup32 optim.lr=0.1", "+width=sp64 optim.lr=0.2")
    runs = rename_runs(scan(project.runs), [r"mup32=$\mu$P", "lr=0.2=η=0.2"])
    assert [recipe.label for recipe in group_by_recipe(runs)] == [r"$\mu$P lr=0.1", "width=sp64 η=0.2"]


@pytest.mark.slow
def test_compare_applies_label_and_rejects_bad_names(project: Project, capsys: pytest.CaptureFixture[str]):
    project.add("optim=adamw", "optim=cautious")
    command = ["compare", str(project.runs), "--format", "latex", "--label"]
    assert main([*command, "cautious=C_AdamW"]) == 0
    assert r"C\_AdamW" in capsys.readouterr().out
    for option, message in [("careful=C", "adamw, cautious"), ("cautious=", "OLD=NEW"), ("cautious=adamw", "both")]:
        assert main([*command, option]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.slow
def test_a_summary_applies_label_and_fixes_no_other_setting(project: Project, capsys: pytest.CaptureFixture[str]):
    def summarize(*options: str) -> str:
        assert main(["report", str(project.runs), "--json", *options]) == 0
        return capsys.readouterr().out

    project.add("+width=mup32 optim=adamw", "+width=sp64 optim=cautious", "+width=mup32 optim=cautious")
    expected = summarize().replace("cautious", "C-AdamW").replace("width=sp64", "SP").replace("sp64", "SP")
    assert summarize("--label=cautious=C-AdamW", "--label=sp64=SP") == expected


def test_label_renames_the_methods_of_a_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    rows = [f"{name} lr={lr},1,{3 + gap + lr}" for name, gap in (("a", 0), ("muon", 1)) for lr in (0.1, 0.2, 0.4)]
    (table := tmp_path / "losses.csv").write_text("\n".join(["recipe,seed,loss", *rows]))
    for command, *options in (["report"], ["compare", "--over=lr"]):
        assert main([command, str(table), *options, "--format=latex", "--label=muon=Ours"]) == 0
        text = capsys.readouterr().out
        assert "Ours" in text and "muon" not in text


@pytest.mark.slow
def test_the_run_table_shows_the_names(project: Project):
    project.add("+width=mup32", "+width=sp64")
    runs = rename_runs(scan(project.runs), ["mup32=muP"])
    assert [build_columns(runs)[-1].value(run) for run in runs] == ["muP", "width=sp64"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "next_command"),
    [
        (["optim=adamw", "optim=cautious"], "compare runs"),
        ([f"optim.lr=0.{digit}" for digit in range(1, 8)], "plot runs"),
        (["runtime.seed=1", "runtime.seed=2"], None),
        (["", "model.vocab_size=32064"], None),  # their losses are not comparable
    ],
)
def test_a_ranking_is_short_and_names_the_next_command(
    project: Project, monkeypatch: pytest.MonkeyPatch, commands: list[str], next_command: str | None
):
    labels = project.add(*commands)
    monkeypatch.chdir(project.runs.parent)
    lines = format_sweep_ranking([*sorted(project.runs.iterdir()), Path("never-started")]).splitlines()
    assert [line.split()[1] for line in lines[1:-1]] == (labels[:5] if next_command else [])
    assert lines[-1:] == ([f"next: llama-c4 {next_command}"] if next_command else [])


@pytest.mark.slow
def test_the_tables_of_a_report_show_the_names(project: Project):
    project.add("+width=mup32", "+width=sp64")
    runs = rename_runs(scan(project.runs), ["mup32=muP"])
    table = build_runs_table(runs, {})
    assert [row[table.header.index("width")] for row in table.rows] == ["muP", "sp64"]
    assert [run.settings for run in runs] == [run.settings for run in scan(project.runs)]
