"""Evaluate models on a list of tasks, with the prompts and seeds of `lm_eval.simple_evaluate`."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import lm_eval
import numpy as np
from lm_eval.defaults import DEFAULT_OTHER_SEED, DEFAULT_RANDOM_SEED

from llama_c4.analysis.tasks.catalog import load_tasks
from llama_c4.analysis.tasks.harness_model import HarnessModel
from llama_c4.analysis.tasks.items import build_items, build_scores
from llama_c4.config.errors import ConfigError, DataError, DivergedError, TrainingError, UserError
from llama_c4.log import get_logger
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.studies.results.task_results import Item, TaskResult, compute_digest, compute_items_digest
from llama_c4.trainer.full_batch import compute_weights_digest

logger = get_logger(__name__)

_SCORING_KEYS = ("output_type", "num_fewshot", "metric_list", "filter_list", "process_results", "repeats")
"""The task settings that affect scores without changing documents or prompts."""


class TaskSuite:
    """Tasks with their datasets, loaded once for any number of models. The global generators are left unchanged.

    Args:
        names: As for `load_tasks`, like `include_paths`.
        limit: Items per task, or their fraction if it is below 1.
        num_fewshot: Examples in each prompt; None uses each task's default.
    Raises:
        UserError: A task cannot be loaded, or is not supported.
    """

    def __init__(
        self, names: Sequence[str], include_paths: Sequence[str], *, limit: float | None, num_fewshot: int | None
    ) -> None:
        with _use_harness_seeds():
            self._entries, self._limit = load_tasks(names, include_paths), limit
        for entry, loaded in self._entries.items():
            for name, task in loaded["tasks"].items():
                if getattr(task, "MULTIMODAL", False):
                    raise ConfigError(f"--tasks {name}: needs images or audio, but the model reads only text.")
                if getattr(task, "UNSAFE_CODE", False):
                    raise ConfigError(
                        f"--tasks {name}: executes generated code. In a sandbox, pass llama_c4.load_harness_model(RUN) "
                        "to lm_eval.simple_evaluate with confirm_run_unsafe_code=True."
                    )
                default = task.get_config("num_fewshot")
                task.set_config("num_fewshot", (default or 0) if num_fewshot is None or default == 0 else num_fewshot)
            if num_fewshot and not all(task.get_config("num_fewshot") for task in loaded["tasks"].values()):
                logger.warning(f"--num_fewshot {num_fewshot}: {entry} sets num_fewshot to 0, which takes precedence.")

    @property
    def digest(self) -> str:
        """A hash of the tasks' definitions and documents."""
        tasks = [task for loaded in self._entries.values() for task in loaded["tasks"].values()]
        return compute_digest([(task.dump_config(), list(task.eval_docs)) for task in tasks])

    def evaluate(self, model: HarnessModel, worker: int | None) -> Iterator[tuple[TaskResult, list[Item]]]:
        """Yield the result and the items of each task or group as soon as it is finished.

        Args:
            worker: The packed worker whose weights the model holds, which the results record.
        Raises:
            DataError: A task fails on one of its documents.
            DivergedError: The model's output is not finite.
        """
        run = model.run
        weights = compute_weights_digest(run.language_model.state_dict())
        weights_digest = compute_digest([weights, run.config.model, run.tokenizer.fingerprint, model.tok_encode("")])
        for name, loaded in self._entries.items():
            tasks, model.num_merged_spaces = loaded["tasks"], 0
            items, harness_scores = self._run_harness(name, loaded, model)
            configs = {task: [tasks[task].VERSION, *map(tasks[task].get_config, _SCORING_KEYS)] for task in tasks}
            scores = build_scores(loaded, items, harness_scores)
            result = TaskResult(
                name=name,
                model=str(run.path),
                checkpoint=None if run.state is None else run.path.name,
                update=None if run.state is None else run.state.position.update,
                worker=worker,
                weights_digest=weights_digest,
                context_length=model.max_length,
                precision=run.runtime.precision,
                harness_version=lm_eval.__version__,
                num_fewshot=max(task.get_config("num_fewshot") for task in tasks.values()),
                num_items=len(items),
                config_digest=compute_digest(
                    [configs, [(score.task, score.metric, score.weights) for score in scores]]
                ),
                items_digest=compute_items_digest(items),
                scores=scores,
                merged_spaces=model.num_merged_spaces > 0,
            )
            yield result, items

    def _run_harness(self, name: str, loaded: dict[str, Any], model: HarnessModel) -> tuple[list[Item], Any]:
        tasks, items = loaded["tasks"], []
        for task in tasks.values():
            task.set_fewshot_seed(DEFAULT_OTHER_SEED)
        try:
            with _use_harness_seeds():
                output = lm_eval.evaluate(lm=model, task_dict=loaded, limit=self._limit, bootstrap_iters=0)
                for task_name in sorted(tasks):
                    items += build_items(task_name, tasks[task_name], output["samples"][task_name], model.truncated)
            return items, output["results"]
        except DivergedError as error:
            raise DivergedError(f"{model.run.path}: {error}") from error
        except (UserError, TrainingError):
            raise
        except Exception as error:  # a task's templates and code run on every document, and raise unrelated types
            reason = f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
            hint = "Lower --batch_size." if "memory" in reason.lower() else "Check the task's definition and data."
            raise DataError(f"--tasks {name}: the evaluation failed ({reason}). {hint}") from error


@contextmanager
def _use_harness_seeds() -> Iterator[None]:
    """Seed the global generators as the harness does, because some tasks shuffle with them, and then restore them."""
    with fork_global_generators(DEFAULT_OTHER_SEED, "tasks"):
        random.seed(DEFAULT_RANDOM_SEED)
        np.random.seed(DEFAULT_OTHER_SEED)  # noqa: NPY002 (the global generator is intended)
        yield
