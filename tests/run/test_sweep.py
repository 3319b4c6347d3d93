"""Sweeps: all jobs are validated first, each equals the single run, and one failure does not stop the others."""

from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError, DataError, TrainingError
from llama_c4.config.identity import build_run_label
from llama_c4.launch.sweeps.sweep import run_sweep
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from tests.run.fake_training import Recorder, with_tokens


@pytest.fixture(autouse=True)
def _isolated_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", with_tokens)


@pytest.mark.slow
def test_each_job_equals_the_single_run() -> None:
    train = Recorder()
    assert run_sweep(["model=50m", "optim.lr=1e-3,2e-3", "run.on_finished=skip"], train=train) == 0
    assert train.seen == [
        compose_config(["model=50m", f"optim.lr={lr}", "run.on_finished=skip"]) for lr in (1e-3, 2e-3)
    ]


@pytest.mark.slow
def test_a_key_that_only_some_jobs_enable_is_null_in_the_others() -> None:
    jobs = plan_sweep(["parametrization=standard,mup,completep", "model.base_width=80,160", "+model.base_depth=4"])
    models = [job.config.model for job in jobs]
    assert [(model.parametrization, model.base_width, model.base_depth) for model in models] == [
        ("standard", None, None),
        *(("mup", width, None) for width in (80, 160)),
        *(("completep", width, 4) for width in (80, 160)),
    ]
    assert jobs[0].config == compose_config(["run.on_finished=skip"])
    with pytest.raises(ConfigError, match=r"model\.base_depth=4 has no effect"):
        plan_sweep(["parametrization=standard,mup", "model.base_width=80", "model.base_depth=4"])


@pytest.mark.slow
def test_sweep_writes_no_files_and_keeps_the_working_directory(tmp_path: Path) -> None:
    run_sweep(["optim.lr=1,2"], train=Recorder())
    assert list(tmp_path.rglob("*")) == [tmp_path / "outputs"] and Path.cwd() == tmp_path


@pytest.mark.slow
def test_number_like_names_stay_text_in_every_job() -> None:
    train = Recorder()
    run_sweep(["run.name=1E234,007", "logging.wandb.tags=[123e456,12e4567]"], train=train)
    assert [c.run.name for c in train.seen] == ["1E234", "007"]
    assert {c.logging.wandb.tags for c in train.seen} == {("123e456", "12e4567")}


@pytest.mark.slow
def test_each_list_is_one_sweep_value() -> None:
    train = Recorder()
    assert (
        run_sweep(["training.checkpoint_epochs=[1, 2],[1,3]", "training.checkpoint_policy=explicit"], train=train) == 0
    )
    assert [c.training.checkpoint_epochs for c in train.seen] == [(1, 2), (1, 3)]


@pytest.mark.slow
def test_each_per_worker_list_is_one_sweep_value() -> None:
    packed = ["topology=packed4_awc", "topology.num_workers=2", "training.micro_batch_size=64"]
    jobs = plan_sweep([*packed, "optim.lr=[1e-3,2e-3],[3e-3,4e-3],5e-3", "optim.beta1=[0.9,0.95]"])
    assert [job.config.optim.lr for job in jobs] == [(0.001, 0.002), (0.003, 0.004), 0.005]
    assert {job.config.optim.beta1 for job in jobs} == {(0.9, 0.95)}
    assert len({build_run_label(job.config) for job in jobs}) == 3


@pytest.mark.slow
def test_swept_topologies_set_their_recipes() -> None:
    jobs = plan_sweep(["topology=sync,packed4_awc,adaptive_consensus"])
    assert [job.config.topology.name for job in jobs] == ["sync", "one_peer_exponential", "one_peer_exponential"]
    assert [job.config.optim.lr for job in jobs] == [0.0056, 0.008, 0.0048]
    assert [job.config for job in jobs] == [
        compose_config([f"topology={choice}", "run.on_finished=skip"])
        for choice in ("sync", "packed4_awc", "adaptive_consensus")
    ]


@pytest.mark.slow
def test_nullable_section_can_be_swept() -> None:
    consensus = "topology.adaptive_consensus=null,{start_frac:0.5,p:1},{start_frac:0,p:2}"
    jobs = plan_sweep(["topology=packed4_awc", consensus, "topology.name=complete,one_peer_ring"])
    sections = [job.config.topology.adaptive_consensus for job in jobs[::2]]
    assert sections[0] is None and [(a.start_frac, a.p) for a in sections[1:]] == [(0.5, 1), (0, 2)]


@pytest.mark.slow
def test_sweep_skips_finished_runs_by_default() -> None:
    assert {job.config.run.on_finished for job in plan_sweep(["optim.lr=1,2"])} == {"skip"}
    assert {job.config.run.on_finished for job in plan_sweep(["optim.lr=1,2", "run.on_finished=restart"])} == {
        "restart"
    }


