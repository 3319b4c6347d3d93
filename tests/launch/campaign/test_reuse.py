"""`campaign --reuse` with real runs of four updates. Most tests share one finished campaign, which must not change."""

import errno
import json
import os
import re
import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import llama_c4
from llama_c4 import __version__
from llama_c4.commands.main import main
from llama_c4.config.fields import has_tag, leaves
from llama_c4.config.stored import load_config
from llama_c4.data.cache import TokenCache
from llama_c4.launch.campaign import jobs
from llama_c4.launch.campaign.results import read_results, write_results
from llama_c4.launch.campaign.reuse import copies
from llama_c4.launch.campaign.reuse.rules import Machine, explain_rejection, predict_precision
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.sweeps.cost_forecast import read_throughputs
from llama_c4.results.runs.evaluations import EvaluatedCache
from llama_c4.results.runs.run_summary import read_run, scan
from llama_c4.runtime.code_version import MODULES_HASH_KEY
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.runtime.user_code.package_files import TRAINING_KEY
from llama_c4.runtime.user_code.record import add_versions
from llama_c4.runtime.user_code.snapshot import ORIGINALS
from llama_c4.storage.metrics.wandb.run_identity import WandbRun, resolve_run, save_rebuilt_run, save_run
from tests.micro_run import BUDGET, DATA, SHAPE, text_overrides
from tests.package_state import EDITED_FILE
from tests.tiers import mark_release
from tests.user_project import open_project

pytestmark = pytest.mark.slow

RATES = (0.0001, 0.001)
MORE_RATES = (*RATES, 0.01)
DEBUG = "hydra/launcher=debug"
SLURM = "hydra/launcher=submitit_slurm"
ACCEPT = "run.code_change=accept"
RACE = {"top": 1, "tie": 0.0001, "seeds": [2, 3]}
CALLBACK = """
import torch
from llama_c4 import Callback

class Saver(Callback):
    def on_train_end(self, run):
        torch.save(run.step, run.folder / "step.pt")
"""


@pytest.fixture(scope="module", autouse=True)
def _omit_figures():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jobs, "write_report", lambda campaign: write_results(campaign, read_results(campaign)))
        yield


@pytest.fixture(autouse=True)
def _enter_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def settings(micro_cache):
    budget = ["training.total_tokens=512", "training.epoch_tokens=256", "lr_schedule=constant"]
    return [*SHAPE, *DATA, *BUDGET, *budget, f"data.cache_dir={micro_cache}", "runtime.threads=1"]


@pytest.fixture(scope="module")
def campaign(settings, tmp_path_factory):
    """A function that writes a campaign's file and runs its command."""
    file = tmp_path_factory.mktemp("definition") / "my campaign.yaml"

    def run(folder, *arguments, rates=RATES, promote=None, num_stages=2, launcher=DEBUG, exit_code=0, **keys):
        stages = {"small": {"axes": {"optim.lr": rates}}}
        for depth, name in enumerate(["large", "huge"][: num_stages - 1], start=2):
            stages[name] = {"overrides": [f"model.num_layers={depth}"]}
        for name in list(stages)[:-1]:
            stages[name]["promote"] = promote or {"top": 1}
        file.write_text(json.dumps({"name": "c", "overrides": settings, "seeds": [1], "stages": stages} | keys))
        assert main(["campaign", str(file), launcher, *map(str, arguments), "--folder", str(folder)]) == exit_code

    return run


