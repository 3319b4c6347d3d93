"""Choose the W&B run that a run folder logs to, and store the choice in wandb.json.

Explicit settings take precedence over WANDB_* variables, which take precedence over the values stored in wandb.json and
the defaults, which `wandb init` can select. There are two exceptions, both for the entity, project and id:

* WANDB_* variables cannot change them for a resumed run.
* Under a W&B sweep agent, the agent's values override both the settings and the stored values.

The variables are read when a run starts, not when its config is composed, so that a job script can export them.
"""

import configparser
import copy
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import yaml
from pydantic import TypeAdapter, ValidationError

from llama_c4.config.dotted_keys import flatten_keys, get_dotted, set_dotted
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import CHOICES_KEY, parse_choices
from llama_c4.config.schema import WandbConfig
from llama_c4.config.stored import load_config
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import explain_write_errors, read_json, write_json
from llama_c4.runtime.file_lookup import exists

logger = get_logger(__name__)

DEFAULT_PROJECT = "llama-c4"
WANDB_FILE = "wandb.json"
REBUILT_SUFFIX = "-rebuilt"
"""Distinguishes the id of the W&B run that `llama-c4 wandb sync` uploads from the id that training logs to."""
REBUILT_FILE = Path("wandb", "rebuilt.json")
"""Has the entity, project and id of that upload, or of a reused run's original, until the run trains again."""
STUDY_SECTION = "study"
"""The section of the logged config that has `WandbRun.study`."""
WANDB_ENV_VARS = {
    "mode": "WANDB_MODE",
    "id": "WANDB_RUN_ID",
    "project": "WANDB_PROJECT",
    "entity": "WANDB_ENTITY",
    "group": "WANDB_RUN_GROUP",
    "tags": "WANDB_TAGS",
    "name": "WANDB_NAME",
    "notes": "WANDB_NOTES",
    "job_type": "WANDB_JOB_TYPE",
    "dir": "WANDB_DIR",
    "sweep_id": "WANDB_SWEEP_ID",
    "sweep_file": "WANDB_SWEEP_PARAM_PATH",
}
MODES = {
    "online": "online",
    "run": "online",
    "shared": "online",
    "offline": "offline",
    "dryrun": "offline",
    "disabled": "off",
    "off": "off",
}
# The limits of wandb.Settings, which would reject a value only after training has started.
RESERVED_CHARACTERS = {"project": "/\\#?%:", "id": ":;,#?/'"}
MAX_PROJECT_LENGTH = 128
MAX_TAG_LENGTH = 64


@dataclass(frozen=True, kw_only=True)
class WandbRun:
    """The resolved settings of a W&B run, named as in `wandb.init`.

    Attributes:
        mode: `online`, `offline`, or `enabled`, which means W&B's default (online, unless `wandb offline` was run).
        name: Display name; None uses the run folder's name.
        parameters: The hyperparameters assigned by the W&B sweep agent.
        study: The run's `arm`, `size` and `role` in a study of `llama-c4 tune`; empty for other runs.
    """

    id: str
    mode: str
    project: str = DEFAULT_PROJECT
    entity: str | None = None
    group: str | None = None
    tags: tuple[str, ...] = ()
    name: str | None = None
    notes: str | None = None
    job_type: str | None = None
    sweep_id: str | None = None
    parameters: dict[str, Any] = field(default_factory=dict)
    study: dict[str, str] = field(default_factory=dict)

    @property
    def address(self) -> tuple[str | None, str, str]:
        """Return the entity, project and id, which identify the run on the server."""
        return self.entity, self.project, self.id

    def is_in(self, entity: str | None, project: str) -> bool:
        """Check whether the run is in a project. An unknown entity matches any."""
        return self.project == project and (self.entity == entity or None in (self.entity, entity))


def resolve_mode(settings: WandbConfig, stored: WandbRun | None = None) -> str:
    """Return the W&B mode: off, online, offline or enabled (see `WandbRun.mode`)."""
    if settings.mode not in ("auto", "enabled"):
        return settings.mode
    if mode := read_mode():
        return mode
    if read_variable("sweep_id"):
        return "online"
    if stored is not None:
        return stored.mode
    return "off" if settings.mode == "auto" else "enabled"


