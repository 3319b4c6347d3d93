"""Keep the modules that Git ignores, such as `keys.py`, out of exports."""

import shlex
import shutil
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.log import get_logger
from llama_c4.runtime.code_version import run_git
from llama_c4.runtime.process_state import undo_after_call
from llama_c4.runtime.user_code.modules import find_modules, get_module_name

logger = get_logger(__name__)


def is_private(file: str, folder: Path) -> bool:
    """Check whether an export omits a recorded file, such as `models/keys.py`, of the run or study in a folder."""
    top = next(find_modules(get_module_name(file)), None)
    location = top and (top.folders[0] if top.folders else top.file)
    import_root = Path(location).absolute().parent if location else Path.cwd()
    # The export may be started outside the project.
    project_roots = [parent for parent in folder.absolute().parents if (parent / file).is_file()]
    return any(_is_ignored(file, root.resolve()) for root in (import_root, *project_roots))


@cache  # an export asks once for each run
def _is_ignored(file: str, root: Path) -> bool:
    undo_after_call(_is_ignored.cache_clear)
    for folder, name in _list_names_on_path(file, root):
        if run_git(folder, "check-ignore", "--", name) is None:  # also if Git does not ignore the name
            _check_readable(file, folder)
            continue
        is_root_ignored = run_git(root, "ls-files", "--cached", "--others", "--exclude-standard") == ""
        if not is_root_ignored or not folder.is_relative_to(root) or _find_checkout(folder) != _find_checkout(root):
            logger.warning(
                f"the export omits {file}, which Git ignores. If it has no secret, add it with `git add --force`."
            )
            return True
    return False


def _list_names_on_path(file: str, root: Path) -> Iterator[tuple[Path, str]]:
    """Yield each folder and name on the way to a file. Git does not look beyond a symbolic link or into a submodule."""
    names = Path(file).parts
    for depth, name in enumerate(names):
        folder = root.joinpath(*names[:depth]).resolve()
        if not (folder / name).exists():
            yield folder, "/".join(names[depth:])
            break
        yield folder, name
    if (root / file).is_symlink():
        target = (root / file).resolve()
        yield target.parent, target.name


def _check_readable(file: str, root: Path) -> None:
    """Raise ConfigError if a folder is in a checkout that Git refuses to read, such as another user's."""
    checkout = _find_checkout(root)
    if checkout is None or shutil.which("git") is None:
        return
    if run_git(checkout, "rev-parse", "--git-dir") is None:
        quoted = shlex.quote(str(checkout))
        raise ConfigError(
            f"cannot check whether Git ignores {file}, which may hold a secret, because Git cannot read {checkout}. "
            f"`git -C {quoted} status` shows the cause. If you trust the owner of that checkout, run "
            f"`git config --global --add safe.directory {quoted}`. In a copy of a worktree, remove the file .git."
        )


def _find_checkout(path: Path) -> Path | None:
    """Find the nearest folder with Git's data, or with the file that names them in a worktree or a submodule."""
    for folder in (path, *path.parents):
        if (folder / ".git/HEAD").is_file() or (folder / ".git").is_file():
            return folder
    return None
