"""The autotuner: candidate selection and the `runtime=tuned` preset."""

import json
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
import yaml
from torch.utils._python_dispatch import TorchDispatchMode

from llama_c4.commands.main import main
from llama_c4.config import conf_files
from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import should_compile
from llama_c4.run.build import check_tuning
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tools.parity.cases import TOLERANCES
from llama_c4.tools.parity.runner import trace_losses
from llama_c4.tools.profiling import tuner
from llama_c4.tools.profiling.figures import render_tuning_figure
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.records import CandidateResult, get_machine_settings
from llama_c4.tools.profiling.timed_run import measure_matmul_flops
from llama_c4.tools.profiling.tuner import run_benchmark, run_candidate
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.tools.profiling.timed_runs import SMALLEST, TUNABLE_BUDGET

PROTOCOL = TimingProtocol(warmup=1, windows=3, updates=1, use_real_data=False, limit_seconds=600)


def measured(
    settings: tuner.Settings, rate: float, memory_share: float | None = 0.1, retries: int = 0
) -> CandidateResult:
    memory = {"memory_share": memory_share, "allocation_retries": retries}
    fields = {"status": "measured", "targets_per_second": rate, "environment": {"device": "cpu"}}
    return CandidateResult(settings, fields | memory)


def assume_defaults(config: RunConfig, protocol: TimingProtocol = PROTOCOL) -> Result:
    """Stand in for `resolve_defaults`, which starts a process, on a machine that has enough memory."""
    device = "cuda" if config.runtime.device == "cuda" else "cpu"
    settings = get_machine_settings(config) | {"runtime.compile": should_compile(config.runtime, device)}
    return {"device": device, "machine_settings": settings, "is_memory_measured": False}


def tune(overrides: list[str], protocol: TimingProtocol, **options: Any) -> CandidateResult:
    return tuner.tune(overrides, protocol, defaults=assume_defaults(compose_config(overrides)), **options)


def read_preset_overrides(conf: Path) -> list[str]:
    """Read the preset's settings as overrides."""
    saved = yaml.safe_load((conf / "runtime/tuned.yaml").read_text())
    groups = ("runtime", "training", "evaluation")
    return [f"{g}.{key}={value}".replace("=None", "=null") for g in groups for key, value in saved[g].items()]


@pytest.mark.slow
def test_fastest_settings_become_a_preset_that_other_shapes_reject(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(tuner, "list_tuned_paths", lambda: [tmp_path / "runtime" / "tuned.yaml"])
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
    tuned = [format_override("runtime.tuned_for", saved["runtime"]["tuned_for"]), "training.batch_tokens=128"]
    config = compose_config([*SMALLEST, *tuned])
    with pytest.raises(ConfigError, match=r"(?s)\b64 targets.*\b128\b"):
        check_tuning(config, build_runtime(config.runtime))


@pytest.mark.slow
def test_too_slow_candidate_fails_early() -> None:
    limited = TimingProtocol(warmup=1, windows=3, updates=10**8, use_real_data=False, limit_seconds=600)
    result = run_candidate(SMALLEST, {}, limited).result
    assert result["status"] == "settings" and "--updates" in result["reason"]


@pytest.mark.slow
def test_candidate_above_memory_limit_is_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuner, "LARGEST_MEMORY_SHARE", 1e-6)
    result = run_candidate(SMALLEST, {}, PROTOCOL).result
    assert result["status"] == "host_memory" and "; not started" in result["reason"]


@pytest.mark.slow
def test_fastest_candidate_within_memory_limit_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    rates = {4: (10.0, 0.5), 8: (30.0, 0.95), 16: (20.0, 0.9), 32: (30.0, 0.8, 1)}

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: TimingProtocol) -> CandidateResult:
        if settings["runtime.compile"]:
            return CandidateResult(settings, {"status": "compiler", "reason": "there is none"})
        return measured(settings, *rates[settings["training.micro_batch_size"]])

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    results: list[CandidateResult] = []
    overrides = [*SMALLEST, "training.batch_tokens=512"]
    best = tune(overrides, PROTOCOL, tune_extra_settings=False, budget_minutes=1, on_result=results.append)
    assert best.settings["training.micro_batch_size"] == 16 and len(results) == 8


