"""The configuration: its schema, Hydra's composition and validation.

All of it happens before torch is imported. The result is a frozen `RunConfig`.

`overrides` parses the command line, `composition` merges the files of `conf/` with Hydra, and `validation` checks the
result against `schema` and against rules that involve several keys. `stored` saves and loads a config, and `fields`
provides schema introspection. The entry point is `run.compose.compose_config`, which adds the reading of a source run.
"""
