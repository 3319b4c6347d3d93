"""Settings that apply only if another setting of their section has certain values."""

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
        section_name, _, name = key.partition(".")
        section = sections.get(section_name)
        value = getattr(section, name, None)
        actual = getattr(section, controlling_key.partition(".")[2], None)
        if actual in enabling_values and example is not None and value in (None, ()):
            yield f"{key}={format_value(value)}: {controlling_key}={actual} requires a value. Set {key}={example}."
        elif actual not in enabling_values and value is not None:
            yield (
                f"{key}={format_value(value)} has no effect with {controlling_key}={actual}. "
                f"Set {key}=null or {controlling_key}={enabling_values[0]}."
            )


def unset_disabled_keys(jobs: list[list[str]]) -> list[list[str]]:
    """If only some jobs of a grid enable a key, make its override null in the others, and drop those that then repeat.

    For example, `model.parametrization=standard,mup model.base_width=64,128` gives three jobs: two with mup, and one
    standard job with `model.base_width=null`.

    Args:
        jobs: The overrides of each job, all with the same keys.
    """
    for key, (controlling_key, enabling_values, _) in DEPENDENT_KEYS.items():
        enabling = {f"{controlling_key}={value}" for value in enabling_values}
        are_enabled = []
        for job in jobs:
            are_enabled.append(any(override.lstrip("+") in enabling for override in job))
        if not any(are_enabled):
            continue
        key_overrides = [override for override in jobs[0] if override.lstrip("+").startswith(f"{key}=")]
        if not key_overrides:
            continue

        first_override = key_overrides[0]
        null_override = first_override.partition("=")[0] + "=null"
        kept_jobs = []
        for job, is_enabled in zip(jobs, are_enabled, strict=True):
            if is_enabled:
                kept_jobs.append(job)
            elif first_override in job:  # the jobs with the key's other values would repeat this job
                kept_jobs.append([null_override if override == first_override else override for override in job])
        jobs = kept_jobs
    return jobs