@pytest.mark.slow
def test_overrides_and_recipe_micro_batches_are_not_varied(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[list[str]] = []

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: TimingProtocol) -> CandidateResult:
        compose_config(overrides)  # rejects a key that is set twice
        tried.append([f"{key}={value}" for key, value in settings.items()])
        return measured(settings, 1.0)

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    explicit = [*SMALLEST, "training.batch_tokens=256", "training.micro_batch_size=8", "runtime.compile=false"]
    packed = [*SMALLEST, "training.batch_tokens=256", "training.micro_batch_size=4", "topology=packed4_awc"]
    full_batch = [*SHAPE, *DATA, "trainer=full_batch", "data.fixed_tokens=512"]
    for overrides in (explicit, packed, full_batch):
        tune(overrides, PROTOCOL, tune_extra_settings=False, budget_minutes=1, on_result=lambda tried: None)
    assert tried == [
        ["training.micro_batch_size=8", "runtime.compile=False"],
        ["training.micro_batch_size=4", "runtime.compile=False"],
        ["training.micro_batch_size=4", "runtime.compile=True"],
        ["training.micro_batch_size=16", "runtime.compile=False"],
        ["training.micro_batch_size=16", "runtime.compile=True"],
    ]


@pytest.mark.slow
def test_preset_contains_all_machine_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(tuner, "list_tuned_paths", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    monkeypatch.setattr(tuner, "measure_runs", lambda runs, protocol: {"run": {"tuned_for": "here"}})
    overrides = ["model=20m", "runtime=cpu", "runtime.threads=3", "runtime.attention=math"]
    settings = {"training.micro_batch_size": 4, "runtime.compile": False}
    result = run_candidate(overrides, settings, PROTOCOL).result["machine_settings"]
    tuner.save_preset(result | settings, throughput=1.0, command="benchmark")
    saved = read_preset_overrides(tmp_path)
    tuned = compose_config(["model=20m", *saved])
    trained, expected = get_machine_settings(tuned), get_machine_settings(compose_config(overrides))
    assert trained == expected | {"runtime.compile": False}
    assert tuned.evaluation.batch_size == 8 and not any("seed" in item for item in saved)


@pytest.mark.slow
def test_preset_falls_back_to_user_config_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(conf_files.os, "access", lambda *_: False)
    conf_files.group_choices.cache_clear()
    path = tuner.save_preset({"runtime.threads": 3}, throughput=1.0, command="benchmark")
    assert path == tmp_path / ".config/llama-c4/runtime/tuned.yaml"
    assert compose_config(["runtime=tuned"]).runtime.threads == 3
    conf_files.group_choices.cache_clear()


@pytest.mark.slow
def test_preset_changes_results_only_by_rounding(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(tuner, "list_tuned_paths", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    recipe = [*SHAPE, *DATA, *BUDGET, "runtime=cpu", "runtime.threads=1"]
    others = {"attention": "math", "loss": "chunked", "optimizer_kernel": "foreach"}
    settings = get_machine_settings(compose_config(recipe)) | {f"runtime.{key}": value for key, value in others.items()}
    tuner.save_preset(settings | {"training.micro_batch_size": 8}, throughput=1.0, command="benchmark")
    tuned = trace_losses(compose_config([*SHAPE, *DATA, *TUNABLE_BUDGET, *read_preset_overrides(tmp_path)]))
    differences = tuned.compute_differences(trace_losses(compose_config(recipe)))
    assert any(differences) and all(
        d <= tolerance for d, tolerance in zip(differences, TOLERANCES["float32"], strict=True)
    )


@pytest.mark.slow
def test_suggested_command_keeps_the_recipe() -> None:
    overrides = ["model=20m", "training.batch_tokens=65536", "runtime=cpu", "runtime.threads=2"]
    tuned_overrides = tuner.build_tuned_overrides(overrides)
    assert tuned_overrides == ["model=20m", "training.batch_tokens=65536", "runtime.precision=float32", "runtime=tuned"]
    tuned_config = compose_config([*tuned_overrides[:-1], "runtime=auto"])
    assert recipe_identity(tuned_config) == recipe_identity(compose_config(overrides))


def test_best_candidate_must_also_win_the_rerun(monkeypatch: pytest.MonkeyPatch) -> None:
    def tried(size: int, compiled: bool, rate: float) -> CandidateResult:
        return measured({"training.micro_batch_size": size, "runtime.compile": compiled}, rate)

    fastest, baseline = tried(4, True, 12.0), tried(8, False, 10.0)
    overrides = [*SMALLEST, "training.batch_tokens=128"]
    for windows, expected in (([9.0, 11.0, 9.0], baseline), ([11.0, 11.0, 9.0], fastest)):
        again = {"best": {"windows": windows}, "baseline": {"windows": [10.0] * 3}}
        results = {name: {"status": "measured", **result} for name, result in again.items()}
        monkeypatch.setattr(tuner, "measure_runs", lambda runs, protocol, results=results: results)
        written: list[CandidateResult] = []
        assert tuner.confirm_best(fastest, baseline, overrides, PROTOCOL, write=written.append) is expected
        assert [tried.settings for tried in written] == [fastest.settings, baseline.settings]


@pytest.mark.slow
def test_an_interrupted_search_keeps_the_best_so_far(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    rates = iter((10.0, 20.0))

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: TimingProtocol) -> CandidateResult:
        if (rate := next(rates, None)) is None:
            raise KeyboardInterrupt
        fields = {"batch_tokens": 512, "tuned_for": "here", "machine_settings": {}, "peak_memory_bytes": None}
        fields |= {"utilization": 0.5, "start_seconds": 1.0, "compile_seconds": 0.0, "recompilations": 0}
        return CandidateResult(settings, measured(settings, rate).result | fields)

    (tmp_path / "runtime").mkdir()
    monkeypatch.setattr(tuner, "list_tuned_paths", lambda: [tmp_path / "runtime" / "tuned.yaml"])
    monkeypatch.setattr(tuner, "run_candidate", candidate)
    monkeypatch.setattr(tuner, "resolve_defaults", assume_defaults)
    options = {
        "tune_extra_settings": False,
        "budget_minutes": 1,
        "records": tmp_path / "benchmarks.jsonl",
        "profile": None,
    }
    assert run_benchmark([*SMALLEST, "training.batch_tokens=512"], PROTOCOL, **options) == 130
    assert "micro_batch_size: 4" in (tmp_path / "runtime/tuned.yaml").read_text(), "the second one"


@pytest.mark.parametrize(
    ("baseline", "saved_size"),
    [
        (measured({}, 30.0).result, 8),
        (measured({}, 30.0, memory_share=0.95).result, None),
        ({"status": "time_out", "reason": "slow"}, None),
        ({"status": "device_memory", "reason": "full"}, 16),
    ],
)
def test_search_starts_with_the_settings_of_training_and_saves_nothing_slower(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, baseline: Result, saved_size: int | None
) -> None:
    tried: list[tuple[Any, ...]] = []
    saved_sizes: list[int] = []

    def candidate(overrides: list[str], settings: tuner.Settings, protocol: TimingProtocol) -> CandidateResult:
        tried.append(tuple(settings.values()))
        return CandidateResult(settings, baseline) if len(tried) == 1 else measured(settings, 10.0)

    def save(best: CandidateResult, *_: object) -> None:
        saved_sizes.append(best.settings["training.micro_batch_size"])

    fitted = {"training.micro_batch_size": 8, "runtime.compile": True, "runtime.batch_workers": "auto"}
    defaults = {"device": "cuda", "machine_settings": fitted, "is_memory_measured": False}
    monkeypatch.setattr(tuner, "resolve_defaults", lambda *_: defaults)
    monkeypatch.setattr(tuner, "run_candidate", candidate)
    monkeypatch.setattr(tuner, "format_result", lambda tried: "")
    monkeypatch.setattr(tuner, "_save_best", save)
    overrides = [*SHAPE, *DATA, "training.batch_tokens=256"]
    records = tmp_path / "benchmarks.jsonl"
    with nullcontext() if saved_size else pytest.raises(TrainingError, match="micro_batch_size=8"):
        run_benchmark(overrides, PROTOCOL, tune_extra_settings=False, budget_minutes=1, records=records, profile=None)
    assert tried == [(8, True), (16, True), (4, True), (8, False), (16, False), (4, False)]
    assert saved_sizes == ([saved_size] if saved_size else [])


def test_user_code_is_not_tried_above_its_measured_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: measured(settings, 1.0))
    fitted = {"training.micro_batch_size": 8, "runtime.compile": False}
    defaults = {"device": "cuda", "machine_settings": fitted, "is_memory_measured": True}
    results: list[CandidateResult] = []
    overrides = [*SMALLEST, "training.batch_tokens=512", "runtime.compile=false"]
    tuner.tune(
        overrides, PROTOCOL, defaults=defaults, tune_extra_settings=False, budget_minutes=1, on_result=results.append
    )
    assert [tried.settings["training.micro_batch_size"] for tried in results] == [8, 4]


def test_exhausted_budget_is_reported() -> None:
    with pytest.raises(TrainingError, match=r"--budget-minutes 1e-09"):
        tune(SMALLEST, PROTOCOL, tune_extra_settings=False, budget_minutes=1e-9, on_result=print)


def test_data_parallel_run_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"runtime\.processes=2"):
        tune([*SMALLEST, "runtime.processes=2"], PROTOCOL, tune_extra_settings=False, budget_minutes=1, on_result=print)


@pytest.mark.slow
def test_budget_reserves_time_for_rerun_and_reports_skipped_candidates(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    now, limits = [0.0], list[float]()

    def fake_measure_runs(runs: dict[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
        """Each run takes ten seconds and is faster than the previous runs."""
        now[0] += 10 * len(runs)
        limits.append(protocol.limit_seconds)
        return {name: measured({}, now[0]).result | {"windows": [1.0]} for name in runs}

    monkeypatch.setattr(tuner.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(tuner, "measure_runs", fake_measure_runs)
    monkeypatch.setattr(tuner, "resolve_defaults", assume_defaults)
    monkeypatch.setattr(tuner, "format_result", lambda tried: "")
    monkeypatch.setattr(tuner, "_save_best", lambda *_: None)
    options = {
        "tune_extra_settings": False,
        "budget_minutes": 1,
        "records": tmp_path / "benchmarks.jsonl",
        "profile": None,
    }
    assert run_benchmark([*SMALLEST, "training.batch_tokens=512"], PROTOCOL, **options) == 0
    assert limits == [60, 20, 20], "two candidates, then the rerun"
    output = capsys.readouterr().out
    assert output.startswith("8 candidates") and "1 min" in output.splitlines()[0]
    assert "6 other candidates" in output and "--budget-minutes=1" in output and "1.00x" in output


@pytest.mark.slow
def test_utilization_reference_times_only_matmuls(tmp_path: Path) -> None:
    class Operations(TorchDispatchMode):
        names: ClassVar[list[str]] = []

        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.names.append(function.overloadpacket.__name__)
            return function(*args, **(kwargs or {}))

    config = compose_config([*SMALLEST, "runtime.precision=bfloat16"])
    runtime = build_runtime(config.runtime)
    with Operations() as seen:
        assert measure_matmul_flops(runtime, seconds=0.01) > 0
    timed = seen.names[seen.names.index("mm") :]
    assert set(timed) == {"mm"} and len(timed) > 1


@pytest.mark.slow
def test_figure_handles_rejected_candidates_and_unknown_memory() -> None:
    def tried(size: int, compiled: bool, **result: object) -> CandidateResult:
        settings = {"training.micro_batch_size": size, "runtime.compile": compiled}
        return CandidateResult(settings, measured(settings, 10.0).result | result)

    large = {"memory_share": 0.95, "peak_memory_bytes": 2**30}
    rejected = [tried(8, True, status="compiler"), tried(8, False, status="time_out"), tried(16, False, **large)]
    for candidates in ([tried(4, False, peak_memory_bytes=2**20), *rejected], [tried(4, True, peak_memory_bytes=None)]):
        assert render_tuning_figure(candidates).startswith(b"\x89PNG")


@pytest.mark.slow
def test_extra_setting_is_kept_only_above_min_speedup(monkeypatch: pytest.MonkeyPatch) -> None:
    def candidate(overrides: list[str], settings: tuner.Settings, protocol: TimingProtocol) -> CandidateResult:
        gains = {"chunked": 1.1, "plain": 1.01, None: 1.0}
        return measured(settings, 100 * gains[settings.get("runtime.loss")])

    monkeypatch.setattr(tuner, "run_candidate", candidate)
    results: list[CandidateResult] = []
    open_device = [item for item in SMALLEST if item != "runtime.device=cpu"]
    best = tune(open_device, PROTOCOL, tune_extra_settings=True, budget_minutes=1, on_result=results.append)
    assert best.settings["runtime.loss"] == "chunked" and "runtime.threads" not in best.settings
    for key, reason in {
        "runtime.attention": "a CPU has no other kernels",
        "runtime.batch_workers": "one model",
    }.items():
        assert not any(key in tried.settings for tried in results), reason


@pytest.mark.slow
def test_gpu_tries_kernels_and_graphs_except_current_settings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    on_a_gpu = {"device": "cuda:0", "compile_mode": "default", "cuda_graph": False}
    gpu_candidate = measured({}, 100.0)
    gpu_candidate = CandidateResult({}, {**gpu_candidate.result, "environment": on_a_gpu})
    monkeypatch.setattr(
        tuner, "run_candidate", lambda overrides, settings, protocol: replace(gpu_candidate, settings=settings)
    )
    results: list[CandidateResult] = []
    overrides = ["model=tiny", "runtime=gpu", "training.micro_batch_size=16"]
    tune(overrides, PROTOCOL, tune_extra_settings=True, budget_minutes=1, on_result=results.append)
    tried = {key: {t.settings[key] for t in results if key in t.settings} for t in results for key in t.settings}
    assert tried["runtime.cuda_graph"] == {True} and {"flash", "cudnn"} <= tried["runtime.attention"]
    assert tried["runtime.compile_mode"] and "default" not in tried["runtime.compile_mode"]
    assert "runtime.threads" not in tried
    on_a_gpu["compile_mode"], results = None, []  # an eager run has no compile mode to vary
    tune(
        [*overrides, "runtime.compile=false"],
        PROTOCOL,
        tune_extra_settings=True,
        budget_minutes=1,
        on_result=results.append,
    )
    assert results and not any("runtime.compile_mode" in t.settings for t in results)


@pytest.mark.slow
def test_packed_workers_are_tried_batched_and_sequentially(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: measured(settings, 100.0))
    results: list[CandidateResult] = []
    tune(
        [*SMALLEST, "topology=identity"], PROTOCOL, tune_extra_settings=True, budget_minutes=1, on_result=results.append
    )
    values = [tried.settings["runtime.batch_workers"] for tried in results if "runtime.batch_workers" in tried.settings]
    assert values == [True, False]


def test_unwritable_output_fails_before_measuring(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    bad_records = {"records": tmp_path / "file/benchmarks.jsonl", "profile": None}
    bad_profile = {"records": tmp_path / "benchmarks.jsonl", "profile": tmp_path / "file/profile"}
    for paths in (bad_records, bad_profile):
        with pytest.raises(TrainingError, match=r"file/(benchmarks\.jsonl|profile) cannot be written"):
            run_benchmark(SMALLEST, PROTOCOL, tune_extra_settings=False, budget_minutes=1, **paths)


def test_all_failure_reasons_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = {"status": "host_memory", "reason": "no space"}
    monkeypatch.setattr(tuner, "run_candidate", lambda overrides, settings, protocol: CandidateResult(settings, failed))
    with pytest.raises(TrainingError, match="host_memory: no space"):
        tune(SMALLEST, PROTOCOL, tune_extra_settings=False, budget_minutes=1, on_result=lambda tried: None)


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_missing_device_fails_before_first_candidate(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["benchmark", "model=tiny", "runtime=gpu"]) == 2
    output = capsys.readouterr()
    assert "candidate" not in output.out and "runtime.device=cuda" in output.err
