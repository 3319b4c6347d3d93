"""The export of a study reads like the study, has nothing of its author, and stays as it is."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config import shipped_files
from llama_c4.config.errors import DataError
from llama_c4.config.identity import run_folder
from llama_c4.config.stored import to_yaml
from llama_c4.config.yaml_io import read_tree
from llama_c4.data.cache import LATEST_LAYOUT, TokenCache, hash_training_prefix, identify_validation
from llama_c4.log import log_once
from llama_c4.run.cache_layout import check_tokens_comment, format_tokens_comment, read_cache_layout
from llama_c4.run.code_changes import record_run_code
from llama_c4.storage import study_roles
from llama_c4.tuning.arms import StageComposer
from llama_c4.tuning.export.config_files import ConfigFiles
from llama_c4.tuning.storage import read_study
from tests.data.small_cache import small_tokens, write_cache
from tests.exports import list_leaks
from tests.micro_run import SHAPE, text_overrides
from tests.tiers import slow_after_first_case
from tests.tuning.study_folder import read_files, read_rows, run_until_killed
from tests.user_project import open_project

ARMS = ["optim=adamw,sgd", "--no-speedup"]


def export(folder="study", to="shared"):
    assert main(["export", folder, "--to", to]) == 0


def report(capsys, folder, *options):
    capsys.readouterr()
    assert main(["report", folder, *options]) == 0
    return capsys.readouterr().out


def repeat(monkeypatch, *arguments):
    """Run the script with a stand-in for `llama-c4`, and then its commands in this process. Return the exit code."""
    program = Path("bin/llama-c4").absolute()
    program.parent.mkdir(exist_ok=True)
    program.write_text('#!/bin/sh\necho "$PWD" "$@" >> "$0.log"\n')
    program.chmod(0o755)
    environment = os.environ | {"PATH": f"{program.parent}:{os.environ['PATH']}"}
    subprocess.run(["sh", "shared/repeat.sh", *arguments], env=environment, check=True)
    log = program.with_suffix(".log")
    codes = []
    for line in log.read_text().splitlines():
        folder, *command = line.split()
        monkeypatch.chdir(folder)
        codes.append(main(command))
    log.unlink()
    return max(codes)


@pytest.mark.slow
def test_export_gives_the_results_and_cannot_train(lab, capsys, monkeypatch):
    assert lab.start(*ARMS, "logging.wandb.entity=lab_of_alice", "logging.wandb.tags=[of_alice]") == 0
    expected = [report(capsys, "study", *options) for options in (["--json"], ["--format", "latex"])]
    export()
    shutil.rmtree("study")
    files = read_files("shared")
    assert list_leaks("shared", "of_alice", str(Path.cwd().parent)) == []
    assert [report(capsys, "shared", *options) for options in (["--json"], ["--format", "latex"])] == expected
    assert report(capsys, "shared").endswith("  sh shared/repeat.sh\n")

    commands = ["resume shared", "resume shared/confirm", "tune --folder shared", "tune shared/campaign.yaml"]
    for command in commands:
        assert main(command.split()) == 2
        assert "is the export of a study" in capsys.readouterr().err
    assert main(["export", "shared", "--to", "again"]) == 2
    assert read_files("shared") == files

    rows = json.loads(expected[0])["results"]
    assert repeat(monkeypatch) == 0
    assert [row["loss"] for row in read_rows()] == [row["loss"] for row in rows]


@pytest.mark.slow
def test_export_can_be_repeated_and_grown_inside_its_own_folder(lab, monkeypatch):
    assert lab.start(*ARMS) == 0
    losses = [row["loss"] for row in read_rows()]
    export()
    monkeypatch.chdir("shared")
    Path("shared").symlink_to(".")
    assert repeat(monkeypatch, "optim=adamw,sgd,muon") == 0
    assert [row["loss"] for row in read_rows()][:2] == losses


def test_unfinished_study_is_exported_as_unfinished_without_its_errors(lab, capsys):
    lab.fails = lambda config: config.runtime.seed == 2
    assert lab.start("--no-speedup") == 1
    assert "out of memory" in report(capsys, "study")
    export()
    assert "the study is unfinished" in capsys.readouterr().err
    assert "An unfinished study" in Path("shared/README.md").read_text()
    assert not json.loads(report(capsys, "shared", "--json"))["finished"]
    assert list_leaks("shared", "out of memory") == []


EXPERIMENT = """\
# @package _global_
# notes of_alice
defaults:
  - /cluster: ours
  - override /hydra/launcher: ours
