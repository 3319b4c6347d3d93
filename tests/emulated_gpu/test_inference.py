"""A Hugging Face checkpoint generates, is scored on tasks and is fine-tuned on a GPU as on the CPU."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.run.loading.inference import load_with_overrides
from tests.analysis.tasks.local_tasks import build_rows, read_items, write_task
from tests.command_line import quiet_environment
from tests.emulated_gpu.comparison import TOLERANCES, Gpus, assert_exit, measure_difference, train_on_gpus
from tests.end_to_end.pretrained.tiny_model import folder

__all__ = ["folder"]  # a fixture

pytestmark = pytest.mark.slow

TEXT = "the cat sat on the mat"


def generate_and_score(_: object, path: Path, device: str) -> tuple[list[str], float]:
    run = load_with_overrides(path, None, [f"runtime.device={device}", "runtime.precision=float32"])
    assert {parameter.device.type for parameter in run.model.parameters()} == {device}
    return [run.generate(TEXT, tokens=12, temperature=temperature) for temperature in (0, 1)], run.loss(TEXT)


def test_generated_text_and_its_loss_match_the_cpu(gpus: Gpus, folder: Path) -> None:
    ((generated, loss),) = gpus(1).call_on_ranks(1, generate_and_score, folder, "cuda")
    expected, expected_loss = generate_and_score(None, folder, "cpu")
    assert generated == expected and len({TEXT, *expected}) == 3
    assert loss == pytest.approx(expected_loss, rel=TOLERANCES["float32"])


def test_task_responses_match_the_cpu(gpus: Gpus, folder: Path, tmp_path: Path) -> None:
    pytest.importorskip("lm_eval")
    tasks = [
        str(write_task(tmp_path / "tasks", name, name, build_rows()[-3:])) for name in ("quiz", "pages", "writing")
    ]
    args = ["evaluate", str(folder), "runtime.precision=float32", "runtime.compile=false", "--tasks", ",".join(tasks)]
    environment = quiet_environment() | {"HF_DATASETS_CACHE": str(tmp_path / "datasets")}
    process = gpus(1).start_function(evaluate_on_both_devices, args, environment=environment, cwd=tmp_path)
    assert process.wait() == 0, process.output()[1]
    actual, expected = read_items(tmp_path / "cuda"), read_items(tmp_path / "cpu")
    assert actual.keys() == expected.keys() and len(expected) == 9
    for key, item in expected.items():
        for response, expected_response in zip(actual[key]["responses"], item["responses"], strict=True):
            if isinstance(response, str):
                assert response == expected_response
            else:
                assert response == pytest.approx(expected_response, rel=TOLERANCES["float32"])


def evaluate_on_both_devices(args: list[str]) -> int:
    """Use one process, because importing the harness takes longer than both evaluations."""
    for device in ("cpu", "cuda"):
        assert main([*args[:2], f"runtime.device={device}", *args[2:], "--output_path", device]) == 0
        assert (torch.cuda.max_memory_allocated() > 0) == (device == "cuda")
    return 0


def test_fine_tuning_on_two_gpus_matches_the_cpu(
    gpus: Gpus, toy: list[str], reference: Callable[..., Path], folder: Path, tmp_path: Path
) -> None:
    overrides = [f"training.init_from={folder}", "model.context_length=16"]
    assert_exit(train_on_gpus(gpus(2), 2, [*toy, *overrides]))
    assert measure_difference(tmp_path / "run", reference(*overrides)) <= TOLERANCES["float32"]