def read_client_settings(directory: Path = Path()) -> dict[str, str]:
    """Read the files of `wandb init`, `wandb offline` and `wandb login --host`. Like wandb, skip an invalid file."""
    global_folder = os.environ.get("WANDB_CONFIG_DIR") or "~/.config/wandb"
    local_name = ".wandb" if os.access(directory / ".wandb", os.F_OK) else "wandb"
    settings: dict[str, str] = {}
    for folder in (global_folder, directory / local_name):
        parser = configparser.ConfigParser()
        with suppress(configparser.Error, RuntimeError, ValueError):  # RuntimeError: there is no home directory
            parser.read(Path(folder, "settings").expanduser())
            settings.update(parser.items("default"))
    return settings


def build_default_run(run_id: str, mode: str, directory: Path = Path()) -> WandbRun:
    """Describe a run that has never logged, with any project and entity that `wandb init` selected in `directory`."""
    client_settings = read_client_settings(directory)
    project = client_settings.get("project")
    if not project or _find_broken_limit("project", project):
        return WandbRun(id=run_id, mode=mode)
    return WandbRun(id=run_id, mode=mode, project=project, entity=client_settings.get("entity") or None)


def apply_settings(run: WandbRun, settings: WandbConfig) -> WandbRun:
    """Override a run's fields with the explicit settings and, where those are unset, with the environment."""
    return replace(
        run,
        project=settings.project or read_variable("project") or run.project,
        entity=settings.entity or read_variable("entity") or run.entity,
        group=settings.group or read_variable("group") or run.group,
        tags=settings.tags or read_tags() or run.tags,
        name=read_variable("name") or run.name,
        notes=read_variable("notes") or run.notes,
        job_type=read_variable("job_type") or run.job_type,
    )


def _find_broken_limit(setting: str, value: str) -> str | None:
    """Describe the limit of W&B that a value breaks, if any. `setting` is `tag` or a key of `WANDB_ENV_VARS`."""
    reserved = RESERVED_CHARACTERS.get(setting, "")
    if any(character in value for character in reserved):
        return f"must not contain any of {' '.join(reserved)}"
    if setting == "project" and len(value) > MAX_PROJECT_LENGTH:
        return f"expected at most {MAX_PROJECT_LENGTH} characters"
    if setting == "tag" and not 1 <= len(value) <= MAX_TAG_LENGTH:
        return f"expected 1 to {MAX_TAG_LENGTH} characters per tag"
    return None


def check_settings(settings: WandbConfig) -> None:
    """Raise ConfigError if W&B would reject a setting. The schema accepts such values, so that stored configs load."""
    if limit := _find_broken_limit("project", settings.project or ""):
        raise ConfigError(
            f"logging.wandb.project={settings.project}: {limit}. Change it; a team belongs in logging.wandb.entity."
        )
    for tag in settings.tags:
        if limit := _find_broken_limit("tag", tag):
            tags = format_value(list(settings.tags))
            raise ConfigError(
                f"logging.wandb.tags={tags}: {limit}. Change or remove the tag {tag!r}; for a stored sweep or study, "
                "repeat its command with the new tags."
            )


def drop_rejected_settings(run: WandbRun) -> WandbRun:
    """Remove, with a warning, the values that W&B would reject, which the config of an existing run may have."""
    project = run.project
    if limit := _find_broken_limit("project", project):
        project = read_variable("project") or DEFAULT_PROJECT
        logger.warning(f"logging.wandb.project={run.project}: {limit}. Using the project {project} instead.")
    tags = []
    for tag in run.tags:
        if limit := _find_broken_limit("tag", tag):
            logger.warning(f"logging.wandb.tags: {limit}. Omitting the tag {tag!r}.")
        else:
            tags.append(tag)
    return replace(run, project=project, tags=tuple(tags))


def resolve_run(
    settings: WandbConfig, run_dir: Path, *, run_id: str, standalone: bool, directory: Path = Path()
) -> WandbRun | None:
    """Choose the W&B run to log to when a run starts or resumes, or return None if W&B is off. Writes nothing.

    Args:
        settings: The `logging.wandb` config.
        run_dir: The run folder.
        run_id: The id of the run folder, which is the default W&B id.
        standalone: Whether this is the only run that the command starts. If not, WANDB_RUN_ID is used only as a prefix
            of the id.
        directory: The directory in which the command was started.
    Raises:
        ConfigError: A variable is invalid.
        CheckpointError: wandb.json is corrupt.
    """
    stored = None if settings.mode == "off" else load_run(run_dir, run_id=run_id)
    mode = resolve_mode(settings, stored)
    if mode == "off":
        return None
    run = replace(stored, mode=mode) if stored else build_default_run(run_id, mode, directory)
    run = apply_settings(run, settings)

    requested_id = read_variable("id")
    can_use_requested_id = standalone and not (requested_id and _is_taken(requested_id, run_dir))

    # In a sweep trial, the agent's variables take precedence over the config and the stored run.
    if can_use_requested_id and (sweep_id := read_variable("sweep_id")):
        return replace(
            run,
            id=requested_id or run.id,
            project=read_variable("project") or run.project,
            entity=read_variable("entity") or run.entity,
            sweep_id=sweep_id,
            parameters=read_sweep_parameters(),
        )

    # Otherwise, WANDB_RUN_ID applies only to a new run.
    if stored is None:
        if not requested_id:
            return run
        wandb_id = requested_id if can_use_requested_id else f"{requested_id}-{run_id}"
        return replace(run, id=wandb_id)

    # A resumed run stays in its project. Only the config can move it, and not if it belongs to a sweep.
    if stored.sweep_id:
        return replace(run, project=stored.project, entity=stored.entity)
    return replace(run, project=settings.project or stored.project, entity=settings.entity or stored.entity)


