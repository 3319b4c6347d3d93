"""What a run keeps from its source, in two optional JSON files. Does not import torch.

origin.json         the source that the run was initialized or branched from
conventions.json    the tokenizer files, special ids and length limit of a Hugging Face source; they share one file,
                    so that no program mistakes the run for a transformers folder
"""

import dataclasses
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.source import GENERATION_CONFIG, PretrainedModel
from llama_c4.config.schema import TrainingConfig
from llama_c4.runtime.atomic_io import format_strict_json, read_json, write_json
from llama_c4.runtime.file_lookup import is_file
from llama_c4.storage.checkpoint.paths import TOKENIZER_FILE

ORIGIN_FILE = "origin.json"
CONVENTIONS_FILE = "conventions.json"
TOKENIZER_FILES = (TOKENIZER_FILE, "tokenizer_config.json", "special_tokens_map.json", "chat_template.jinja")

SourceKind = Literal["init", "branch"]


@dataclass(frozen=True, kw_only=True)
class Origin:
    """The starting point of a run that did not start from random weights.

    Attributes:
        kind: `init` for `training.init_from`, `branch` for `training.branch_from`.
        source: The value of that setting.
        path: The absolute folder of the parent run at the time, or None if the source was not inside a run folder.
        digest: `training.source_digest`.
        update: The updates that the parent had completed at the branch point; 0 for `init`.
        targets: The targets of those updates; 0 for `init`.
        run_id: The parent's run id, or None if the source was not inside a run folder.
        recipe: Dotted key → value of the parent's recipe settings, or None for a model from another program.
        origin: The parent's own origin.
        config: The source's nested settings. If the source is gone, repeating the command inherits them from here.
        tokenizer: The `data` settings, without the prefix, that select the source's tokenizer.
    """

    kind: SourceKind
    source: str
    path: str | None
    digest: str
    update: int
    targets: int
    run_id: str | None
    recipe: Mapping[str, Any] | None
    origin: Origin | None
    config: Mapping[str, Any] = field(default_factory=dict, repr=False)
    tokenizer: Mapping[str, str | None] = field(default_factory=dict, repr=False)


def get_source(training: TrainingConfig) -> tuple[SourceKind, str] | None:
    """Return the kind and the name of a run's source, or None if it starts from random weights."""
    if training.branch_from is not None:
        return "branch", training.branch_from
    if training.init_from is not None:
        return "init", training.init_from
    return None


def write_origin(folder: Path, origin: Origin) -> None:
    """Write a run's origin.json atomically. Raises TrainingError when it cannot be written."""
    write_json(folder / ORIGIN_FILE, dataclasses.asdict(origin))


def read_origin(folder: Path) -> Origin | None:
    """Read a run's origin.json, or return None if the run has none.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """
    return _read_optional_record(folder / ORIGIN_FILE, Origin)


def find_runs_from(output_dir: Path, kind: SourceKind, source: str) -> Iterator[tuple[Path, Origin]]:
    """Yield the folder and origin of each run in a directory that started from this source name."""
    for file in sorted(output_dir.glob(f"*/{ORIGIN_FILE}")):
        with suppress(CheckpointError):
            origin = read_origin(file.parent)
            if origin is not None and origin.kind == kind and Path(origin.source) == Path(source):
                yield file.parent, origin


@dataclass(frozen=True, kw_only=True)
class Conventions:
    """How a Hugging Face model, and every run that descends from it, encodes and ends a text.

    Attributes:
        bos_id: The `bos_token_id` in config.json.
        pad_id: The `pad_token_id` in config.json.
        eos_ids: The model's EOS ids, followed by the document separators that it has been trained with since.
        max_context_length: The longest sequence that the model supports.
        generation: The fields of generation_config.json.
        files: Name → text of those `TOKENIZER_FILES` that the model has.
    """

    bos_id: int | None
    pad_id: int | None
    eos_ids: tuple[int, ...]
    max_context_length: int
    generation: Mapping[str, Any]
    files: Mapping[str, str]

    def __post_init__(self) -> None:
        """Omit the local paths that transformers writes into tokenizer_config.json, because exports have this file."""
        with suppress(ValueError, AttributeError):  # transformers reports an invalid file
            fields = json.loads(self.files.get("tokenizer_config.json", "{}"))
            kept = {key: value for key, value in fields.items() if not key.endswith(("name_or_path", "_file"))}
            if kept != fields:
                files = {**self.files, "tokenizer_config.json": json.dumps(kept, indent=2)}
                object.__setattr__(self, "files", files)

    def serialize(self) -> str:
        """Return the content of conventions.json."""
        return format_strict_json(dataclasses.asdict(self))

    def build_config_fields(self, context_length: int) -> dict[str, Any]:
        """Build the fields of config.json for a model that was last trained at `context_length`."""
        eos_token_id: int | list[int] | None = None
        if len(self.eos_ids) == 1:
            eos_token_id = self.eos_ids[0]
        elif self.eos_ids:
            eos_token_id = list(self.eos_ids)
        return {
            "bos_token_id": self.bos_id,
            "eos_token_id": eos_token_id,
            "pad_token_id": self.pad_id,
            "max_position_embeddings": max(context_length, self.max_context_length),
        }

    def build_export_files(self, *, tokenizer: bool) -> dict[str, bytes]:
        """Build the files of a transformers folder, other than config.json and the weights: name → content."""
        config_fields = self.build_config_fields(context_length=0)  # the ids do not depend on the length
        ids = {key: value for key, value in config_fields.items() if key.endswith("_token_id")}
        generation = {**ids, **self.generation, "eos_token_id": ids["eos_token_id"]}
        files = {}
        if tokenizer:
            files = {name: self.files[name] for name in TOKENIZER_FILES if name in self.files}
        files[GENERATION_CONFIG] = format_strict_json(generation)
        files[CONVENTIONS_FILE] = dataclasses.replace(self, files={}).serialize()  # the files are next to it
        return {name: text.encode() for name, text in files.items()}


def collect_conventions(model: PretrainedModel) -> Conventions:
    """Read the conventions from the files of a model in the transformers format, downloading them if necessary.

    Raises:
        CheckpointError: A file cannot be read.
    """
    pad_id = model.read_json("config.json").get("pad_token_id")
    files = {}
    for name in TOKENIZER_FILES:
        file = model.find_file(name, optional=True)
        if file is not None:
            try:
                files[name] = file.read_bytes().decode("utf-8-sig")
            except (OSError, UnicodeError) as error:
                raise CheckpointError(f"{file} cannot be read as UTF-8 ({error}). Copy or download it again.") from None
    return Conventions(
        bos_id=model.bos_id,
        pad_id=pad_id if isinstance(pad_id, int) else None,
        eos_ids=model.eos_ids,
        max_context_length=model.max_context_length,
        generation=model.read_json(GENERATION_CONFIG),
        files=files,
    )


def read_conventions(folder: Path) -> Conventions | None:
    """Read the conventions.json of a run or an export, or return None if it has none.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """
    return _read_optional_record(folder / CONVENTIONS_FILE, Conventions)


def _read_optional_record[Record](path: Path, record_type: type[Record]) -> Record | None:
    """Read and validate a JSON file, or return None if it does not exist.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """
    if not is_file(path):
        return None
    try:
        return TypeAdapter(record_type).validate_python(read_json(path))
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(map(str, first["loc"])) or "content"
        raise CheckpointError(f"{path}: invalid {key} ({first['msg']}). Restore the original file.") from error
