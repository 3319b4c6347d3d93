"""Emulate the locks of shared file systems."""

import fcntl
import sys

import pytest


def use_node_local_flock(monkeypatch):
    """Let every `flock` succeed, as on GPFS if each open file is on another node."""
    if sys.platform != "linux":
        pytest.skip("needs Linux's open file description locks")
    monkeypatch.setattr(fcntl, "flock", lambda file, operation: None)
