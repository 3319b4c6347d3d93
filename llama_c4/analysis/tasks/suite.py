"""Load the tasks that `--tasks` names, and evaluate models on them with the prompts and seeds of the harness."""

import glob
import logging
import random
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import lm_eval
import lm_eval.tasks
import numpy as np
from lm_eval.defaults import DEFAULT_OTHER_SEED, DEFAULT_RANDOM_SEED
from lm_eval.tasks import TaskManager
from lm_eval.tasks._index import TaskIndex
from lm_eval.tasks._yaml_loader import load_yaml

from llama_c4.analysis.tasks.harness_model import HarnessModel
from llama_c4.analysis.tasks.items import build_items, build_scores
from llama_c4.config.errors import ConfigError, DataError, DivergedError, TrainingError, UserError, did_you_mean
from llama_c4.log import get_logger
from llama_c4.results.runs.evaluations import Item, TaskResult, compute_digest, compute_items_digest
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.trainer.full_batch import compute_weights_digest

logger = get_logger(__name__)

_SCORING_KEYS = ("output_type", "num_fewshot", "metric_list", "filter_list", "process_results", "repeats")
"""The task settings that affect scores without changing documents or prompts."""
_BUILT_IN_FOLDER = Path(lm_eval.tasks.__file__).parent
_DEFINED_NAME = re.compile(r"""^["']?(?:task|group)["']?: *["']?([\w.-]+)""", re.MULTILINE)


class TaskSuite:
    """Tasks with their datasets, loaded once for any number of models. The global generators are left unchanged.

    Args:
        names: As for `_load_tasks`, like `include_paths`.
        limit: Items per task, or their fraction if it is below 1.
        num_fewshot: Examples in each prompt; None uses each task's default.
    Raises:
        UserError: A task cannot be loaded, or is not supported.
    """

    def __init__(
        self, names: Sequence[str], include_paths: Sequence[str], *, limit: float | None, num_fewshot: int | None
    ) -> None:
        with _use_harness_seeds():
            self._entries = _load_tasks(names, include_paths)
        self._limit = limit

        for entry, loaded in self._entries.items():
            for name, task in loaded["tasks"].items():
                if getattr(task, "MULTIMODAL", False):
                    raise ConfigError(f"--tasks {name}: needs images or audio, but the model reads only text.")
                if getattr(task, "UNSAFE_CODE", False):
                    raise ConfigError(
                        f"--tasks {name}: executes generated code. In a sandbox, pass llama_c4.load_harness_model(RUN) "
                        "to lm_eval.simple_evaluate with confirm_run_unsafe_code=True."
                    )

                # --num_fewshot replaces the task's own number, unless the task demands 0.
                task_fewshot = task.get_config("num_fewshot")
                if num_fewshot is None or task_fewshot == 0:
                    task.set_config("num_fewshot", task_fewshot or 0)
                else:
                    task.set_config("num_fewshot", num_fewshot)
            if num_fewshot and not all(task.get_config("num_fewshot") for task in loaded["tasks"].values()):
                logger.warning(f"--num_fewshot {num_fewshot}: {entry} sets num_fewshot to 0, which takes precedence.")

    @property
    def digest(self) -> str:
        """A hash of the tasks' definitions and documents."""
        contents = []
        for loaded in self._entries.values():
            for task in loaded["tasks"].values():
                contents.append((task.dump_config(), list(task.eval_docs)))
        return compute_digest(contents)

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
            tasks = loaded["tasks"]
            num_merged_before = model.num_merged_spaces
            items, harness_scores = self._run_harness(name, loaded, model)

            configs = {}
            for task_name, task in tasks.items():
                scoring_settings = [task.get_config(key) for key in _SCORING_KEYS]
                configs[task_name] = [task.VERSION, *scoring_settings]
            scores = build_scores(loaded, items, harness_scores)
            score_definitions = [(score.task, score.metric, score.weights) for score in scores]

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
                config_digest=compute_digest([configs, score_definitions]),
                items_digest=compute_items_digest(items),
                scores=scores,
                merged_spaces=model.num_merged_spaces > num_merged_before,
            )
            yield result, items

    def _run_harness(self, name: str, loaded: dict[str, Any], model: HarnessModel) -> tuple[list[Item], Any]:
        tasks = loaded["tasks"]
        for task in tasks.values():
            task.set_fewshot_seed(DEFAULT_OTHER_SEED)

        items: list[Item] = []
        try:
            with _use_harness_seeds():
                output = lm_eval.evaluate(lm=model, task_dict=loaded, limit=self._limit, bootstrap_iters=0)
                for task_name in sorted(tasks):
                    items += build_items(task_name, tasks[task_name], output["samples"][task_name], model.truncated)
            return items, output["results"]
        except DivergedError as error:
            raise DivergedError(f"{model.run.path}: {error}") from error
        except UserError, TrainingError:
            raise
        except Exception as error:  # a task's templates and code run on every document, and raise unrelated types
            message = " ".join(str(error).split())
            reason = f"{type(error).__name__}: {message[:400]}"
            hint = "Lower --batch_size." if "memory" in reason.lower() else "Check the task's definition and data."
            raise DataError(f"--tasks {name}: the evaluation failed ({reason}). {hint}") from error


