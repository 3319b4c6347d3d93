"""Distinguish the modules and configs that the package ships from the *new files* that a user has added to it."""

import hashlib
import json
import os
import re
from functools import cache
from pathlib import Path

from llama_c4.config.conf_files import conf_dir

DIGESTS_FILE = Path(__file__).parents[1] / "runtime" / "user_code" / "package_digests.yaml"
DIGESTS_VARIABLE = "LLAMA_C4_TEST_DIGESTS"
"""Replaces `DIGESTS_FILE` in all processes of the test suite, so that no test depends on the edits of a checkout."""
SHIPPED_CODE_KEY = "shipped_code"
"""The key of `hash_shipped_code` in lineage.jsonl."""
_MODULE_PATH = re.compile(r"llama_c4(/\w+)+\.py")
_BUNDLED_FOLDERS = ("llama_c4/conf/", "llama_c4/sweeps/", "llama_c4/examples/")
"""Only a wheel or a job's copy has these inside the package."""


def is_module_file(file: str) -> bool:
    """Check whether a path such as `llama_c4/optim/muon.py` can be a module. An editor's backup cannot."""
    return bool(_MODULE_PATH.fullmatch(file)) and not file.startswith(_BUNDLED_FOLDERS)


def is_new_file(file: str) -> bool:
    """Check whether a path such as `llama_c4/optim/mine.py` is that of a module which the package does not ship."""
    return file not in read_digests() and is_module_file(file)


def name_conf_file(path: Path) -> str:
    """Name a file in the package's config directory as `DIGESTS_FILE` does, such as `conf/optim/adamw.yaml`."""
    return path.relative_to(conf_dir().parent).as_posix()


def is_new_conf_file(path: Path) -> bool:
    """Check whether a user has added a file to the package's own config directory."""
    return path.is_relative_to(conf_dir()) and name_conf_file(path) not in read_digests()


@cache
def read_digests() -> dict[str, list[str]]:
    """Map each shipped file to the digests of its bytes and of its syntax tree. They are empty unless it is tracked."""
    return parse_digests(Path(os.environ.get(DIGESTS_VARIABLE, DIGESTS_FILE)))


def parse_digests(path: Path) -> dict[str, list[str]]:
    """Read a file in the format of `DIGESTS_FILE`."""
    digests = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        if not line.startswith("#"):
            file, _, values = line.partition(":")
            digests[file] = values.split()
    return digests


def hash_shipped_code() -> str:
    """Hash the tracked files as shipped. An upgrade of their syntax changes this hash, and a user's edit does not."""
    syntax_digests = {file: digests[1] for file, digests in read_digests().items() if digests}
    text = json.dumps(syntax_digests, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]
