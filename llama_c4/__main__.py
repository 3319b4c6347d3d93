"""Entry point of `llama-c4` and `python -m llama_c4`. Ctrl-C during the imports exits without a traceback."""
# PYTHON_ARGCOMPLETE_OK

import codecs
import io
import sys

from llama_c4.runtime.platform_check import exit_on_windows


def main() -> int:
    exit_on_windows()
    if isinstance(sys.stdout, io.TextIOWrapper) and codecs.lookup(sys.stdout.encoding).name != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # output contains characters such as Δ and ±
    try:
        from llama_c4.commands.main import main as run
    except KeyboardInterrupt:
        return 130
    return run()


if __name__ == "__main__":
    sys.exit(main())