@pytest.fixture(scope="module")
def finished(campaign, tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished") / "old"
    campaign(folder)
    return folder


@pytest.fixture
def old(finished):
    before = read_files(finished)
    yield finished
    assert read_files(finished) == before


@pytest.fixture
def source(old):
    """One of the first stage's runs, which a test may edit."""
    run_dir = min((old / "runs" / "small").iterdir())
    return shutil.copytree(run_dir, Path("sources", run_dir.name))


@pytest.fixture
def forecast(campaign, capsys):
    """A function that returns the output of a dry run, whose only candidate has the recipe of `source`."""

    def run(*arguments, **options):
        capsys.readouterr()
        options = {"rates": RATES[:1], "num_stages": 1} | options
        campaign("unwritten", *arguments, "--reuse", "sources", "--dry-run", **options)
        assert not Path("unwritten").exists()
        return "".join(capsys.readouterr())

    return run


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def count_trained(folder, *sources):
    """Count the runs whose records, which include timings, are in none of the sources."""
    known = {path.read_bytes() for source in sources for path in Path(source).rglob("metrics.jsonl")}
    return sum(path.read_bytes() not in known for path in Path(folder).rglob("metrics.jsonl"))


def read_decisions(folder):
    decisions = {path.name: path.read_text() for path in Path(folder, "presets").iterdir()}
    for stage in json.loads(Path(folder, "comparison.json").read_text())["stages"]:
        promoted = (stage["selection"] or {}).get("promoted")
        decisions[stage["stage"]] = (stage["ranking"], promoted, [run["label"] for run in stage["runs"]])
    return decisions


def edit_json(path, **values):
    path.write_text(json.dumps(json.loads(path.read_text()) | values) + "\n")


def find_reason(output):
    assert "found 0 equal runs" in output
    (reason,) = re.findall(r"not reused: (.*)", output)
    return reason


CHANGES = {
    "rate": ({"rates": MORE_RATES}, 2),
    "top": ({"promote": {"top": 2}}, 1),
    "seeds": ({"seeds": [1, 2]}, 3),
    "stage": ({"num_stages": 3}, 1),
    "race": ({"promote": RACE}, None),
    "selection_jobs": ({"promote": {"top": 2}, "select_resources": {"cpus": 1}}, 1),
}


@pytest.mark.parametrize("change", mark_release(CHANGES, "seeds", "selection_jobs"))
def test_a_changed_campaign_trains_only_the_missing_runs_and_equals_one_from_scratch(campaign, old, change):
    options, num_missing = CHANGES[change]
    campaign("new", "--reuse", old, **options)
    campaign("scratch", **options)
    assert read_decisions("new") == read_decisions("scratch")
    assert count_trained("new", old) == (num_missing or count_trained("scratch") - 3)
    if change == "stage":  # a prediction must precede its runs
        campaign("again", "--reuse", "new", **options)
        assert [Path(name, "predictions/huge.json").exists() for name in ("new", "again")] == [True, False]
    if change == "race":
        campaign("again", "--reuse", "new", **options)
        assert count_trained("again", "new") == 0
        assert read_decisions("again") == read_decisions("scratch")


def test_a_sweep_is_a_source_even_of_a_divergence(campaign, settings, old):
    main(["train", "-m", *settings, "runtime.seed=1", "optim.lr=0.001,1e30", "run.output_dir=sweep"])
    campaign("new", "--reuse", "sweep", rates=[0.001, 1e30], exit_code=1)  # as after any divergence
    assert count_trained("new", "sweep") == 1
    assert sum(run.is_diverged for run in scan(Path("new"))) == 1
    assert read_decisions("new")["large"] == read_decisions(old)["large"]


def test_the_refusal_prints_a_command_that_never_trains_a_run_twice(campaign, old, capsys):
    def follow_refusal(folder, rates):
        capsys.readouterr()
        campaign(folder, rates=rates, num_stages=1, exit_code=2)
        output = "".join(capsys.readouterr())
        assert "tokens/run" not in output
        assert f"`llama-c4 resume '{folder}'`" in output
        command = shlex.split(output.splitlines()[-1])
        assert main(command[1:]) == 0
        return command[command.index("--folder") + 1]

    shutil.copytree(old, "my c")
    assert follow_refusal("my c", MORE_RATES) == "my c.new-1"
    assert follow_refusal("my c", MORE_RATES) == "my c.new-1"
    assert follow_refusal("my c", [*MORE_RATES, 0.02]) == "my c.new-2"
    assert count_trained("my c.new-2", "my c.new-1") == 1
    assert follow_refusal("my c.new-1", [0.02]) == "my c.new-3"
    assert count_trained("my c.new-3", "my c.new-2") == 0


def test_a_dry_run_of_a_changed_campaign_advises_another_dry_run(campaign, old, capsys):
    campaign(old, "--dry-run", rates=MORE_RATES, exit_code=2)
    refusal = capsys.readouterr().err
    assert main(shlex.split(refusal.splitlines()[-1])[1:]) == 0
    assert "found 3 equal runs" in capsys.readouterr().out
    assert list(old.parent.iterdir()) == [old]


def test_a_dry_run_keeps_its_forecast_if_the_folder_has_other_files(campaign, source, capsys):
    campaign("sources", "--dry-run", exit_code=2)
    output = capsys.readouterr()
    assert "tokens/run" in output.out
    assert "sources is not empty" in output.err


def test_a_dry_run_with_another_cache_fails_and_blames_no_overrides_of_the_command(campaign, settings, capsys):
    campaign("new", "--dry-run", overrides=[*settings, "data.validation_tokens=777"], exit_code=2)
    output = capsys.readouterr()
    assert "tokens/run" in output.out
    assert "in the cache, 777 requested" in output.err
    assert "overrides" not in output.err


def test_the_report_advises_reuse_and_counts_a_copy_once(campaign, old, capsys):
    shutil.copytree(old, "outputs/old")
    assert main(["campaign", str(old / "campaign.yaml"), DEBUG, "--folder", "outputs/new", "--reuse", "outputs"]) == 0
    assert "3 reused runs" in capsys.readouterr().out
    assert main(["report", "outputs/new"]) == 0
    assert "--reuse" in capsys.readouterr().out
    assert main(["report", "outputs"]) == 0
    report = capsys.readouterr().out
    assert re.search(r"cost\W+3 runs", report)
    assert re.findall(r"^\| num_layers=\d \| (\d+) \|", report, flags=re.MULTILINE) == ["1", "2"]
    assert sum(map(len, read_throughputs(Path("outputs")).values())) == 3


def test_using_the_copies_leaves_the_originals_unchanged(campaign, old):
    campaign("new", "--reuse", old)
    assert not any(str(old).encode() in file.read_bytes() for file in Path("new").glob("runs/*/*/config.yaml"))
    extended, evaluated, deleted = (run.path for run in scan(Path("new")))
    assert main(["evaluate", str(evaluated)]) == 0
    assert main(["train", "--resume", str(extended), "training.extend=true", "training.total_tokens=768"]) == 0
    assert (read_run(extended).targets, read_run(extended).is_copy) == (768, False)
    shutil.rmtree(deleted)
    assert main(["resume", "new"]) == 0
    assert count_trained("new", old) == 2


@pytest.mark.parametrize(
    ("override", "reason"),
    [
        ("optim.beta1=0.5", "optim.beta1"),
        ("evaluation.subset_blocks=8", "evaluation.subset_blocks=8 (found 16)"),
        ("evaluation.forward_tolerance=0.02", "evaluation.forward_tolerance"),
        ("dynamics=basic", "dynamics.norms"),
        ("training.checkpoint_policy=interval", "epoch-0001"),
    ],
)
def test_a_run_with_other_settings_is_not_reused(forecast, source, override, reason):
    assert reason in find_reason(forecast(override))


def test_a_run_is_not_reused_without_the_token_cache(forecast, source):
    assert "absent" in find_reason(forecast("data.cache_dir=absent", exit_code=2))


@pytest.mark.parametrize(
    ("file", "values", "reason"),
    [
        ("environment.json", {"cache_identity": "0" * 64}, "token cache"),
        ("environment.json", {"device": "cuda:0", "allow_tf32": True}, "TF32"),
        ("environment.json", {"precision": "bfloat16"}, "bfloat16"),
        ("status.json", {"state": "training"}, "not finished"),
        ("lineage.jsonl", {"extended": True}, "extended"),
    ],
)
def test_a_run_with_another_history_is_not_reused(forecast, source, file, values, reason):
    edit_json(source / file, **values)
    assert reason in find_reason(forecast())


def test_a_resumed_run_must_have_kept_its_validation_subset(forecast, source):
    edit_json(source / "lineage.jsonl", resumed_from="recovery")
    assert "found 1 equal run" in forecast()
    metrics = source / "metrics.jsonl"
    metrics.write_text(metrics.read_text().replace('"num_targets": 256', '"num_targets": 32', 1))
    assert "validation subset" in find_reason(forecast())


def test_a_run_that_is_in_use_or_incomplete_is_not_reused(forecast, source, old):
    with FolderLock(source):
        assert "still running" in find_reason(forecast())
    (source / "final.pt").unlink()
    assert "training.checkpoint_policy=none" in find_reason(forecast())
    assert "found 1 equal run" in forecast("training.checkpoint_policy=none")
    (source / "final.pt").symlink_to(next(old.rglob("final.pt")))
    assert "link" in find_reason(forecast())


def test_a_run_without_its_weight_ema_is_not_reused(campaign, forecast):
    ema = "training.ema_half_life=0.5"
    campaign("sources", ema, rates=RATES[:1], num_stages=1)
    assert "found 1 equal run" in forecast(ema)
    next(Path("sources").rglob("ema/model.safetensors")).unlink()
    assert "ema/model.safetensors is missing" in find_reason(forecast(ema))


def test_private_and_corrupt_folders_do_not_hide_the_other_runs(forecast, source, monkeypatch):
    Path("sources/private").mkdir()
    Path("sources/corrupt").mkdir()
    Path("sources/corrupt/config.yaml").write_text("[")
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode, **kwargs: Path(path).name != "private" and access(path, mode))
    output = forecast()
    assert "found 1 equal run" in output
    assert set(re.findall(r"not reused: sources/(\w+)", output)) == {"private", "corrupt"}


