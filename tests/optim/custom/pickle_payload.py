"""An object that records a call when it is unpickled."""

from typing import Any

CALLS: list[str] = []


class Payload:
    def __reduce__(self) -> Any:
        return record_call, ()


def record_call() -> None:
    CALLS.append("function")
