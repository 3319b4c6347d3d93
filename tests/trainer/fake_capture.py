"""CUDA graph capture without a GPU."""

from collections.abc import Callable
from typing import Any


class FakeCapture:
    """CPU stand-in for graph capture: capturing runs nothing, and each replay reruns the work on the same tensors."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, work: Callable[[], None], pool: Any) -> Callable[[], None]:
        def replay() -> None:
            self.count += 1
            work()

        return replay
