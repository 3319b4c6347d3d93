"""The mark for tests that need Linux."""

import sys

import pytest

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, for /proc, /dev/full or its file locks")
