"""Grow or correct a stored study, and decide which of its runs still count. Start with growth.py."""
