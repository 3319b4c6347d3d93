"""Reject unsupported operating systems before a POSIX-only module such as fcntl fails to import."""

import sys


def exit_on_windows() -> None:
    """Exit with code 2 on native Windows, which lacks POSIX file locks, signals and process groups."""
    if sys.platform == "win32":
        print("llama_c4 does not run on native Windows; install it inside WSL 2 (`wsl --install`).", file=sys.stderr)
        sys.exit(2)