logging.wandb.entity: ${team}
hydra.job.env_set.TOKEN: token_of_alice
team: lab_of_alice
root: /scratch/user_of_alice
callbacks:
  table:
    _target_: table_callback.Table
    affects_training: true
    file: ${root}/${cluster.account}/queue/${model.name}.csv
optim:
  weight_decay: ${cluster.decay}
"""
TABLE = "class Table:\n    def __init__(self, file): pass\n    def on_update_end(self, run): pass\n"


def write_config_files(monkeypatch):
    monkeypatch.setenv("CALLBACKS_TABLE_FILE", "table.csv")
    project = Path("project").absolute()
    project.mkdir()
    (project / "table_callback.py").write_text(TABLE)
    monkeypatch.syspath_prepend(project)
    monkeypatch.delitem(sys.modules, "table_callback", raising=False)
    files = {
        "experiment/mine": EXPERIMENT,
        "experiment/unselected": "run: {name: idea_of_alice}",
        "cluster/ours": "account: project_of_alice\nname: ours\ndecay: ${decays.${level}}\n",
        "hydra/launcher/ours": "# for of_alice\ndefaults: [debug]",
    }
    for name, text in files.items():
        file = Path(f"conf_of_alice/{name}.yaml")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return [
        "--config-dir",
        "conf_of_alice",
        "experiment=mine",
        "+decays={gentle:0.05,strong:0.3}",
        "+level=gentle",
        "+queue={name:queue_of_alice}",
    ]


@pytest.mark.slow
def test_only_the_selected_files_and_the_variables_of_runs_are_exported(lab, monkeypatch):
    assert lab.start(*write_config_files(monkeypatch), "--no-speedup") == 0
    losses = [row["loss"] for row in read_rows()]
    export()
    assert list_leaks("shared", "of_alice") == []
    assert "Warning" not in Path("shared/README.md").read_text()
    assert read_tree(Path("shared/repeat/conf/cluster/ours.yaml")) == {"decay": "${decays.${level}}"}
    assert repeat(monkeypatch, "runtime.threads=2") == 0
    assert [row["loss"] for row in read_rows()] == pytest.approx(losses, abs=0.01)  # the noise follows the path
    assert lab.trained[-1].runtime.threads == 2
    assert Path(lab.trained[-1].callbacks["table"].init_args["file"]).readlink().name == "table.csv"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["edited", "deleted"])
def test_repetition_keeps_the_recipe_of_changed_config_files(lab, monkeypatch, capsys, change):
    assert lab.start(*write_config_files(monkeypatch), "--no-speedup") == 0
    losses = [row["loss"] for row in read_rows()]
    if change == "edited":
        Path("conf_of_alice/experiment/mine.yaml").write_text(f"{EXPERIMENT}  beta1: 0.5\n")
    else:
        shutil.rmtree("conf_of_alice")
    export()
    assert "still trains the stored configs" in capsys.readouterr().err
    assert "still trains the stored configs" in Path("shared/README.md").read_text()
    with monkeypatch.context() as patch:
        assert repeat(patch, "runtime.threads=2") == 2
    assert repeat(monkeypatch) == 0
    assert [row["loss"] for row in read_rows()] == pytest.approx(losses, abs=0.01)
    assert (lab.trained[-1].optim.weight_decay, lab.trained[-1].optim.beta1) == (0.05, 0.9)


@pytest.mark.slow
def test_arm_that_has_not_started_has_its_module_and_its_relative_folder(lab, monkeypatch):
    write_config_files(monkeypatch)
    Path("teacher").mkdir()
    lab.fails = lambda config: True
    arm = "late=+callbacks.t={_target_:table_callback.Table,affects_training:true,file:[teacher,/tmp]}"
    assert lab.start("--arm", "early=", "--arm", arm, "--no-speedup") == 1
    shutil.rmtree("study/runs")
    export()
    assert Path("shared/repeat/table_callback.py").read_text() == TABLE
    assert read_cache_layout(Path("shared/repeat/prepare-1.yaml")) == LATEST_LAYOUT
    assert "\nCALLBACKS_T_FILE=PATH sh repeat.sh" in Path("shared/README.md").read_text()


@pytest.mark.slow
def test_repetition_has_the_latest_recorded_version_of_a_module(lab):
    versions = [f"{TABLE}    version = {number}\n" for number in (1, 2)]
    with open_project(Path.cwd()) as project:
        project.write("edited_table.py", TABLE)
        assert lab.start("+callbacks.t={_target_:edited_table.Table,file:null}", "--no-speedup") == 0
        for day, (config, source) in enumerate(zip(lab.trained[-2:], versions, strict=True), start=1):
            project.write("edited_table.py", source)
            project.forget()
            record_run_code(config, run_folder(config), is_resumed=False)
            attempt = {"time": f"2026-01-0{day}T12:00:00+00:00"}
            (run_folder(config) / "lineage.jsonl").write_text(json.dumps(attempt) + "\n")
        export()
    assert Path("shared/repeat/edited_table.py").read_text() == versions[-1]


def test_script_stops_before_it_trains_other_code(lab, monkeypatch):
    assert lab.start("--no-speedup") == 0
    monkeypatch.setattr("llama_c4.tuning.export.repetition.read_package_edits", lambda run_dir: {"edit": None})
    export()
    with pytest.raises(subprocess.CalledProcessError):
        repeat(monkeypatch)
    ((folder, command, *_),) = map(str.split, Path("bin/llama-c4.log").read_text().splitlines())
    assert command == "prepare"

    monkeypatch.chdir(folder)
    assert main(["prepare", "--config-path", "prepare-1.yaml"]) == main(["resume", "study"]) == 0


def test_text_from_an_environment_variable_is_not_exported(lab, monkeypatch):
    write_config_files(monkeypatch)
    monkeypatch.setenv("MY_TABLE", "q81LmKw0")
    callback = ["+callbacks.t._target_=table_callback.Table", "+callbacks.t.file=${oc.env:MY_TABLE}"]
    assert lab.start(*callback, "--no-speedup") == 0
    export()
    assert not any(b"q81LmKw0" in file.read_bytes() for file in Path("shared").rglob("*") if file.is_file())


def test_path_that_differs_between_arms_is_reported(lab, monkeypatch, capsys):
    write_config_files(monkeypatch)
    callback = ["+callbacks.t._target_=table_callback.Table", "+callbacks.t.file=/of_alice/tables/${optim.name}.txt"]
    assert lab.start(*callback, *ARMS) == 0
    export()
    assert "callbacks.t.file gives several paths" in capsys.readouterr().err
    assert "CALLBACKS_T_FILE=PATH CALLBACKS_T_FILE_2=PATH sh" in Path("shared/README.md").read_text()


def test_repetition_stops_if_the_data_gives_other_tokens(lab, monkeypatch, capsys, micro_cache):
    assert lab.start("--no-speedup") == 0
    cache = TokenCache.open(micro_cache)
    environment = {"training_prefix": hash_training_prefix(cache), "validation_identity": identify_validation(cache)}
    for config in Path("study").glob("*/*/*/config.yaml"):
        config.with_name("environment.json").write_text(json.dumps(environment))
    export()
    prepare = ["prepare", "--config-path", "shared/repeat/prepare-1.yaml"]
    assert main(prepare) == 0
    assert main([*prepare, "data.chain_seed=7", "data.cache_dir=other"]) == 2
    assert "has other tokens than the exported study" in capsys.readouterr().err


def test_repetition_checks_all_training_tokens_that_the_study_needs(lab, micro_cache):
    shutil.copytree(micro_cache, "cache")
    assert lab.start("--no-speedup", "data.cache_dir=cache", "training.total_tokens=2048", "loader=v1") == 0
    cache = TokenCache.open("cache")
    environment = {"training_prefix": hash_training_prefix(cache), "validation_identity": identify_validation(cache)}
    for config in Path("study").glob("*/*/*/config.yaml"):
        config.with_name("environment.json").write_text(json.dumps(environment | {"cache_identity": cache.identity}))
    export()
    prepare_config = Path("shared/repeat/prepare-1.yaml")
    needed, unneeded = cache.train.shards[3].path, cache.train.shards[-1].path  # of 512 tokens each
    unneeded.write_bytes(bytes(unneeded.stat().st_size))
    check_tokens_comment(prepare_config, cache)
    needed.write_bytes(bytes(needed.stat().st_size))
    with pytest.raises(DataError, match="other tokens"):
        check_tokens_comment(prepare_config, cache)


def test_file_that_was_added_to_the_packages_conf_is_exported(lab, monkeypatch):
    digests = {name: value for name, value in shipped_files.read_digests().items() if name != "conf/optim/sgd.yaml"}
    assert lab.start("optim=sgd", "--no-speedup") == 0
    monkeypatch.setattr(shipped_files, "read_digests", lambda: digests)
    export()
    assert [path.name for path in Path("shared/repeat/conf").rglob("*.yaml")] == ["sgd.yaml"]
    assert read_tree(Path("shared/campaign.yaml"))["overrides"][0] == "--config-dir=conf"


@slow_after_first_case
@pytest.mark.parametrize("arguments", [[], ["runtime.threads=2"]])
def test_arms_with_their_own_corpora_keep_them_and_lose_their_paths(lab, monkeypatch, capsys, arguments):
    home = Path.cwd() / "of_alice"
    overrides = [text for text in text_overrides(home / "corpus", home, home) if not text.startswith("run.")]
    overrides = [text for text in overrides if not text.startswith("data.cache_dir")]
    corpus = home / "corpus"
    other_corpus = shutil.copytree(corpus, home / "other,2")
    for seed, folder in enumerate((corpus, other_corpus)):
        data = [f"data.files='{folder}'", f"data.cache_dir={home}/cache{seed}", f"data.shuffle_seed={seed}"]
        assert main(["prepare", *overrides, *data]) == 0
    lab.base = [text for text in overrides if not text.startswith("data.files")] + ["runtime.seed=1,2", "optim.lr=0.01"]
    assert lab.start(f"data.cache_dir={home}/cache0,{home}/cache1", "--no-speedup") == 0
    losses = [row["loss"] for row in read_rows()]
    capsys.readouterr()
    export()
    assert "warning" not in capsys.readouterr().err
    assert list_leaks("shared", "of_alice") == []

    monkeypatch.setenv("DATA_TOKENIZER", lab.trained[0].data.tokenizer)  # only real runs have a copy
    monkeypatch.setenv("DATA_FILES", str(shutil.copytree(corpus, home / 'the "corpus"')))
    monkeypatch.setenv("DATA_FILES_2", str(other_corpus))
    assert repeat(monkeypatch, *arguments) == 0
    assert [row["loss"] for row in read_rows()] == pytest.approx(losses, abs=0.01)  # the noise follows the paths
    assert len({config.data.cache_dir for config in lab.trained}) == 4


@pytest.mark.slow
def test_study_of_a_saved_config_is_repeated_with_arguments(lab, monkeypatch):
    assert lab.start("--no-speedup", "optim.beta1=0.8", "logging.wandb.entity=lab_of_alice", folder="first") == 0
    saved = next(Path("first/runs").rglob("config.yaml"))
    definition = read_tree(Path("first/campaign.yaml")) | {"overrides": [f"--config-path={saved.absolute()}"]}
    Path("saved_study.yaml").write_text(json.dumps(definition))
    assert lab.tune("saved_study.yaml") == 0
    losses = [row["loss"] for row in read_rows()]
    export()
    assert list_leaks("shared", "of_alice") == []
    assert repeat(monkeypatch, "runtime.threads=2") == 0
    assert [row["loss"] for row in read_rows()] == losses


@pytest.mark.slow
def test_stored_study_is_repeated_with_its_own_rules_and_the_readers_config_files(lab, monkeypatch):
    arms = ["--arm", "base=", "--arm", "averaged=training.ema_half_life=0.3", "--no-speedup"]
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(StageComposer, "_tests_ema", lambda *_: False)
        assert lab.start(*write_config_files(monkeypatch), *arms) == 0
    stored = json.loads(Path("study/search.json").read_text())
    del stored["has_single_diagonals"]
    Path("study/search.json").write_text(json.dumps(stored))
    export()
    launcher = Path("conf/hydra/launcher/bobs.yaml").absolute()
    launcher.parent.mkdir(parents=True)
    launcher.write_text("defaults: [debug]")
    assert repeat(monkeypatch, "--config-dir", str(launcher.parents[2]), "hydra/launcher=bobs") == 0
    assert read_study(Path("study")).tuning.has_single_diagonals
    assert {config.evaluation.weights for config in lab.trained} == {"trained"}


@pytest.mark.slow
def test_a_kill_leaves_no_export(lab):
    assert lab.start("--no-speedup") == 0
    for num_writes in range(100):
        run_until_killed(lambda: main(["export", "study", "--to", "shared"]), num_writes)
        if Path("shared").exists():
            break
    assert num_writes > 2
    subprocess.run(["shasum", "-a", "256", "--check", "--quiet", "SHA256SUMS"], cwd="shared", check=True)
    assert sorted(path.name for path in Path().iterdir()) == ["shared", "study"]


@pytest.mark.slow
def test_runs_of_a_study_share_one_reading_of_its_losses(lab, monkeypatch):
    assert lab.start("--no-speedup") == 0
    readings = []
    read_entries = study_roles.read_run_entries
    monkeypatch.setattr(study_roles, "read_run_entries", lambda study: readings.append(study) or read_entries(study))
    export()
    assert len(readings) <= 1


@pytest.mark.slow
def test_stored_rules_stay_and_no_account_is_needed(lab, monkeypatch):
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(StageComposer, "_tests_ema", lambda *_: False)
        assert lab.start("--arm=averaged=training.ema_half_life=0.3", "--no-speedup") == 0
    text = Path("study/search.json").read_text().replace("mode: auto", "mode: online")
    assert "mode: online" in text
    stored = json.loads(text)
    del stored["has_single_diagonals"]
    stored["definition"]["stages"]["size-1"]["resources"] = {"account": "grant_of_alice"}
    Path("study/search.json").write_text(json.dumps(stored))
    export()
    exported = read_study(Path("shared"))
    assert exported.tuning.has_single_diagonals
    assert "evaluation.weights=trained" in exported.tuning.definition.arms["averaged"]
    assert exported.templates["size-1", "averaged"].start.logging.wandb.mode == "auto"
    assert list_leaks("shared", "of_alice") == []


def compose_template(*overrides):
    """Return what `ConfigFiles` reads of a study, for one arm."""
    template = SimpleNamespace(overrides=overrides, start=llama_c4.compose(*overrides))
    return SimpleNamespace(templates={("size-1", "base"): template})


def test_saved_config_is_exported_without_its_account(tmp_path):
    saved = tmp_path / "of_alice/config.yaml"
    saved.parent.mkdir()
    saved.write_text(to_yaml(llama_c4.compose("model=tiny", "data=markov", "logging.wandb.entity=lab_of_alice")))
    config_files = ConfigFiles(compose_template(f"--config-path={saved}"))
    (tmp_path / "repeat").mkdir()
    config_files.write(tmp_path / "repeat")
    assert config_files.list_arguments() == ["--config-path=saved.yaml"]
    assert list_leaks(tmp_path / "repeat", "of_alice") == []


def test_edited_or_deleted_config_file_is_a_problem(tmp_path):
    file = tmp_path / "experiment/mine.yaml"
    file.parent.mkdir()
    file.write_text("# @package _global_\noptim: {beta1: 0.8}\n")
    study = compose_template(f"--config-dir={tmp_path}", "model=tiny", "data=markov", "experiment=mine")
    assert not ConfigFiles(study).problems

    file.write_text("# @package _global_\noptim: {beta1: 0.75}\n")
    (problem,) = ConfigFiles(study).problems
    assert "experiment=mine have changed" in problem
    file.unlink()
    (problem,) = ConfigFiles(study).problems
    assert "missing or invalid" in problem


@pytest.mark.parametrize("affects_training", [False, True])
def test_script_stops_if_an_arm_has_trained_an_earlier_version_of_a_module(lab, affects_training):
    callback = f"+callbacks.t={{_target_:edited_table.Table,file:null,affects_training:{affects_training}}}"
    with open_project(Path.cwd()) as project:
        project.write("edited_table.py", TABLE)
        assert lab.start(callback, "--no-speedup") == 0
        for number, config in enumerate(lab.trained[-2:]):
            project.write("edited_table.py", f"{TABLE}    version = {number}\n")
            project.forget()
            record_run_code(config, run_folder(config), is_resumed=False)
        export()
    assert ("has trained an earlier edited_table.py" in Path("shared/repeat.sh").read_text()) == affects_training


def test_the_export_reports_the_folders_of_its_runs_once(lab, caplog):
    assert lab.start() == 0
    log_once.cache_clear()
    assert main(["export", "study", "--to", "copy"]) == 0
    assert sum(message.startswith("the export has outputs in") for message in caplog.messages) == 1


def test_a_module_that_git_ignores_is_named_instead_of_exported(lab):
    with open_project(Path.cwd()) as project:
        project.write("keys.py", "TOKEN = 'xoxb7Zq81LmK'")
        project.write("chat.py", "import keys\n\nclass Notify:\n    def on_train_end(self, run): ...\n")
        project.write(".gitignore", "keys.py")
        subprocess.run(["git", "init", "-q"], check=True)
        assert lab.start("+callbacks.chat._target_=chat.Notify", "--no-speedup") == 0
        for config in lab.trained:
            record_run_code(config, run_folder(config), is_resumed=False)
        export()
    assert [file.name for file in Path("shared/repeat").glob("*.py")] == ["chat.py"]
    assert "needs your own keys.py" in Path("shared/README.md").read_text().replace("\n", " ")


@pytest.mark.parametrize(
    ("cache_dir", "identity", "budget", "num_checked"),
    [
        ("cache", "own", 2048, 2049),
        ("cache", "shorter", 2048, 2049),
        ("cache", "own", 4096, 3000),
        ("cache", "other", 2048, 1024),
        ("deleted", "own", 2048, 1024),
    ],
    ids=["own", "extended", "exhausted", "replaced", "deleted"],
)
def test_the_check_covers_the_budgets_tokens_if_the_runs_cache_exists(
    cache_dir, identity, budget, num_checked, tmp_path
):
    def write(name, *changed, length=3000):
        tokens = small_tokens(length)
        tokens[list(changed)] += 1
        return write_cache(tmp_path / name, train=tokens, shard_tokens=4096, vocab_size=64, ancestors=(("shorter", 9),))

    cache = write("cache")
    environment = {"training_prefix": hash_training_prefix(cache), "validation_identity": identify_validation(cache)}
    environment["cache_identity"] = cache.identity if identity == "own" else identity
    config = llama_c4.compose(*SHAPE, "data=markov", "loader=v1", f"data.cache_dir={tmp_path / cache_dir}")
    file = tmp_path / "prepare.yaml"
    file.write_text(format_tokens_comment(environment, config, budget))
    check_tokens_comment(file, write("later", num_checked, length=4000))
    with pytest.raises(DataError, match="other tokens"):
        check_tokens_comment(file, write("last", num_checked - 1))
    assert format_tokens_comment({}, config, budget) == ""
