"""The package uses only those private names of other libraries that the development appendix lists."""

import ast
import re
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FILES = [*ROOT.glob("llama_c4/**/*.py"), *ROOT.glob("hydra_plugins/**/*.py")]
PUBLIC_NAMES = {"_replace", "_asdict", "_fields", "_exit", "_target_"}  # of named tuples, os and Hydra's configs
OWN_NAMES = {"_has_mixed", "_splits"}  # of llama_c4.Workers, which hides them from a user's rule


def find_private_names(source: str) -> set[str]:
    """Find the private names that a module imports from other packages, or accesses without defining them."""
    used = set()
    defined = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.FunctionDef(name=name) | ast.AnnAssign(target=ast.Name(name)):
                defined.add(name)
            case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super")), name):
                defined.add(name)
            case ast.Attribute(attr=name):
                used.add(name)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(name), *_]):
                used.add(name)
            case ast.Import() | ast.ImportFrom():
                _keyword, package, *names = re.findall(r"\w+", ast.unparse(node))
                if package != "llama_c4":
                    used.update([package, *names])
    return {name for name in used - defined - PUBLIC_NAMES - OWN_NAMES if re.match("_[A-Za-z]", name)}


@cache
def find_users() -> dict[str, set[str]]:
    """Map each private name to the files that use it."""
    users: dict[str, set[str]] = {}
    for file in FILES:
        for name in find_private_names(file.read_text()):
            users.setdefault(name, set()).add(str(file.relative_to(ROOT)))
    return users


def read_listed_names() -> set[str]:
    """Read the names, and patterns such as `_foreach_*`, from the appendix."""
    page = (ROOT / "docs/appendix/development.md").read_text()
    section = page.partition("\n## Internals of other libraries\n")[2].partition("\n## ")[0]
    return set(re.findall(r"(?<=[`.])_[A-Za-z][\w*]*", section))


@pytest.mark.parametrize(
    "source", ["import lib._new", "from lib import _new", "from lib._new import f", "f()._new", "getattr(x, '_new', 0)"]
)
def test_private_name_is_found(source: str) -> None:
    assert find_private_names(source) == {"_new"}


@pytest.mark.slow
def test_every_private_name_is_listed() -> None:
    patterns = read_listed_names()
    unlisted = {}
    for name, files in find_users().items():
        if not any(fnmatchcase(name, pattern) for pattern in patterns):
            unlisted[name] = files
    assert unlisted == {}, "use a public name, or give the reason in docs/appendix/development.md"


def test_every_listed_name_is_still_used() -> None:
    source = "".join(file.read_text() for file in FILES)
    assert [name for name in read_listed_names() if name.partition("*")[0] not in source] == []


def test_private_names_of_hydra_are_in_one_module() -> None:
    users = [file.name for file in FILES if re.search(r"\._(internal|instances|set_parent)\b", file.read_text())]
    assert users == ["hydra_internals.py"]