@pytest.mark.slow
def test_failed_jobs_are_named_and_the_others_run(capsys: pytest.CaptureFixture[str]) -> None:
    failures = {1.0: 1, 2.0: TrainingError("loss is nan"), 3.0: DataError("no cache"), 4.0: RuntimeError("a bug")}
    train = Recorder(failures)
    assert run_sweep(["optim.lr=1,2,3,4,5"], train=train) == 1
    summary = capsys.readouterr().err.split("4 of 5 jobs failed")[1]
    assert train.lrs == [1, 2, 3, 4, 5]
    for number, reason in enumerate(["exit code 1", "loss is nan", "no cache", "RuntimeError: a bug"]):
        assert f"job {number} (optim.lr={number + 1}): {reason}" in summary


@pytest.mark.slow
@pytest.mark.parametrize("code", [75, 130])
def test_a_signal_that_stops_a_job_stops_the_sweep_with_its_code(code: int) -> None:
    train = Recorder({2.0: code})
    assert run_sweep(["optim.lr=2,3"], train=train) == code and train.lrs == [2]


def test_invalid_job_rejects_the_sweep_before_any_job_runs() -> None:
    train = Recorder()
    with pytest.raises(ConfigError) as caught:
        run_sweep(["optim.lr=1,-1,nan", "runtime.treads=2"], train=train)
    text = str(caught.value)
    assert train.seen == [] and "job 1 (optim.lr=-1): optim.lr=-1:" in text and "job 2 (optim.lr=nan)" in text
    assert text.count("runtime.treads=2") == 1 and "every job: runtime.treads=2" in text


def test_error_shows_an_interpolation_as_it_was_typed() -> None:
    override = "data.cache_dir=${oc.env:LLAMA_C4_UNSET}/cache"
    with pytest.raises(ConfigError) as caught:
        run_sweep(["optim.lr=1,2", override], train=Recorder())
    assert f"every job: {override} has no value" in str(caught.value)


@pytest.mark.slow
def test_an_error_of_many_jobs_starts_with_its_reason() -> None:
    with pytest.raises(ConfigError) as caught:
        run_sweep(["optim.lr=1,-1", "runtime.seed=1,2,3,4"], train=Recorder())
    (message,) = caught.value.messages
    assert message.startswith("optim.lr=-1:") and "4 of 8" in message


def test_checkpoint_epoch_beyond_the_run_rejects_the_sweep() -> None:
    train = Recorder()
    with pytest.raises(ConfigError, match=r"job 1 .*checkpoint_epochs=\[500\]"):
        run_sweep(["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[1],[500]"], train=train)
    assert train.seen == []


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        (["optim.lr=1,2", "run.name=same"], "run.name='same-${optim.lr}'"),
        (["optim=adamw,muon", "optim.lr=1,2", "run.name=same"], "run.name='same-${optim.name}-${optim.lr}'"),
        (["optim=adamw,adamw_b2_099", "run.name=same"], "run.name='same-${optim.beta2}'"),
        (["optim.lr=1,2", "run.name=a,b"], "run.name='a-${optim.lr}'"),
        (["optim.lr=1,1.0", "run.name=same"], "same run"),
    ],
)
def test_jobs_that_would_share_a_folder_are_rejected(overrides: list[str], reason: str) -> None:
    with pytest.raises(ConfigError, match=r"share .*run folder") as caught:
        plan_sweep(overrides)
    assert reason in str(caught.value)


def test_run_name_may_interpolate_swept_keys() -> None:
    jobs = plan_sweep(["optim.lr=1e-3,2e-3", "run.name=same-${optim.lr}"])
    assert [job.config.run.name for job in jobs] == ["same-0.001", "same-0.002"]


@pytest.mark.slow
def test_jobs_of_one_recipe_get_name_suffixes() -> None:
    jobs = plan_sweep(["runtime.threads=1,2"])
    label = build_run_label(compose_config([]))
    assert [job.config.run.name for job in jobs] == [f"{label}-runtime.threads_1", f"{label}-runtime.threads_2"]


@pytest.mark.slow
def test_sweep_without_axes_has_one_job() -> None:
    train = Recorder()
    assert run_sweep([], train=train) == 0 and len(train.seen) == 1


def test_the_advice_on_a_shared_sweep_subdir_separates_the_runs():
    axes = ["optim.lr=0.1,0.2", "optim.weight_decay=0,1"]
    with pytest.raises(ConfigError) as caught:
        plan_sweep([*axes, "hydra.sweep.subdir=lr${optim.lr}"])
    advice = str(caught.value).split("'")[1]
    assert advice.startswith("hydra.sweep.subdir=")
    assert len({job.config.run.name for job in plan_sweep([*axes, advice])}) == 4