def _is_taken(wandb_id: str, run_dir: Path) -> bool:
    """Check whether a sibling folder logs to this id, as happens in a shell or Python loop over runs."""
    run_dir = run_dir.resolve()
    for path in run_dir.parent.glob(f"*/{WANDB_FILE}"):
        if path.parent == run_dir:
            continue
        with suppress(CheckpointError):  # reported when that run resumes
            other = read_run(path.parent)
            if other and other.id == wandb_id:
                return True
    return False


def read_run(run_dir: Path) -> WandbRun | None:
    """Read wandb.json, or return None if it does not exist. Raises CheckpointError if it is corrupt."""
    path = run_dir / WANDB_FILE
    if not exists(path):
        return None
    try:
        return TypeAdapter(WandbRun).validate_python(read_json(path))
    except ValidationError as error:
        raise CheckpointError(
            f"{path}: expected the id, mode and project of a W&B run. Restore the file, or delete it."
        ) from error


def load_run(run_dir: Path, *, run_id: str) -> WandbRun | None:
    """Return the W&B run that this folder logged to before, or None.

    Older llama_c4 versions wrote no wandb.json. For their folders, the run is reconstructed from the saved config.
    """
    stored = read_run(run_dir)
    if stored is not None:
        return stored
    has_logged = any(run_dir.glob(f"wandb/*run-*-{run_id}"))
    if not has_logged:
        return None
    saved = load_config(run_dir).logging.wandb
    if saved.mode not in ("online", "offline"):
        return None
    entity = saved.entity or read_variable("entity")  # older llama_c4 versions let W&B read WANDB_ENTITY
    return WandbRun(id=run_id, mode=saved.mode, project=saved.project or DEFAULT_PROJECT, entity=entity)


def add_entity(run: WandbRun, url: str | None) -> WandbRun:
    """Give a run without an entity the one in its link, `…/ENTITY/PROJECT/runs/ID`. An offline run has no link."""
    link = re.search(r"/([^/]+)/[^/]+/runs/[^/]+$", url or "")
    if run.entity or link is None:
        return run
    return replace(run, entity=unquote(link[1]))


def save_run(run_dir: Path, run: WandbRun) -> None:
    """Write wandb.json for a new attempt, which outdates any upload. Raises TrainingError if it cannot be written."""
    write_json(run_dir / WANDB_FILE, asdict(run))
    with suppress(FileNotFoundError, NotADirectoryError):
        (run_dir / REBUILT_FILE).unlink()


def save_rebuilt_run(run_dir: Path, run: WandbRun) -> None:
    """Record the W&B run that `llama-c4 wandb sync` has uploaded. Raises TrainingError if that cannot be written."""
    path = run_dir / REBUILT_FILE
    with explain_write_errors(path):
        path.parent.mkdir(exist_ok=True)
    write_json(path, {"entity": run.entity, "project": run.project, "id": run.id})


def refer_to_original(copy: Path, original: Path, *, run_id: str) -> None:
    """Let an original's W&B run represent its copy, until the copy trains or is uploaded under its own id."""
    if exists(original / REBUILT_FILE):
        (copy / REBUILT_FILE).parent.mkdir()
        write_json(copy / REBUILT_FILE, read_json(original / REBUILT_FILE))
        return
    logged = load_run(original, run_id=run_id)
    if logged is not None and logged.mode != "offline":  # an offline run reaches the server under another id
        save_rebuilt_run(copy, logged)


