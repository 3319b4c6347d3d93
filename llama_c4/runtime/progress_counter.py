"""Count the work of this process that a later attempt need not repeat.

Every kind of resumable work reports here, so a job can detect an attempt without progress, whatever it runs.
"""

_count = 0


def count_progress() -> None:
    """Report work that is saved, or that a stop will save."""
    global _count
    _count += 1


def get_progress_count() -> int:
    """Return the number of reports so far. Only its changes have a meaning."""
    return _count