def test_a_missing_source_is_an_error_before_anything_is_written(campaign, capsys):
    campaign("new", "--reuse", "absent", exit_code=2)
    assert "--reuse absent" in capsys.readouterr().err
    assert not Path("new").exists()


def test_a_gpu_that_is_not_visible_is_assumed_to_use_bfloat16(forecast, source, fake):
    assert re.search("float32.*assumed.*bfloat16", find_reason(forecast("hydra.launcher.gres=gpu:1", launcher=SLURM)))
    edit_json(source / "environment.json", device="cuda:0", precision="bfloat16", allow_tf32=True)
    assert re.search("found 1 equal run.*\n.*assumed", forecast("hydra.launcher.gres=gpu:1", launcher=SLURM))


def test_a_gpus_precision_follows_its_hardware_and_the_tf32_variable(source, monkeypatch):
    automatic = load_config(source)
    float32 = load_config(source, ["runtime.precision=float32"])
    remote = Machine("cuda", is_local=False)
    for value, precision in (("0", "float32"), ("1", "TF32")):
        monkeypatch.setenv("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", value)
        assert predict_precision(float32, remote) == (precision, True)
    monkeypatch.setattr("torch.cuda.is_bf16_supported", lambda including_emulation: False)
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda device: (7, 0))
    assert predict_precision(automatic, Machine("cuda", is_local=True)) == ("float32", False)