@contextmanager
def _use_harness_seeds() -> Iterator[None]:
    """Seed the global generators as the harness does, because some tasks shuffle with them, and then restore them."""
    with fork_global_generators(DEFAULT_OTHER_SEED, "tasks"):
        random.seed(DEFAULT_RANDOM_SEED)
        np.random.seed(DEFAULT_OTHER_SEED)  # noqa: NPY002 (the global generator is intended)
        yield


def _load_tasks(names: Sequence[str], include_paths: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Load tasks and groups, downloading their datasets if necessary.

    Args:
        names: Tasks, groups, tags, wildcard patterns, YAML files or folders of YAML files.
        include_paths: Folders with more task definitions. They take precedence over the harness's own.
    Returns:
        The name of each task or group → the result of `TaskManager.load`. A tag stands for its tasks.
    Raises:
        ConfigError: A name is unknown, or a task file is invalid.
        DataError: A task or its dataset cannot be loaded.
    """
    files = {name: _find_files(name) for name in names}
    configs = {}
    for task_files in files.values():
        for file in task_files:
            configs[file] = _read_task_file(file)
    registered = [name for name in names if not files[name]]
    members: list[str] = []
    for config in configs.values():
        members.extend(_list_members(config))
    manager = _build_manager([*registered, *members], include_paths)

    # Expand patterns, tags and folders. A spec is the name of one task or group, or the path of its file.
    specs: list[str] = []
    for name in names:
        if files[name]:
            specs += map(str, files[name])
            continue

        matches = manager.match_tasks([name])
        if not matches:  # the name may be a folder
            files[name] = sorted(Path(name).glob("*.yaml"))
            if not files[name]:
                raise ConfigError(_describe_unknown_name(name, manager, include_paths))
            configs |= {file: _read_task_file(file) for file in files[name]}
            specs += map(str, files[name])
        for match in matches:
            if match in manager.all_tags:
                specs += sorted(manager.task_index[match].tags)
            else:
                specs.append(match)

    loaded = {}
    for name in _register_specs(specs, configs, manager):
        with _translate_errors(name):
            loaded[name] = manager.load([name])
        if not loaded[name]["tasks"]:
            raise ConfigError(f"--tasks {name}: the group has no tasks. List them under `task:`.")
    return loaded


@contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    """Turn any failure of a task's definition, code or dataset into a DataError."""
    try:
        yield
    except Exception as error:  # the harness, datasets, Jinja and the tasks' own code raise unrelated types
        reason = " ".join(str(error).split())[:400].rstrip(".")
        if isinstance(error, ImportError):
            hint = "Install the package that the task needs."
        elif isinstance(error, OSError):
            hint = (
                "A Hub dataset needs network access or a copy in the Hugging Face cache, and local data_files are "
                "relative to the working directory."
            )
        else:
            hint = "Check the task's definition and data."
        raise DataError(f"--tasks {name}: cannot load the task ({type(error).__name__}: {reason}). {hint}") from error


def _register_specs(specs: Sequence[str], configs: dict[Path, dict[str, Any]], manager: TaskManager) -> list[str]:
    """Add the specs that are files to the manager's index, and return the task or group name of each distinct spec."""
    sources: dict[str, str] = {}  # name → spec
    for spec in dict.fromkeys(specs):
        config = configs.get(Path(spec), {})
        # In a group's file, `task` lists the members. A spec that is not a file is already a name.
        name = config.get("group") or config.get("task") or spec
        if name in sources:
            raise ConfigError(f"--tasks: {sources[name]} and {spec} are both named {name}. Rename or remove one.")
        sources[name] = spec

    for name, spec in sources.items():
        if spec != name:  # the harness loads a group only from its index, where the group also finds its tasks
            manager.task_index.pop(name, None)
            TaskIndex.process_cfg(configs[Path(spec)], Path(spec).resolve(), manager.task_index)
    return list(sources)


def _find_files(name: str) -> list[Path]:
    if not name.endswith((".yaml", ".yml")):
        return []
    files = [name] if Path(name).is_file() else sorted(glob.glob(name))  # noqa: PTH207 (the pattern may be absolute)
    if not files:
        raise ConfigError(f"--tasks {name}: no such file. Check the path.")
    return list(map(Path, files))


def _read_task_file(path: Path) -> dict[str, Any]:
    try:
        config = load_yaml(path, resolve_func=False)
    except Exception as error:  # YAML syntax, encoding, or a missing include
        reason = " ".join(str(error).split())
        raise ConfigError(f"{path}: not a valid task file ({reason}). Correct it, and save it as UTF-8.") from error
    if not isinstance(config.get("group") or config.get("task"), str):
        raise ConfigError(f"{path}: expected a name under `task:` or `group:`. Add one.")
    return config


def _list_members(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names that a group refers to, including those in nested groups."""
    members = config.get("task")
    if not isinstance(members, list):
        return
    for member in members:
        if isinstance(member, Mapping):
            for key in ("task", "group"):
                name = member.get(key)
                if isinstance(name, str):
                    yield name
            yield from _list_members(member)
        else:
            yield str(member)


def _expand_groups(names: Sequence[str], index: dict[str, Any]) -> list[str]:
    """List the names, followed by the direct and indirect members of the groups among them that are in the index."""
    needed = list(names)
    for name in needed:  # grows by the members of groups
        if name in index:
            members = _list_members(index[name].cfg or {})
            needed += [member for member in members if member not in needed]
    return needed


def _build_manager(names: Sequence[str], include_paths: Sequence[str]) -> TaskManager:
    """Index only the built-in folders that mention the names, because parsing every task file is slow."""
    harness_logger = logging.getLogger("lm_eval.tasks._index")  # warns about duplicates among unrelated tasks
    level = harness_logger.level
    harness_logger.setLevel(logging.ERROR)
    try:
        has_wildcard = any(set(name) & set("*?[") for name in names)
        if has_wildcard:
            return TaskManager(include_path=list(include_paths))

        # A newly indexed group may have members in other folders, so repeat until no name is left to search for.
        folders: set[Path] = set()
        searched: set[str] = set()
        while True:
            manager = TaskManager(include_path=[*sorted(folders, reverse=True), *include_paths], include_defaults=False)
            index = manager.task_index
            needed = _expand_groups(names, index)
            tags = manager.all_tags if folders else ()  # a tag may have more tasks in other folders
            missing = {name for name in needed if name not in index or name in tags} - searched
            if not missing:
                return manager

            searched |= missing
            for name in missing:
                # Matches the name unless it is part of a longer name.
                word = re.compile(rf"{re.escape(name)}(?![\w-])(?<![\w-]{re.escape(name)})")
                folders |= {folder for folder, text in _read_built_in_folders().items() if word.search(text)}
    finally:
        harness_logger.setLevel(level)


@cache
def _read_built_in_folders() -> dict[Path, str]:
    """Return the text of the task files and templates in each built-in folder."""
    text_by_folder = {}
    for folder in _BUILT_IN_FOLDER.iterdir():
        if not folder.is_dir():
            continue
        texts = []
        for file in folder.rglob("*"):
            if file.suffix in (".yaml", ".yml", "") and file.is_file():
                texts.append(file.read_text(encoding="utf-8", errors="replace"))
        text_by_folder[folder] = "\n".join(texts)
    return text_by_folder


def _describe_unknown_name(name: str, manager: TaskManager, include_paths: Sequence[str]) -> str:
    for folder in include_paths:
        for file in sorted(Path(folder).glob("**/*.yaml")):
            if name in file.read_text(encoding="utf-8", errors="replace") or file.stem == name:
                _read_task_file(file)  # raises for an invalid file, which the harness skips silently

    known_names = set(manager.all_tasks)
    for text in _read_built_in_folders().values():
        known_names.update(_DEFINED_NAME.findall(text))
    suggestion = did_you_mean(name.lower(), sorted(known_names), limit=3, capital=True)
    hint = suggestion or "Add --include_path for custom tasks."
    return f"--tasks {name}: no such task, group or tag. {hint} `lm_eval ls tasks` lists the built-in tasks."