def find_current_run(run_dir: Path, *, run_id: str, project: str, entity: str | None = None) -> WandbRun:
    """Return the one W&B run that represents a run folder, if possible in the given project.

    That is the upload of `llama-c4 wandb sync`, which has every record, or else the run that training has logged to.
    For a folder that has neither, it is the run that an upload will create.

    Raises:
        CheckpointError: A file is corrupt.
    """
    rebuilt = None
    if (run_dir / REBUILT_FILE).exists():
        stored = read_json(run_dir / REBUILT_FILE)
        rebuilt = WandbRun(id=stored["id"], mode="online", project=stored["project"], entity=stored.get("entity"))
        if rebuilt.is_in(entity, project):
            return rebuilt
    logged = load_run(run_dir, run_id=run_id)
    return logged or rebuilt or WandbRun(id=run_id + REBUILT_SUFFIX, mode="online", project=project)


def build_init_arguments(run_dir: Path, run: WandbRun, config: Mapping[str, Any]) -> dict[str, Any]:
    """Build the arguments of `process.start_run`.

    Sweep parameters are logged under their own names, because the W&B sweep controller reads them from the logged
    config. A Hydra group choice such as model=20m would overwrite the `model` section, so that section is logged as
    `model_config`. The names of the selected config files are logged as `choices.GROUP`, for grouping runs.
    """
    arguments = asdict(run)
    logged_config = copy.deepcopy(dict(config))
    if choices := parse_choices(get_dotted(logged_config, CHOICES_KEY)):
        logged_config["choices"] = {group: name for group, (name, _) in choices.items()}
    if study := arguments.pop("study"):
        logged_config[STUDY_SECTION] = study

    for key, value in arguments.pop("parameters").items():
        if key in config and isinstance(value, dict):
            for nested_key, nested_value in flatten_keys(value).items():
                set_dotted(logged_config[key], nested_key, nested_value)
            continue
        if key in config:
            logged_config[f"{key}_config"] = logged_config[key]
        logged_config[key] = value

    wandb_dir = Path(read_variable("dir") or run_dir)
    return arguments | {
        "mode": None if run.mode == "enabled" else run.mode,
        "name": run.name or run_dir.resolve().name,
        "dir": str(wandb_dir.expanduser().resolve()),
        "config": logged_config,
    }


# --- environment variables --------------------------------------------------------------------------------------------


def read_variable(setting: str) -> str | None:
    """Return the variable for a key of `WANDB_ENV_VARS`, or None if it is unset or blank.

    Raises:
        ConfigError: W&B would reject the value.
    """
    name = WANDB_ENV_VARS[setting]
    value = os.environ.get(name, "").strip()
    if limit := _find_broken_limit(setting, value):
        raise ConfigError(f"{name}={value}: {limit}. Change or unset it.")
    return value or None


def read_mode() -> str | None:
    """Return WANDB_MODE as online, offline or off, or None if it is unset. Raises ConfigError for other values."""
    mode = read_variable("mode")
    if mode is None:
        return None
    if mode.lower() not in MODES:
        raise ConfigError(f"WANDB_MODE={mode}: expected online, offline or disabled. Change or unset it.")
    return MODES[mode.lower()]


def read_tags() -> tuple[str, ...]:
    """Split WANDB_TAGS at its commas. Raises ConfigError if a tag is too long."""
    value = read_variable("tags") or ""
    tags = tuple(tag.strip() for tag in value.split(",") if tag.strip())
    for tag in tags:
        if limit := _find_broken_limit("tag", tag):
            raise ConfigError(f"WANDB_TAGS={value}: {limit}. Shorten them.")
    return tags


def read_sweep_parameters() -> dict[str, Any]:
    """Read the hyperparameters that `wandb agent` assigned to this run. Raises ConfigError if they are unreadable."""
    path = read_variable("sweep_file")
    if path is None:
        return {}
    try:
        entries = yaml.safe_load(Path(path).read_bytes())
        return {key: entry["value"] for key, entry in entries.items() if key != "wandb_version"}
    except (OSError, yaml.YAMLError, AttributeError, KeyError, TypeError) as error:
        raise ConfigError(
            f"WANDB_SWEEP_PARAM_PATH={path}: expected the parameter file that `wandb agent` writes ({error}). "
            "Start the run with the agent, or unset the variable."
        ) from error


def build_process_environment() -> dict[str, str]:
    """Return the environment for the W&B subprocess, without `WANDB_ENV_VARS`, which its arguments already reflect."""
    return {name: value for name, value in os.environ.items() if name not in WANDB_ENV_VARS.values()}
