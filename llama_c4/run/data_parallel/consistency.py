"""Check that all ranks train the same thing. Each node has its own config files, code, data and hardware."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from llama_c4 import __version__
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import has_tag
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import select_settings
from llama_c4.config.schema import RunConfig
from llama_c4.run.checks.data import RunInputs
from llama_c4.run.code_changes import collect_code, list_training_digests
from llama_c4.runtime.code_version import hash_package
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.ranks import Ranks

_MAX_LISTED = 8


def compare_settings(config: RunConfig, ranks: Ranks) -> None:
    """Compare the recipe, the `same_on_ranks` settings and the code. A difference raises ConfigError on all ranks."""
    if ranks.size == 1:
        return
    other_settings = select_settings(config, "machine") | select_settings(config, "observation")
    values = {key: value for key, value in other_settings.items() if has_tag(key, "same_on_ranks")}
    values = select_settings(config, "recipe") | values
    values["the list of callbacks"] = sorted(config.callbacks)  # even observers add agreement points
    values["the code of llama_c4"] = f"{__version__}-{hash_package()}"
    values["the version of torch"] = str(torch.__version__)
    for target, digest in list_training_digests(collect_code([config])).items():
        values[f"the code of {target}"] = digest
    if config.topology.is_packed and config.topology.matrix_file is not None:
        path = Path(config.topology.matrix_file)
        values[f"the file {path}"] = hashlib.sha256(path.read_bytes()).hexdigest()[:12] if path.is_file() else None
    _compare(
        ranks,
        values,
        "Give every rank the same arguments and files. After editing code, restart Python.",
    )


def compare_data(inputs: RunInputs, ranks: Ranks) -> None:
    """Compare the token caches. Raises ConfigError on all ranks if they differ."""
    values = {"the token cache in data.cache_dir": inputs.cache.identity[:16]}
    _compare(ranks, values, "Copy rank 0's cache to every node.")


def compare_runtimes(runtime: Runtime) -> None:
    """Compare what each node has resolved `auto` to. Raises ConfigError on all ranks if it differs."""
    values = {"runtime.precision": runtime.precision, "runtime.compile": runtime.compile_mode or "false"}
    _compare(runtime.ranks, values, "Set it to a value that every node supports.")


def _compare(ranks: Ranks, values: Mapping[str, Any], hint: str) -> None:
    expected, *others = ranks.gather(dict(values))

    def describe(rank_values: Mapping[str, Any], key: str) -> str:
        return format_value(rank_values[key]) if key in rank_values else "unset"

    for rank, actual in enumerate(others, start=1):
        differences = []
        for key in sorted(expected.keys() | actual.keys()):
            if key not in expected or key not in actual or expected[key] != actual[key]:
                differences.append(
                    f"{key} is {describe(expected, key)} on rank 0 and {describe(actual, key)} on rank {rank}"
                )
        if differences:
            listed = "; ".join(differences[:_MAX_LISTED])
            if len(differences) > _MAX_LISTED:
                listed += "; …"
            raise ConfigError(f"ranks 0 ({ranks.hosts[0]}) and {rank} ({ranks.hosts[rank]}) differ: {listed}. {hint}")
