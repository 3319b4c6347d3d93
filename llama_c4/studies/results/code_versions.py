"""Keep runs with different user code apart in comparisons, and warn about other differences in their software.

If the same `_target_` has different code in the compared runs, each run gets a setting such as `optim._code_` with the
digest of its code. Everything that groups or labels runs by their settings then treats the code like any other setting.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from llama_c4.config.formatting import escape_control_characters

if TYPE_CHECKING:
    from llama_c4.studies.results.run_summary import RunSummary

CODE_SUFFIX = "._code_"
UNRECORDED = "unrecorded"
"""The code of a run from a release that did not record it."""
_LABEL_DIGITS = 8

_Version = tuple[str, str]  # import path and digest


def distinguish_code(runs: Sequence[RunSummary], *, pool_code: bool = False) -> list[RunSummary]:
    """Return the runs with a `KEY._code_` setting for each target whose code differs between them.

    Two versions count as the same code if any of the runs has accepted the edit from one to the other.

    Args:
        pool_code: Remove these settings instead, so that runs with different code count as the same recipe.
    """
    parents: dict[_Version, _Version] = {}

    def find_root(version: _Version) -> _Version:
        while parents.setdefault(version, version) != version:
            version = parents[version]
        return version

    histories = [{} if pool_code else dict(_list_histories(run)) for run in runs]
    for history in (history for run_histories in histories for history in run_histories.values()):
        roots = sorted({find_root(version) for version in history})
        parents.update(dict.fromkeys(roots, roots[0]))
    versions: dict[str, set[_Version]] = {}
    for version in list(parents):
        versions.setdefault(version[0], set()).add(find_root(version))
    result = []
    for run, run_histories in zip(runs, histories, strict=True):
        settings = {key: value for key, value in run.settings.items() if not key.endswith(CODE_SUFFIX)}
        for key, ((target, digest), *_) in run_histories.items():
            if len(versions[target]) > 1:
                root = find_root((target, digest))[1]
                settings[key + CODE_SUFFIX] = UNRECORDED if root.startswith(UNRECORDED) else root[:_LABEL_DIGITS]
        result.append(run if settings == run.settings else replace(run, settings=settings))
    return result


def _list_histories(run: RunSummary) -> Iterator[tuple[str, list[_Version]]]:
    """Yield the key of each target that affects training, with the versions that the run treats as the same code."""
    unrecorded = {
        key.removesuffix(".class_path"): value
        for key, value in run.settings.items()
        if key.endswith(".class_path") and isinstance(value, str) and not value.startswith(("torch.", "llama_c4."))
    }
    histories = {key: [(target, UNRECORDED)] for key, target in unrecorded.items()} | {
        key: [(version.target, version.digest) for version in history if version.target == history[-1].target]
        for key, history in run.code.items()
        if history[-1].affects_training and history[-1].digest
    }
    cache = run.environment.get("cache_identity") or run.result.get("cache_identity")
    for key, history in histories.items():
        if key.partition(".")[0] == "data" and cache:  # whichever code made it, one token cache is one dataset
            by_cache = (history[0][0], f"{UNRECORDED} {cache}")
            history = [*(version for version in history if version[1] != UNRECORDED), by_cache]
        yield key, history


def list_code_warnings(runs: Sequence[RunSummary]) -> list[str]:
    """Warn about differences between runs in the user's code, in the libraries that it uses, and in llama_c4."""
    warnings = []
    separated = {key: None for run in runs for key in run.settings if key.endswith(CODE_SUFFIX)}
    differing = {key: None for run in distinguish_code(runs) for key in run.settings if key.endswith(CODE_SUFFIX)}
    for setting in differing:
        key = setting.removesuffix(CODE_SUFFIX)
        outcome = "they are pooled as requested"
        if setting in separated:
            outcome = "they are separate recipes. If the difference is harmless, pool them with --pool-code"
        warnings.append(f"the runs have different code for {key}._target_{_name_changes(runs, key)}; {outcome}")
    return [*map(escape_control_characters, warnings), *list_version_warnings(runs)]


def list_version_warnings(runs: Sequence[RunSummary]) -> list[str]:
    """Warn about different versions of llama_c4, and of the libraries that the user's code uses."""
    warnings = []
    libraries: dict[str, set[str]] = {}
    for version in (version for run in runs for history in run.code.values() for version in history):
        for name, number in version.libraries.items() if version.affects_training else ():
            libraries.setdefault(name, set()).add(number)
    if upgrades := [
        f"{name} {' and '.join(sorted(numbers))}" for name, numbers in libraries.items() if len(numbers) > 1
    ]:
        warnings.append(f"the runs' custom code used different library versions: {'; '.join(upgrades)}")
    releases = sorted({str(line["code_version"]) for run in runs for line in run.lineage if line.get("code_version")})
    sources = sorted({str(digest)[:_LABEL_DIGITS] for run in runs if (digest := run.environment.get("source_sha256"))})
    if len(sources) > 1 or len({release.partition(" ")[0] for release in releases}) > 1:
        names = releases if len(releases) > 1 else [f"source {digest}" for digest in sources]
        listed = ", ".join(names[:4]) + (", …" if len(names) > 4 else "")
        warnings.append(
            f"the runs were trained with different versions of llama_c4 ({listed}), which can affect losses"
        )
    return [escape_control_characters(warning) for warning in warnings]


def _name_changes(runs: Sequence[RunSummary], key: str) -> str:
    versions = [run.code[key][-1] for run in runs if key in run.code]
    first_by_target = {version.target: version for version in reversed(versions)}
    changes = sorted({change for new in versions for change in first_by_target[new.target].list_changes(new)})
    return f" ({', '.join(changes[:4])})" if changes else ""