def test_an_extended_cache_must_keep_its_validation_tokens(campaign, forecast, tmp_path):
    settings = text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path)
    settings = [text for text in settings if not text.startswith("run.")]
    assert main(["prepare", *settings, "data.train_tokens=1024", "data.validation_tokens=64"]) == 0
    settings += ["data.validation_tokens=64"]
    campaign("sources", overrides=settings, rates=RATES[:1], num_stages=1)
    assert main(["prepare", *settings, "data.train_tokens=4096"]) == 0
    assert "found 1 equal run" in forecast(overrides=settings)
    assert main(["prepare", *settings, "data.validation_tokens=256"]) == 0
    assert "validation tokens" in find_reason(forecast(overrides=settings))


def write_edit(run, digest):
    """Record that a run was trained with an edit of the package."""
    add_versions(run, {TRAINING_KEY: replace(ORIGINALS[TRAINING_KEY], files={EDITED_FILE: digest})})


def test_an_edit_of_the_package_must_be_accepted(forecast, source):
    write_edit(source, "edit")
    assert ACCEPT in find_reason(forecast())
    assert "found 1 equal run" in forecast(ACCEPT)


def test_another_commit_is_reused_and_another_release_only_warns(campaign, forecast, source, capsys):
    edit_json(source / "environment.json", **{MODULES_HASH_KEY: "0" * 12})
    output = forecast()
    assert "found 1 equal run" in output and "without --reuse" not in output

    edit_json(source / "lineage.jsonl", code_version="0.18.0")
    warning = f"0.18.0, not {__version__}"
    assert re.search(f"{warning}.*without --reuse", forecast())
    campaign("new", "--reuse", source, rates=RATES[:1], num_stages=1)
    capsys.readouterr()
    assert main(["report", "new"]) == 0
    assert warning in capsys.readouterr().out


def test_accept_rejects_two_earlier_edits_and_prefers_the_current_one(campaign, forecast, source, capsys):
    others = [shutil.copytree(source, Path("sources", name, source.name)) for name in ("a", "b")]
    for digit, other in enumerate(others):
        write_edit(other, str(digit))
    assert f"reuse: 1 from {source.parent.resolve()}\n" in forecast(ACCEPT)

    shutil.rmtree(source)
    campaign("new", ACCEPT, "--reuse", "sources", rates=RATES[:1], num_stages=1, exit_code=2)
    error = capsys.readouterr().err
    assert all(str(other) in error for other in others)
    assert not Path("new").exists()

    shutil.rmtree(others[0])
    assert "sources/b, trained with the earlier code" in forecast(ACCEPT)


def test_a_setting_is_compared_unless_the_schema_exempts_it():
    """A new entry of this list must be a setting that changes no loss, and no record that a campaign asks for."""
    exempt = set()
    for key, (leaf, *_) in leaves().items():
        if leaf.kind == "observation" and has_tag(key, "incidental", "not_inherited", "derived"):
            exempt.add(re.sub(r"^(run|logging.wandb|training.checkpoint|model.num)[._].*", r"\1*", key))
    assert exempt == {
        *("run*", "logging.wandb*", "logging.progress", "evaluation.batch_size", "training.rescue.every_minutes"),
        *("training.stop_after_minutes", "training.share_trunk", "runtime.ignore_hf_fields"),
        *("evaluation.samples", "trainer.rechecked_micro_batches"),
        "logging.tensorboard",  # its folder is checked instead
        *("model.num*", "optim.is_decay_unset"),  # derived from the recipe
        *("training.init_from", "training.branch_from"),  # the recipe has the digest of their weights
        *("training.checkpoint*", "training.extend"),  # the run's files and history are checked instead
    }


def test_custom_code_that_sees_micro_batches_needs_the_same_batches(campaign, forecast, source, tmp_path):
    other_size = "training.micro_batch_size=1"
    assert "found 1 equal run" in forecast(other_size)
    shutil.rmtree("sources")
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        project.write("balance.py", "def loss(logits):\n    return logits.softmax(-1).mean((0, 1)).square().sum()")
        balance = "aux_losses.balance._target_=balance.loss"
        campaign("sources", balance, rates=RATES[:1], num_stages=1)
        assert "found 1 equal run" in forecast(balance)
        assert "training.micro_batch_size, which is 3 in the run, not 1" in find_reason(forecast(balance, other_size))
        edit_json(scan(Path("sources"))[0].path / "environment.json", processes=2)
        assert "number of ranks, which is 2 in the run, not 1" in find_reason(forecast(balance))


def test_custom_code_needs_the_ranks_of_the_slurm_allocation(source):
    run = read_run(source)
    run = replace(run, environment=run.environment | {"processes": 2})
    loss = "aux_losses.norm._target_=torch.linalg.vector_norm"
    config = load_config(source, [loss])
    assert "number of ranks" not in explain_rejection(run, config, Machine("cpu", is_local=False, num_tasks=2))
    assert "which is 2 in the run, not 4" in explain_rejection(run, config, Machine("cpu", is_local=False, num_tasks=4))


