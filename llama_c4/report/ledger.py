"""Released import path of `scan`, which is defined in `llama_c4.results.run_summary`."""

from llama_c4.results.run_summary import RunSummary, scan

__all__ = ["RunSummary", "scan"]
