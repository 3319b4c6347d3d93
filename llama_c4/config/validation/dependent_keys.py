"""Settings that apply only if another setting of their section has certain values."""

from __future__ import annotations

from collections.abc import Iterator

from llama_c4.config.formatting import format_value

DEPENDENT_KEYS = {
    "topology.matching_seed": ("topology.name", ("random_matching",), "NUMBER"),
    "topology.matrix_file": ("topology.name", ("matrix",), "FILE.json"),
    "training.checkpoint_every_epochs": ("training.checkpoint_policy", ("interval",), None),
    "training.checkpoint_epochs": ("training.checkpoint_policy", ("explicit",), "[1,2]"),
    "model.base_width": ("model.parametrization", ("mup", "completep"), "WIDTH_OF_THE_TUNED_MODEL"),
    "model.base_depth": ("model.parametrization", ("completep",), "LAYERS_OF_THE_TUNED_MODEL"),
}
"""Key → (controlling key, enabling values, example). An enabled key is required, unless its example is None."""


def check_dependent_keys(**sections: object) -> Iterator[str]:
    """Yield an error for each key of these config sections that is required but null, or set but not enabled."""
    for key, (controlling_key, enabling_values, example) in DEPENDENT_KEYS.items():
        section = sections.get(key.partition(".")[0])
        value, actual = (getattr(section, name.partition(".")[2], None) for name in (key, controlling_key))
        if actual in enabling_values and example is not None and value in (None, ()):
            yield f"{key}={format_value(value)}: {controlling_key}={actual} requires a value. Set {key}={example}."
        elif actual not in enabling_values and value is not None:
            yield (
                f"{key}={format_value(value)} has no effect with {controlling_key}={actual}. "
                f"Set {key}=null or {controlling_key}={enabling_values[0]}."
            )


def unset_disabled_keys(jobs: list[list[str]]) -> list[list[str]]:
    """If only some jobs of a grid enable a key, make its override null in the others, and drop those that then repeat.

    Args:
        jobs: The overrides of each job, all with the same keys.
    """
    for key, (controlling_key, enabling_values, _) in DEPENDENT_KEYS.items():
        enabling = {f"{controlling_key}={value}" for value in enabling_values}
        are_enabled = [any(override.lstrip("+") in enabling for override in job) for job in jobs]
        if any(are_enabled) and (first := next((o for o in jobs[0] if o.lstrip("+").startswith(f"{key}=")), None)):
            jobs = [
                job if is_enabled else [f"{first.partition('=')[0]}=null" if o == first else o for o in job]
                for job, is_enabled in zip(jobs, are_enabled, strict=True)
                if is_enabled or first in job
            ]
    return jobs