def test_an_upgraded_library_must_be_accepted_and_only_one_of_its_versions(campaign, forecast, tmp_path, capsys):
    def record_library(run_dir, version):
        (record,) = [path for path in Path(run_dir).rglob("*.json") if '"libraries"' in path.read_text()]
        record.write_text(record.read_text().replace(f'"{np.__version__}"', f'"{version}"'))

    options = {"rates": RATES[:1], "num_stages": 1}
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        project.write("mine.py", "import numpy, torch\nclass Mine(torch.optim.Adam):\n    tiny = numpy.float32(0)")
        target = "optim._target_=mine.Mine"
        campaign("trained", target, **options)
        (run,) = scan(Path("trained"))
        record_library(shutil.copytree(run.path, "sources/first"), "0.1")
        assert f"numpy 0.1 → {np.__version__}" in find_reason(forecast(target))
        assert "found 1 equal run" in forecast(target, ACCEPT)

        record_library(shutil.copytree(run.path, "sources/second"), "0.2")
        campaign("new", target, ACCEPT, "--reuse", "sources", exit_code=2, **options)
        assert re.search("different versions: .*first, .*second", capsys.readouterr().err)


def test_a_copy_that_has_accepted_an_edit_and_an_upgrade_has_its_originals_version(campaign, forecast, tmp_path):
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        code = "import numpy, torch\nclass Mine(torch.optim.Adam):\n    tiny = numpy.float32(0)"
        project.write("mine.py", code)
        target = "optim._target_=mine.Mine"
        campaign("sources/trained", target, rates=RATES[:2], num_stages=1)
        for record in Path("sources").rglob("versions.json"):
            record.write_text(record.read_text().replace(f'"{np.__version__}"', '"0.1"'))
    with open_project(tmp_path / "edited") as project:
        os.chdir(tmp_path)
        project.write("mine.py", code.replace("tiny", "small"))
        campaign("sources/copy", target, ACCEPT, "--reuse", "sources/trained", rates=RATES[:1], num_stages=1)
        campaign("wider", target, ACCEPT, "--reuse", "sources", rates=RATES[:2], num_stages=1)
    assert {run.final_loss for run in scan(Path("wider"))} == {run.final_loss for run in scan(Path("sources"))}


def test_the_copy_of_a_diverged_run_yields_to_its_restart(campaign, source, caplog):
    options = {"rates": RATES[:1], "num_stages": 1}
    faulty = shutil.copytree(source, "faulty")
    Path(faulty, "result.json").unlink()
    Path(faulty, "metrics.jsonl").write_text("")
    edit_json(Path(faulty, "status.json"), state="diverged")
    campaign("sources/a", "--reuse", faulty, exit_code=1, **options)  # sorts before the restarted run

    assert [run.path for run in scan(Path("sources"))] == [source.resolve()]
    assert "a copy of a run with the same seed but another loss" in caplog.text
    campaign("new", "--reuse", "sources", **options)
    assert [run.final_loss for run in scan(Path("new"))] == [read_run(source).final_loss]


def test_a_race_does_not_call_the_spare_seeds_of_its_recipes_not_promoted(campaign, settings, capsys):
    main(["train", "-m", *settings, "runtime.seed=1,2,3,4", "optim.lr=0.0001,0.03", "run.output_dir=sweep"])
    campaign("new", "--reuse", "sweep", rates=[0.0001, 0.03], promote={"top": 1, "tie": 0.5, "seeds": [2, 3, 4]})
    output = capsys.readouterr().out
    assert "further reused runs" in output and "not promoted:" not in output


def test_a_finished_campaign_takes_the_seeds_that_another_folder_has_since_got(campaign, old, settings, capsys):
    campaign("new", "--reuse", old, num_stages=1)
    assert "with --reuse instead" in capsys.readouterr().out
    main(["train", "-m", *settings, "runtime.seed=2,3", "optim.lr=0.0001,0.001", "run.output_dir=sweep"])
    capsys.readouterr()
    campaign("new", "--reuse", "sweep", num_stages=1)
    assert "add seeds" not in capsys.readouterr().out
    assert len(scan(Path("new"))) == 6 and count_trained("new", old, "sweep") == 0


def test_nodes_that_list_no_gpu_are_only_assumed_to_have_none(forecast, source, fake):
    cpu_jobs = "hydra.launcher.gpus_per_node=0"
    assert "assumed to use float32; if that is wrong, set runtime.device" in forecast(cpu_jobs, launcher=SLURM)
    assert "assumed" not in forecast(cpu_jobs, "runtime.device=cpu", launcher=SLURM)
    assert "trained in float32" in find_reason(forecast("runtime.device=cuda", launcher=SLURM))


def test_every_reader_counts_a_run_once(campaign, old, capsys):
    shutil.copytree(old, "all/old")
    campaign("all/new", "--reuse", "all/old", rates=MORE_RATES)
    num_runs = 5

    assert llama_c4.curves("all").run.nunique() == num_runs
    assert llama_c4.curves("all/new").run.nunique() == num_runs
    assert main(["export", "all", "--as", "dataset", "--to", "export"]) == 0
    assert len(Path("export/runs.jsonl").read_text().splitlines()) == num_runs
    capsys.readouterr()
    assert main(["status", "all"]) == 0
    assert re.search(f"\n{num_runs} done, .*not counting 3 copies", capsys.readouterr().out)
    assert main(["runs", "all"]) == 0
    assert capsys.readouterr().out.count("(copy)") == 3


