"""Point `pkg://llama_c4.conf` to `conf/` in a checkout. A wheel contains that folder in place of this module."""

from importlib.util import spec_from_file_location
from pathlib import Path

# Hydra reads packages with importlib.resources, which locates their files through __spec__. A symlink would also work,
# but `scp -r` turns it into a second copy and Git for Windows into a text file.
_CONF_DIR = Path(__file__).resolve().parents[1] / "conf"
__path__ = [str(_CONF_DIR)]
__spec__ = spec_from_file_location(__name__, _CONF_DIR / "__init__.py")  # type: ignore[assignment]
