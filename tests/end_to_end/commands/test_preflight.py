"""The command preflight: what it would take, and all that stands in the way, before anything is started."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.commands.main import main
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError
from llama_c4.run.build import check_tuning, tuned_for
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tuning.records import RECORDS, add_record
from tests.campaign.slots import write_run


def test_a_run_that_can_start_is_told_with_its_targets_and_writes_nothing(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["preflight", *micro, "--rate", "224"]) == 0
    told = capsys.readouterr().out
    assert told.splitlines()[1].split()[:8] == ["run", "1", "3.6k", "2.2k", "224", "10", "s", "10"]
    assert "nothing stands in the way" in told and not list(tmp_path.iterdir())


def test_everything_that_stands_in_the_way_is_told_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("llama_c4.run.memory_fit.total_memory_bytes", lambda device: 2**34)  # whatever machine this is
    monkeypatch.setattr("llama_c4.campaign.preflight.shutil.disk_usage", lambda place: SimpleNamespace(free=2**34))
    large = ["model=500m", "runtime=cpu", "training.micro_batch_size=1024", "dynamics.updates=1", "data=markov"]
    large += ["training.batch_tokens=1048576", "dynamics.stored_dtype=float32"]
    place = [f"data.cache_dir={tmp_path / 'none'}", f"run.output_dir={tmp_path}", "runtime.tuned_for=another machine"]
    assert main(["preflight", *large, *place]) == 2
    told = capsys.readouterr().err
    for fault in ("4 faults", "found for another machine", "GiB on cpu", "make it with `llama-c4 prepare model=500m"):
        assert fault in told
    assert "run.output_dir: needs" in told and "make space" in told


def test_settings_that_were_tuned_elsewhere_are_refused_by_what_differs(micro: list[str], tmp_path: Path) -> None:
    config = compose_config(micro)
    here = tuned_for(config, runtime := build_runtime(config.runtime))
    tuned = compose_config([*micro, f"runtime.tuned_for='{here.replace('torch ', 'torch 0.')}'"])
    with pytest.raises(ConfigError, match=r"found for torch 0\.\S+, and this run is for torch \S+; tune again"):
        check_tuning(tuned, runtime)


def test_a_finished_run_is_refused_alone_and_passed_over_in_a_sweep(
    micro: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    write_run(compose_config([*micro, "optim.lr=1e-3", "run.name=a-0.001"]), 3.0)
    assert main(["preflight", *micro, "optim.lr=1e-3", "run.name=a-0.001"]) == 2
    assert "holds this very run, and it is finished" in capsys.readouterr().err
    words = [*(word for word in micro if not word.startswith("run.name=")), "run.name=a-${optim.lr}"]
    assert main(["preflight", "-m", *words, "optim.lr=1e-3,2e-3,3e-3"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split()[:2] == ["sweep", "2"]


def test_the_rate_of_a_benchmark_counts_for_the_same_machine_shape_and_settings(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    config = compose_config(micro)
    here = tuned_for(config, build_runtime(config.runtime))
    own, other = ({"training.micro_batch_size": size, "runtime.compile": False} for size in (3, 4))
    for settings, machine, rate in ((own, here, 448.0), (other, here, 1.0), (own, "another", 2.0)):
        result = {"status": "measured", "targets_per_second": rate, "tuned_for": machine}
        add_record(RECORDS, micro, settings, result)
    with RECORDS.open("ab") as file:
        file.write(b'{"benchmark": "tr')  # its writer was killed
    assert main(["preflight", *micro]) == 0
    assert "448" in capsys.readouterr().out.splitlines()[1]
    whole = ["training.total_tokens=1920", "training.epoch_tokens=1920"]
    assert main(["preflight", *micro, "topology=packed4_awc", "training.batch_tokens=192", *whole]) == 0
    assert "unknown" in capsys.readouterr().out.splitlines()[1]
    RECORDS.write_text("notes\n" + RECORDS.read_text())
    assert main(["preflight", *micro]) == 2
    assert "benchmarks.jsonl, line 1: is no record of a benchmark; remove the line" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_is_measured_where_that_is_wanted(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["preflight", "--measure", *micro]) == 0
    assert "a benchmark of such a run" in capsys.readouterr().out and RECORDS.is_file()


def test_a_run_too_large_to_be_measured_gets_its_way_out_and_all_else_that_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.run.memory_fit.total_memory_bytes", lambda _: 4 * 2**30)
    words = ["model=20m", "runtime.device=cpu"]
    assert main(["preflight", "--measure", *words]) == main(["preflight", *words]) == 2
    told = capsys.readouterr()
    assert told.out.count("rate: llama-c4 preflight --measure model=20m runtime.device=cpu runtime=cpu\n") == 2
    measured, plain = told.err.split("2 faults in the configuration:\n")[1:]
    assert measured == plain and "runtime=cpu sets 4" in plain and "`llama-c4 prepare model=20m" in plain
    assert not list(tmp_path.iterdir())


def test_a_campaign_is_looked_at_without_being_submitted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["preflight", "campaign_demo"]) == 2
    told = capsys.readouterr()
    assert [line.split()[0] for line in told.out.splitlines()[1:5]] == ["small", "middle", "large", "all"]
    assert "no token cache there" in told.err and not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["-m", "--measure", "optim.lr=1e-3,2e-3"], "--measure times the updates of one run"),
        (["--on", "slurm", "model=tiny"], "a sweep says it by hydra/launcher=slurm"),
    ],
)
def test_an_option_without_a_meaning_is_refused(
    words: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["preflight", *words]) == 2
    assert told in capsys.readouterr().err