def test_an_export_with_two_trainings_of_one_seed_can_be_compared(old, capsys):
    for name in ("a", "b"):
        shutil.copytree(old / "runs/small", Path("all", name))
    assert main(["export", "all", "--as", "dataset", "--to", "export"]) == 0
    capsys.readouterr()
    assert main(["compare", "export", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["recipes"]) == 2


def test_a_copys_loss_on_another_cache_counts_for_its_original(campaign, old, settings, capsys):
    shutil.copytree(old / "runs/small", "all/sweep")
    campaign("all/new", "--reuse", "all/sweep", num_stages=1)
    assert main(["prepare", *settings[:-2], "data.cache_dir=test_cache", "data.chain_seed=7"]) == 0
    cache = TokenCache.open(Path("test_cache"))
    for index, copy in enumerate(scan(Path("all/new"))):
        record = {"update": copy.update, "loss": 5.0 + index, "num_targets": cache.validation.num_targets}
        folder = EvaluatedCache.from_cache(cache).locate_results(copy.path)
        folder.mkdir(parents=True)
        (folder / "evaluations.jsonl").write_text(json.dumps(copy.result | record | {"scope": "full"}) + "\n")

    def compare(*folders):
        capsys.readouterr()
        assert main(["compare", *folders, "--cache", "test_cache"]) == 0
        return set(re.findall(r"\b[3-6]\.\d{4}\b", capsys.readouterr().out))

    assert compare("all") == compare("all/sweep", "all/new") == compare("all/new") == {"5.0000", "6.0000"}


@pytest.mark.parametrize("is_from_0_20", [False, True])
def test_a_better_copy_is_named_but_changes_no_decision(campaign, old, capsys, is_from_0_20):
    shutil.copytree(old, "old")
    (original,) = Path("old/runs/large").iterdir()
    edit_json(original / "result.json", loss=1.25)
    campaign("new", "--reuse", "old", rates=MORE_RATES)
    copy = Path("new/runs/large", original.name)
    if is_from_0_20:
        copy = copy.rename(f"{copy}.superseded")

    for command in ("status", "report"):
        capsys.readouterr()
        assert main([command, "new"]) == 0
        output = capsys.readouterr().out
        assert re.search(r"optim.lr=0.001`? was reused, not promoted, .*1\.2500", output)
        assert "added run" not in output
    assert re.match(r"#.*\n\n\*\*Winner at the last stage, large:\*\* .*optim.lr=0.01", output)
    assert "stage small, with" not in output
    assert ("stage large, with the runs that were reused" in output) != is_from_0_20
    assert copy.is_dir()

    small, large = json.loads(Path("new/comparison.json").read_text())["stages"]
    assert small["better"] is None
    assert large["better"] == {"recipe": {"optim.lr": 0.001}, "loss": 1.25, "runs": [copy.name]}
    assert [entry["recipe"] for entry in large["ranking"]] == [{"optim.lr": 0.01}]
    preset = Path("new/presets/c-large-1.yaml").read_text()
    assert "# But optim.lr=0.001 was reused" in preset and re.search(r"\blr: 0.01\b", preset)


def test_an_edit_of_an_observer_stops_a_campaign_until_a_printed_fix(campaign, tmp_path, capsys):
    callback = "+callbacks.saver._target_=saver.Saver"
    options = {"rates": RATES[:1], "num_stages": 1}
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        project.write("saver.py", CALLBACK)
        campaign("first", callback, **options)
        project.edit("saver.py", "import torch", "import torch  # a comment")
        campaign("first", callback, **options)

        project.edit("saver.py", "run.step", "-run.step")
        capsys.readouterr()
        campaign("first", callback, exit_code=2, **options)
        assert re.search(f"(?s)saver.py.*{ACCEPT}.*--trust-code.*--folder", capsys.readouterr().err)
        assert main(["resume", "first"]) == 0
        assert main(["resume", "first", "--trust-code"]) == 0

        campaign("second", callback, "--reuse", "first", **options)
        assert count_trained("second", "first") == 1
        campaign("copied", callback, ACCEPT, "--reuse", "first", **options)
        assert count_trained("copied", "first") == 0
        campaign("copied", callback, **options)

        campaign("first", callback, ACCEPT, **options)
        campaign("first", callback, **options)
        campaign("first", **options)  # without the observer


def test_other_arguments_of_an_observer_stop_a_campaign_until_they_are_accepted(campaign, tmp_path, capsys):
    options = {"rates": RATES[:1], "num_stages": 1}
    callback = "+callbacks.size._target_=norms.Norm"
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        project.write("norms.py", "class Norm:\n    def __init__(self, p): ...\n    def on_train_end(self, run): ...\n")
        campaign("first", callback, "+callbacks.size.p=2", **options)
        campaign("first", callback, "+callbacks.size.p=2", "logging.log_every=1", **options)
        campaign("first", callback, "+callbacks.size.p=1", exit_code=2, **options)
        assert re.search("(?s)run.on_finished=skip.*--folder", capsys.readouterr().err)
        campaign("first", callback, "+callbacks.size.p=1", "run.on_finished=skip", **options)
        campaign("first", callback, "+callbacks.size.p=1", "++run.on_finished=skip", **options)


def test_a_run_with_more_measurements_or_without_text_samples_is_reused(campaign, forecast):
    campaign("sources", "dynamics.norms=1", "evaluation.samples=0", rates=RATES[:1], num_stages=1)
    assert "found 1 equal run" in forecast("dynamics.norms=2", "evaluation.samples=2")
    assert "dynamics.noise=2" in find_reason(forecast("dynamics.noise=2"))


def test_callbacks_and_dynamics_need_their_whole_output(campaign, forecast, source, tmp_path):
    callback = "+callbacks.saver._target_=saver.Saver"
    options = {"rates": RATES[:1], "num_stages": 1}
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)
        project.write("saver.py", CALLBACK)
        assert "callbacks.saver" in find_reason(forecast(callback))
        shutil.rmtree("sources")
        observers = [callback, "dynamics.norms=1", "dynamics.gradients=2", "training.checkpoint_policy=interval"]
        campaign("sources", *observers, **options)
        assert "found 1 equal run" in forecast()

        project.edit("saver.py", "run.step", "-run.step")
        assert "saver.py" in find_reason(forecast(*observers))
        campaign("new", *observers, ACCEPT, "--reuse", "sources", **options)
        assert count_trained("new", "sources") == 0
        (copy,) = scan(Path("new"))
        assert [(copy.path / name).stat().st_nlink for name in ("step.pt", "final.pt")] == [1, 2]

        shutil.rmtree("sources")
        for _ in range(2):  # each attempt trains one micro-batch
            campaign(
                "sources", "training.stop_after_minutes=1e-9", "training.micro_batch_size=8", exit_code=75, **options
            )
        campaign("sources", *observers, **options)
        assert "resumed" in find_reason(forecast(callback))
        assert "resumed" in find_reason(forecast("dynamics.norms=1"))


