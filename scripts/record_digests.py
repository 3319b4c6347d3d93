"""Declare the package's current files the originals, so that runs no longer record them as a user's edit or module.

Usage: python scripts/record_digests.py

Existing runs then count as runs of this code, as after an upgrade. Do not run it for an experiment of your own.
"""

from llama_c4.config.shipped_files import DIGESTS_FILE
from llama_c4.runtime.user_code.package_files import format_digests

if __name__ == "__main__":
    DIGESTS_FILE.write_text(format_digests(), encoding="utf-8")
