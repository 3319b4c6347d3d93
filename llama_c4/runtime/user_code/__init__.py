"""Identify, record and reload the code that a `_target_` names. Does not import torch."""
