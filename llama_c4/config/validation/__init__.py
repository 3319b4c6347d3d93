"""Validate a composed config against the schema and the rules that span several keys."""
