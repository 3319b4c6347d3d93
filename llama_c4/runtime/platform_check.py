"""Reject an unsupported Python or operating system before a module fails to import. Old Pythons must parse this."""

import sys


def exit_on_old_python() -> None:
    """Exit with code 2 if this Python cannot parse the package."""
    major, minor = sys.version_info[:2]
    if (major, minor) < (3, 15):
        print(
            f"llama_c4 needs Python 3.15 or newer, but {sys.executable} is Python {major}.{minor}. Activate or create "
            'an environment with it; see "Upgrading" in CHANGELOG.md.',
            file=sys.stderr,
        )
        sys.exit(2)


def exit_on_windows() -> None:
    """Exit with code 2 on native Windows, which lacks POSIX file locks, signals and process groups."""
    if sys.platform == "win32":
        print("llama_c4 does not run on native Windows; install it inside WSL 2 (`wsl --install`).", file=sys.stderr)
        sys.exit(2)
