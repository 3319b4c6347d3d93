"""Point `pkg://llama_c4.sweeps` to `sweeps/` in a checkout. A wheel contains that folder in place of this module."""

from importlib.util import spec_from_file_location
from pathlib import Path

# See conf.py.
_SWEEPS_DIR = Path(__file__).resolve().parents[1] / "sweeps"
__path__ = [str(_SWEEPS_DIR)]
__spec__ = spec_from_file_location(__name__, _SWEEPS_DIR / "__init__.py")  # type: ignore[assignment]
