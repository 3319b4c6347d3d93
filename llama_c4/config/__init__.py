"""Compose and validate the configuration before torch is imported. The result is a frozen `RunConfig`.

`compose.compose_config` is the entry point. `overrides` parses the command line, `composition` merges the files of
`conf/` with Hydra, and `validation` checks the result against `schema` and against rules that involve several keys.
`fields` provides schema introspection.
"""