def test_the_forecast_has_the_remaining_cost(forecast, old):
    def count_jobs(output):
        return re.findall(r"^(small|large) +(\d+) ", output, flags=re.MULTILINE)

    Path("sources").symlink_to(old)
    output = forecast(rates=RATES, num_stages=3)
    assert count_jobs(output) == []
    assert "upper bound" not in output
    output = forecast(rates=MORE_RATES, num_stages=2)
    assert count_jobs(output) == [("small", "1"), ("large", "1")]
    assert "upper bound" in output
    assert "3 runs if every race ends at its first" in forecast(rates=RATES, num_stages=2, promote=RACE)


@pytest.fixture
def dashboard(monkeypatch, capsys):
    """A function that returns the W&B ids that a workspace of some folders shows, and the command's warnings."""

    def run(*folders):
        shown = []
        monkeypatch.setattr(
            "llama_c4.commands.wandb.save_workspace", lambda *args, run_ids, **kwargs: shown.extend(run_ids)
        )
        capsys.readouterr()
        assert main(["wandb", "workspace", "lab/llama-c4", *folders]) == 0
        return shown, capsys.readouterr().err

    return run


def test_a_dashboard_shows_the_original_until_its_copy_trains(campaign, source, dashboard):
    save_run(source, WandbRun(id="original", mode="online", entity="lab"))
    campaign("new", "--reuse", source, rates=RATES[:1], num_stages=1)
    assert dashboard("new") == dashboard("new", "sources") == (["original"], "")

    (copy,) = scan(Path("new"))
    settings = load_config(copy.path, ["logging.wandb.mode=online"]).logging.wandb
    continued = resolve_run(settings, copy.path, run_id=copy.run_id, standalone=True)
    assert continued.id not in ("original", read_run(source).run_id)


@pytest.mark.parametrize("mode", ["online", "offline"])
def test_a_dashboard_shows_a_later_upload_of_the_original(campaign, source, dashboard, mode):
    save_run(source, WandbRun(id="original", mode=mode))
    campaign("new", "--reuse", source, rates=RATES[:1], num_stages=1)
    save_rebuilt_run(source, WandbRun(id="original-rebuilt", mode="online"))
    assert dashboard("new", "sources") == (["original-rebuilt"], "")
    _, warning = dashboard("new")
    assert ("wandb sync" in warning) == (mode == "offline")


def test_a_dashboard_in_the_wrong_project_advises_no_upload(campaign, source, dashboard):
    save_run(source, WandbRun(id="original", mode="online", entity="team"))
    campaign("new", "--reuse", source, rates=RATES[:1], num_stages=1)
    _, warning = dashboard("new", "sources")
    assert "wandb workspace team/llama-c4" in warning
    assert "wandb sync" not in warning


@pytest.mark.parametrize("step", mark_release(["advice", "upload"], "upload"))
def test_a_dashboard_says_how_to_upload_a_copy(campaign, source, dashboard, wandb_server, monkeypatch, step):
    campaign("new", "--reuse", source, rates=RATES[:1], num_stages=1)
    (copy,) = scan(Path("new"))
    _, warning = dashboard("new", "sources")
    entity, project, _, *command = shlex.split(warning.split("`")[1])
    assert command == ["wandb", "sync", str(copy.path)]
    if step == "upload":
        for variable in (entity, project):
            monkeypatch.setenv(*variable.split("="))
        assert main(command) == 0
        assert list(wandb_server.rows) == [f"{copy.run_id}-rebuilt"]
        assert dashboard("new", "sources") == (list(wandb_server.rows), "")


