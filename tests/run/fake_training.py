"""Stand-ins for the training function and the token caches of a sweep."""

from collections.abc import Sequence
from typing import Any

from llama_c4.config.schema import RunConfig
from llama_c4.run.sweep import Job


class Recorder:
    """A fake training function that records its configurations and picks its result by learning rate."""

    def __init__(self, answers: dict[float, int | Exception] | None = None) -> None:
        self.answers, self.seen = answers or {}, []

    def __call__(self, config: RunConfig, work: Any) -> int:
        self.seen.append(config)
        answer = self.answers.get(config.optim.lr, 0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    @property
    def lrs(self) -> list[float]:
        return [config.optim.lr for config in self.seen]


def with_tokens(jobs: Sequence[Job], states: object) -> tuple[list[Any], list[str]]:
    """Pretend that every job's token cache exists."""
    return [object()] * len(jobs), []
