"""Keep the modules that Git ignores, such as `keys.py`, out of exports."""

import shlex
import shutil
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
    return any(_is_ignored(file, root) for root in (import_root, *project_roots))


@cache  # an export asks once for each run
def _is_ignored(file: str, root: Path) -> bool:
    undo_after_call(_is_ignored.cache_clear)
    if not _matches_ignore_rule(file, root):
        return False
    logger.warning(f"the export omits {file}, which Git ignores. If it has no secret, add it with `git add --force`.")
    return True


def _matches_ignore_rule(file: str, root: Path) -> bool:
    """Ask Git in each folder on the file's way, because it does not look beyond a symbolic link or into a submodule."""
    target = (root / file).resolve()
    if (root / file).is_symlink() and run_git(target.parent, "check-ignore", "--", target.name):
        return True
    names = Path(file).parts
    for depth, name in enumerate(names):
        folder = root.joinpath(*names[:depth]).resolve()
        is_present = (folder / name).exists()
        is_ignored = run_git(folder, "check-ignore", "--", name if is_present else "/".join(names[depth:]))
        if is_ignored and run_git(folder, "ls-files", "--cached", "--others", "--exclude-standard") != "":
            return True  # unless Git ignores the whole folder, as it may an import root
        _check_readable(file, folder)  # Git also exits with an error if it does not ignore the name
        if not is_present:
            break
    return False


def _check_readable(file: str, root: Path) -> None:
    """Raise ConfigError if a folder is in a checkout that Git refuses to read, such as another user's."""
    checkouts = [folder for folder in (root, *root.parents) if _is_checkout(folder)]
    if not checkouts or shutil.which("git") is None:
        return
    checkout = checkouts[0]
    if run_git(checkout, "rev-parse", "--git-dir") is None:
        quoted = shlex.quote(str(checkout))
        raise ConfigError(
            f"cannot check whether Git ignores {file}, which may hold a secret, because Git cannot read {checkout}. "
            f"`git -C {quoted} status` shows the cause. If you trust the owner of that checkout, run "
            f"`git config --global --add safe.directory {quoted}`. In a copy of a worktree, remove the file .git."
        )


def _is_checkout(folder: Path) -> bool:
    """Check for Git's folder, or for the file that names it in a worktree or a submodule."""
    return (folder / ".git/HEAD").is_file() or (folder / ".git").is_file()
