"""The tuner: candidates in processes of their own, the fastest saved as a preset that other runs refuse."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
import yaml
from torch.utils._python_dispatch import TorchDispatchMode

from llama_c4.commands.main import main
from llama_c4.config import conf_files
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import override
from llama_c4.parity.cases import ALLOWED
from llama_c4.parity.trace import trace_losses
from llama_c4.run.build import check_tuning
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tuning import preset, tuner
from llama_c4.tuning.figures import tuning_picture
from llama_c4.tuning.interleave import Result
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from llama_c4.tuning.records import Tried, machine_settings
from llama_c4.tuning.timed_run import product_rate
from llama_c4.tuning.tuner import run_benchmark, run_candidate, tune
from tests.end_to_end.conftest import BUDGET, DATA, SHAPE

OWN_BUDGET = [word for word in BUDGET if "micro_batch_size" not in word]  # which the tuner would not vary
SMALLEST = [*SHAPE, *DATA, *OWN_BUDGET, "runtime.device=cpu", "runtime.threads=1"]
PROTOCOL = Protocol(warmup=1, windows=3, updates=1, is_real=False, limit_seconds=600)


def measured(settings: tuner.Settings, rate: float, memory_share: float | None = 0.1, retries: int = 0) -> Tried:
    memory = {"memory_share": memory_share, "allocation_retries": retries}
    about = {"status": "measured", "targets_per_second": rate, "environment": {"device": "cpu"}}
    return Tried(settings, about | memory)


def saved_words(conf: Path) -> list[str]:
    """The settings of the preset, as they are typed."""
    saved = yaml.safe_load((conf / "runtime/tuned.yaml").read_text())
    groups = ("runtime", "training", "evaluation")
    return [f"{g}.{key}={value}".replace("=None", "=null") for g in groups for key, value in saved[g].items()]


@pytest.mark.slow
def test_the_fastest_settings_become_a_preset_that_another_run_refuses(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(preset, "tuned_files", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    monkeypatch.chdir(tmp_path)
    size = ["training.batch_tokens=64", "runtime.compile=false"]  # four sequences: one micro-batch size
    protocol = ["--warmup", "1", "--updates", "1", "--profile", "profile"]
    assert main(["benchmark", *SMALLEST, *size, *protocol]) == 0
    saved = yaml.safe_load(Path("runtime/tuned.yaml").read_text())
    assert saved["training"] == {"micro_batch_size": 4}
    record = json.loads(Path("outputs/benchmarks.jsonl").read_text().splitlines()[0])
    assert record["status"] == "measured" and len(record["windows"]) == 3 and 0 < record["utilization"] < 1
    assert json.loads(Path("profile/trace.json").read_text())["traceEvents"]
    assert "aten::mm" in Path("profile/operators.txt").read_text()
    assert Path("outputs/benchmark.png").read_bytes().startswith(b"\x89PNG")
    tuned = [override("runtime.tuned_for", saved["runtime"]["tuned_for"]), "training.batch_tokens=128"]
    config = compose_config([*SMALLEST, *tuned])
    with pytest.raises(ConfigError, match=r"was found for updates of 64 targets, and this run is for updates of 128"):
        check_tuning(config, build_runtime(config.runtime))


@pytest.mark.slow
def test_what_would_take_too_long_is_not_begun() -> None:
    limited = Protocol(warmup=1, windows=3, updates=10**8, is_real=False, limit_seconds=600)
    found = run_candidate(SMALLEST, {}, limited).result
    assert found["status"] == "settings" and "ask for fewer" in found["reason"]


@pytest.mark.slow
def test_what_is_estimated_to_take_too_much_memory_to_be_chosen_is_not_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuner, "LARGEST_MEMORY_SHARE", 1e-6)
    found = run_candidate(SMALLEST, {}, PROTOCOL).result
    assert found["status"] == "host_memory" and "; not started" in found["reason"]


def test_the_fastest_candidate_that_leaves_memory_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    rates = {4: (10.0, 0.5), 8: (30.0, 0.95), 16: (20.0, 0.9), 32: (30.0, 0.8, 1)}

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: Protocol) -> Tried:
        if settings["runtime.compile"]:
            return Tried(settings, {"status": "compiler", "reason": "there is none"})
        return measured(settings, *rates[settings["training.micro_batch_size"]])

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    told: list[Tried] = []
    overrides = [*SMALLEST, "training.batch_tokens=512"]
    best = tune(overrides, PROTOCOL, further=False, budget_minutes=1, tell=told.append)
    assert best.settings["training.micro_batch_size"] == 16 and len(told) == 8


def test_what_is_typed_is_not_varied_and_packed_workers_keep_their_micro_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[list[str]] = []

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: Protocol) -> Tried:
        compose_config(overrides)  # which refuses a key that is set twice
        tried.append([f"{key}={value}" for key, value in settings.items()])
        return measured(settings, 1.0)

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    typed = [*SMALLEST, "training.batch_tokens=256", "training.micro_batch_size=8", "runtime.compile=false"]
    packed = [*SMALLEST, "training.batch_tokens=256", "training.micro_batch_size=4", "topology=packed4_awc"]
    full_batch = [*SHAPE, *DATA, "trainer=full_batch", "data.fixed_tokens=512"]
    for overrides in (typed, packed, full_batch):
        tune(overrides, PROTOCOL, further=False, budget_minutes=1, tell=lambda tried: None)
    assert tried == [
        ["training.micro_batch_size=8", "runtime.compile=False"],
        ["training.micro_batch_size=4", "runtime.compile=False"],
        ["training.micro_batch_size=4", "runtime.compile=True"],
        ["training.micro_batch_size=16", "runtime.compile=False"],
        ["training.micro_batch_size=16", "runtime.compile=True"],
    ]


def test_the_preset_has_every_machine_setting_of_what_was_measured(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(preset, "tuned_files", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    monkeypatch.setattr(tuner, "measure_runs", lambda runs, protocol: {"it": {"tuned_for": "here"}})
    asked = ["model=20m", "runtime=cpu", "runtime.threads=3", "runtime.attention=math"]
    settings = {"training.micro_batch_size": 4, "runtime.compile": False}
    found = run_candidate(asked, settings, PROTOCOL).result["machine_settings"]
    preset.save_preset(found | settings, rate=1.0, command="benchmark")
    words = saved_words(tmp_path)
    tuned = compose_config(["model=20m", *words])
    trained, expected = machine_settings(tuned), machine_settings(compose_config(asked))
    assert trained == expected | {"runtime.compile": False}
    assert tuned.evaluation.batch_size == 8 and not any("seed" in word for word in words)


def test_a_preset_that_the_package_cannot_keep_lies_with_the_user_and_is_found_there(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(conf_files.os, "access", lambda *_: False)
    conf_files.group_choices.cache_clear()
    path = preset.save_preset({"runtime.threads": 3}, rate=1.0, command="benchmark")
    assert path == tmp_path / ".config/llama-c4/runtime/tuned.yaml"
    assert compose_config(["runtime=tuned"]).runtime.threads == 3
    conf_files.group_choices.cache_clear()


def test_a_run_with_the_preset_differs_by_the_rounding_of_other_kernels_alone(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(preset, "tuned_files", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    recipe = [*SHAPE, *DATA, *BUDGET, "runtime=cpu", "runtime.threads=1"]
    others = {"attention": "math", "loss": "chunked", "optimizer_kernel": "foreach"}
    found = machine_settings(compose_config(recipe)) | {f"runtime.{key}": value for key, value in others.items()}
    preset.save_preset(found | {"training.micro_batch_size": 8}, rate=1.0, command="benchmark")
    tuned = trace_losses(compose_config([*SHAPE, *DATA, *OWN_BUDGET, *saved_words(tmp_path)]))
    differences = tuned.differences(trace_losses(compose_config(recipe)))
    assert any(differences) and all(d <= most for d, most in zip(differences, ALLOWED["float32"], strict=True))


def test_the_command_that_trains_with_the_preset_keeps_the_recipe() -> None:
    asked = ["model=20m", "training.batch_tokens=65536", "runtime=cpu", "runtime.threads=2"]
    told = preset.words_with_preset(asked)
    assert told == ["model=20m", "training.batch_tokens=65536", "runtime.precision=float32", "runtime=tuned"]
    as_told = compose_config([*told[:-1], "runtime=auto"])
    assert recipe_identity(as_told) == recipe_identity(compose_config(asked))


def test_settings_that_were_only_lucky_do_not_replace_those_of_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def tried(size: int, compiled: bool, rate: float) -> Tried:
        return measured({"training.micro_batch_size": size, "runtime.compile": compiled}, rate)

    lucky, usual = tried(4, True, 12.0), tried(8, False, 10.0)
    overrides = [*SMALLEST, "training.batch_tokens=128"]
    assert tuner.usual_of([lucky, tried(8, True, 11.0), usual], compose_config(overrides)) is usual
    for windows, expected in (([9.0, 11.0, 9.0], usual), ([11.0, 11.0, 9.0], lucky)):
        again = {"best": {"windows": windows}, "usual": {"windows": [10.0] * 3}}
        results = {name: {"status": "measured", **result} for name, result in again.items()}
        monkeypatch.setattr(tuner, "measure_runs", lambda runs, protocol, results=results: results)
        written: list[Tried] = []
        assert tuner.second_round(lucky, usual, overrides, PROTOCOL, write=written.append) is expected
        assert [tried.settings for tried in written] == [lucky.settings, usual.settings]


def test_an_interrupted_search_keeps_the_best_so_far(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    rates = iter((10.0, 20.0))

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: Protocol) -> Tried:
        if (rate := next(rates, None)) is None:
            raise KeyboardInterrupt
        about = {"batch_tokens": 512, "tuned_for": "here", "machine_settings": {}, "peak_memory_bytes": None}
        about |= {"utilization": 0.5, "start_seconds": 1.0, "compile_seconds": 0.0, "recompilations": 0}
        return Tried(settings, measured(settings, rate).result | about)

    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(preset, "tuned_files", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    monkeypatch.setattr(tuner, "run_candidate", candidate)
    asked = {"further": False, "budget_minutes": 1, "records": tmp_path / "benchmarks.jsonl", "profile": None}
    assert run_benchmark([*SMALLEST, "training.batch_tokens=512"], PROTOCOL, **asked) == 130
    assert "micro_batch_size: 4" in (tmp_path / "runtime/tuned.yaml").read_text(), "the second one"


def test_a_time_that_is_over_before_the_first_candidate_is_told_as_such() -> None:
    with pytest.raises(TrainingError, match=r"--budget-minutes 1e-09 were over before the first; give it more"):
        tune(SMALLEST, PROTOCOL, further=False, budget_minutes=1e-9, tell=print)


def test_one_process_does_not_stand_for_several() -> None:
    with pytest.raises(ConfigError, match=r"runtime\.processes=2: one process is measured"):
        tune([*SMALLEST, "runtime.processes=2"], PROTOCOL, further=False, budget_minutes=1, tell=print)


def test_the_time_is_enough_for_the_comparison_too_and_what_it_was_too_short_for_is_told(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    now, limits = [0.0], list[float]()

    def in_turns(runs: dict[str, MeasuredRun], protocol: Protocol) -> dict[str, Result]:
        """Each takes ten seconds, and is faster than those before."""
        now[0] += 10 * len(runs)
        limits.append(protocol.limit_seconds)
        return {name: measured({}, now[0]).result | {"windows": [1.0]} for name in runs}

    monkeypatch.setattr(tuner.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(tuner, "measure_runs", in_turns)
    monkeypatch.setattr(tuner, "describe", lambda tried: "")
    monkeypatch.setattr(tuner, "_keep", lambda *_: None)
    asked = {"further": False, "budget_minutes": 1, "records": tmp_path / "benchmarks.jsonl", "profile": None}
    assert run_benchmark([*SMALLEST, "training.batch_tokens=512"], PROTOCOL, **asked) == 0
    assert limits == [60, 20, 20], "of two candidates, and of each in the comparison"
    told = capsys.readouterr().out
    assert told.startswith("8 candidates, each some updates long; 1 min 0 s at most for all")
    assert "6 other candidates not tried: --budget-minutes=1 is too short" in told and "in turns with" in told


def test_the_peak_that_utilization_refers_to_is_of_products_alone(tmp_path: Path) -> None:
    class Operations(TorchDispatchMode):
        names: ClassVar[list[str]] = []

        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.names.append(function.overloadpacket.__name__)
            return function(*args, **(kwargs or {}))

    config = compose_config([*SMALLEST, "runtime.precision=bfloat16"])
    runtime = build_runtime(config.runtime)
    with Operations() as seen:
        assert product_rate(runtime, seconds=0.01) > 0
    timed = seen.names[seen.names.index("mm") :]
    assert set(timed) == {"mm"} and len(timed) > 1


def test_there_is_a_picture_of_what_was_refused_and_of_a_system_that_tells_no_memory() -> None:
    def tried(size: int, compiled: bool, **result: object) -> Tried:
        settings = {"training.micro_batch_size": size, "runtime.compile": compiled}
        return Tried(settings, measured(settings, 10.0).result | result)

    large = {"memory_share": 0.95, "peak_memory_bytes": 2**30}
    refused = [tried(8, True, status="compiler"), tried(8, False, status="time_out"), tried(16, False, **large)]
    for found in ([tried(4, False, peak_memory_bytes=2**20), *refused], [tried(4, True, peak_memory_bytes=None)]):
        assert tuning_picture(found).startswith(b"\x89PNG")


def test_a_further_setting_is_kept_where_it_gains_more_than_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    def candidate(overrides: list[str], settings: tuner.Settings, protocol: Protocol) -> Tried:
        gains = {"chunked": 1.1, "plain": 1.01, None: 1.0}
        return measured(settings, 100 * gains[settings.get("runtime.loss")])

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    told: list[Tried] = []
    open_device = [word for word in SMALLEST if word != "runtime.device=cpu"]
    best = tune(open_device, PROTOCOL, further=True, budget_minutes=1, tell=told.append)
    assert best.settings["runtime.loss"] == "chunked" and "runtime.threads" not in best.settings
    for key, reason in {
        "runtime.attention": "a CPU has no other kernels",
        "runtime.batch_workers": "one model",
    }.items():
        assert not any(key in tried.settings for tried in told), reason


def test_a_gpu_has_kernels_and_graphs_to_try_and_what_it_has_already_is_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    on_a_gpu = {"device": "cuda:0", "compile_mode": "default", "cuda_graph": False}
    found = measured({}, 100.0)
    found = Tried({}, {**found.result, "environment": on_a_gpu})
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: replace(found, settings=settings))
    told: list[Tried] = []
    asked = ["model=tiny", "runtime=gpu", "training.micro_batch_size=16"]
    tune(asked, PROTOCOL, further=True, budget_minutes=1, tell=told.append)
    tried = {key: {t.settings[key] for t in told if key in t.settings} for t in told for key in t.settings}
    assert tried["runtime.cuda_graph"] == {True} and {"flash", "cudnn"} <= tried["runtime.attention"]
    assert tried["runtime.compile_mode"] and "default" not in tried["runtime.compile_mode"]
    assert "runtime.threads" not in tried
    on_a_gpu["compile_mode"], told = None, []  # where nothing is compiled there is no mode to choose
    tune([*asked, "runtime.compile=false"], PROTOCOL, further=True, budget_minutes=1, tell=told.append)
    assert told and not any("runtime.compile_mode" in t.settings for t in told)


def test_packed_workers_are_tried_in_one_product_and_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: measured(settings, 100.0))
    told: list[Tried] = []
    tune([*SMALLEST, "topology=identity"], PROTOCOL, further=True, budget_minutes=1, tell=told.append)
    found = [tried.settings["runtime.batch_workers"] for tried in told if "runtime.batch_workers" in tried.settings]
    assert found == [True, False]


def test_results_that_cannot_be_written_are_told_before_anything_is_measured(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    places = {"records": tmp_path / "file/benchmarks.jsonl", "profile": None}
    other = {"records": tmp_path / "benchmarks.jsonl", "profile": tmp_path / "file/profile"}
    for own in (places, other):
        with pytest.raises(TrainingError, match=r"file/.*: cannot be written"):
            run_benchmark(SMALLEST, PROTOCOL, further=False, budget_minutes=1, **own)


def test_where_nothing_could_be_measured_every_reason_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = {"status": "host_memory", "reason": "no space"}
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: Tried(settings, failed))
    with pytest.raises(TrainingError, match="host_memory: no space"):
        tune(SMALLEST, PROTOCOL, further=False, budget_minutes=1, tell=lambda tried: None)


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_a_device_that_is_not_there_is_told_before_the_first_candidate(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["benchmark", "model=tiny", "runtime=gpu"]) == 2
    told = capsys.readouterr()
    assert "candidate" not in told.out and "runtime.device=cuda" in told.err
