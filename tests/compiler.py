"""Skip marker for tests that need a C++ compiler for torch.compile."""

import os
import shutil

import pytest

needs_compiler = pytest.mark.skipif(
    shutil.which(os.environ.get("CXX", "g++")) is None, reason="torch.compile needs g++ on a CPU"
)
