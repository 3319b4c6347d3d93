"""Locate Hugging Face models and translate their config.json. Does not import torch."""