def list_slurm_jobs(folder):
    return [(entry.array.name, entry.indices) for entry in read_manifest(Path(folder)) if entry.job]


def test_reused_runs_get_no_slurm_job(campaign, old, fake, capsys):
    campaign("wider", "runtime.device=cpu", "--reuse", old, rates=MORE_RATES, launcher=SLURM)
    assert list_slurm_jobs("wider") == [("small", (2,)), ("large", (0,))]
    capsys.readouterr()
    main(["status", "wider"])
    assert len(re.findall(r"^small .* reused", capsys.readouterr().out, flags=re.MULTILINE)) == 2

    campaign("deeper", "runtime.device=cpu", "--reuse", old, num_stages=3, launcher=SLURM)
    assert list_slurm_jobs("deeper") == [("huge", (0,))]
    assert len(fake.scripts()) == 3


def test_a_campaign_that_needs_no_slurm_job_prints_its_results(campaign, old, fake, capsys):
    campaign("wider", "runtime.device=cpu", "--reuse", old, rates=MORE_RATES, launcher=SLURM)
    assert "promoted" not in capsys.readouterr().out
    campaign("same", "runtime.device=cpu", "--reuse", old, launcher=SLURM)
    assert list_slurm_jobs("same") == []
    assert "promoted" in capsys.readouterr().out


def test_reuse_can_be_added_after_cancelling(campaign, old, fake):
    campaign("new", "runtime.device=cpu", rates=MORE_RATES, launcher=SLURM)
    assert main(["cancel", "new"]) == 0
    campaign("new", "runtime.device=cpu", "--reuse", old, rates=MORE_RATES, launcher=SLURM)
    assert list_slurm_jobs("new")[2:] == [("small", (2,)), ("large", (0,))]


def fill_disk_at_last_copy(campaign, old, monkeypatch):
    def sync_or_fail(path):
        if "large" in path.parts:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(copies, "sync_file", sync_or_fail)
        patch.setattr(shutil, "rmtree", lambda *args, **kwargs: None)  # a killed process cleans nothing up
        campaign("new", "--reuse", old, exit_code=1)


def test_repeating_the_command_completes_an_interrupted_copy(campaign, old, monkeypatch, capsys):
    def refuse_link(*args):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(Path, "hardlink_to", refuse_link)
    fill_disk_at_last_copy(campaign, old, monkeypatch)
    for command in ("status", "resume"):
        capsys.readouterr()
        main([command, "new"])
        output = "".join(capsys.readouterr())
        assert "`llama-c4 campaign`" in output
        assert "llama-c4 resume" not in output
    campaign("new", "--reuse", old)
    assert count_trained("new", old) == 0
    assert read_decisions("new") == read_decisions(old)
    assert not list(Path("new").rglob("*.partial"))
    assert main(["resume", "new"]) == 0


def test_waiting_copies_must_suit_the_latest_command(campaign, old, monkeypatch):
    fill_disk_at_last_copy(campaign, old, monkeypatch)
    campaign("new", "training.checkpoint_policy=interval")
    assert count_trained("new", old) == 3


def test_a_source_that_changes_during_its_copy_is_not_used(campaign, source, monkeypatch):
    monkeypatch.setattr(copies, "sync_file", lambda path: edit_json(source / "status.json", state="training"))
    campaign("new", "--reuse", source, exit_code=2)
    assert not list(Path("new").rglob("metrics.jsonl"))


@pytest.mark.release
@pytest.mark.usefixtures("warm_jobs")
def test_local_jobs_adopt_the_copies_that_they_promote(campaign, old):
    options = {"rates": MORE_RATES, "promote": {"top": 2}}
    campaign("new", "--reuse", old, launcher="hydra/launcher=submitit_local", **options)
    campaign("scratch", **options)
    assert count_trained("new", old) == 2
    assert read_decisions("new") == read_decisions("scratch")


@pytest.mark.release
def test_runs_of_packed_workers_are_reused(campaign):
    packed = ["topology=packed4_awc", "training.micro_batch_size=2"]
    campaign("first", *packed)
    campaign("new", *packed, "--reuse", "first", promote={"top": 2})
    campaign("scratch", *packed, promote={"top": 2})
    assert count_trained("new", "first") == 1
    assert read_decisions("new") == read_decisions("scratch")


@pytest.mark.release
def test_a_longer_run_starts_from_the_trunk_of_a_copy(campaign, settings):
    def run(folder, budgets, *arguments):
        overrides = [text for text in settings if not text.startswith(("training.total_tokens", "lr_schedule="))]
        stages = {"only": {"axes": {"training.total_tokens": budgets}}}
        campaign(folder, "lr_schedule=wsd", *arguments, overrides=overrides, stages=stages)

    run("first", [1024])
    before = read_files("first")
    run("new", [1024, 2048], "--reuse", "first")
    run("scratch", [1024, 2048])
    assert ["trunk" in run.lineage[0] for run in scan(Path("new")) if not run.is_copy] == [True]
    assert read_decisions("new") == read_decisions("scratch")
    assert read_files("first") == before
