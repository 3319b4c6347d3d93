"""The process: device, precision, ranks, signals, locks and atomic writes."""
