"""Keep the import path `llama_c4.report.ledger.scan` working. `scan` is defined in `llama_c4.results.run_summary`."""

from llama_c4.results.run_summary import RunSummary, scan

__all__ = ["RunSummary", "scan"]
