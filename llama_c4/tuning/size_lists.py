"""Resolve the lists in an arm, such as `model.intermediate_size=53,80`, which give one value per size."""

from collections.abc import Sequence

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.launch.campaign.schema import CampaignDefinition

_UNLISTED_KEY = "data.cache_dir"


def split_size_list(text: str) -> list[str]:
    """Split `KEY=A,B` into `KEY=A` and `KEY=B`. Any other override is its own only item."""
    overrides = read_overrides([text]).task
    if not overrides or not overrides[0].is_sweep:
        return [text]
    parsed = overrides[0].parse()
    if not (parsed.is_choice_sweep() and parsed.value().simple_form):  # type: ignore[union-attr]
        raise ConfigError(f"{text}: an arm takes one value, or one per size. List them, as in {overrides[0].key}=A,B.")
    return [f"{parsed.get_key_element()}={value}" for value in parsed.sweep_string_iterator()]


def select_size(overrides: Sequence[str], index: int) -> list[str]:
    """Replace each list by its value for the size with this index, counted from the smallest."""
    selected = []
    for text in overrides:
        items = split_size_list(text)
        selected.append(items[index] if len(items) > 1 else text)
    return selected


def list_stage_arms(definition: CampaignDefinition, stage: str) -> dict[str, list[str]]:
    """Return each arm of a stage → its overrides at that stage's size."""
    index = len(definition.list_ancestors(definition.find_size(stage)))
    return {arm: select_size(definition.arms[arm], index) for arm in definition.list_arms(stage)}


def keep_longer_lists(requested: Sequence[str], stored: Sequence[str], *, num_sizes: int) -> list[str]:
    """Keep each stored list that begins with a command's values for its sizes, so an old command undoes no growth."""
    stored_lists = {text: split_size_list(text) for text in stored}
    merged = []
    for text in requested:
        items = split_size_list(text)
        longer = (other for other, other_items in stored_lists.items() if other_items[:num_sizes] == items)
        merged.append(next(longer, text))
    return merged


def check_size_lists(definition: CampaignDefinition) -> None:
    """Raise ConfigError unless each list has a value for every size that its arm trains, and none for no size."""
    assert definition.search is not None
    sizes = [name for name, stage in definition.stages.items() if stage.longer_than is None]
    for arm, overrides in definition.arms.items():
        num_trained = sum(arm in definition.list_arms(size) for size in sizes)
        lists = [override for override in read_overrides(overrides).task if override.is_sweep]
        for override in lists:
            subject = f"arm {arm}: {override.text}"
            if override.key in definition.search.keys:
                raise ConfigError(
                    f"{subject}: the search chooses the values of {override.key}. Give one, as its start."
                )
            if override.key == _UNLISTED_KEY:
                raise ConfigError(f"{subject}: an arm reads the same token cache at all sizes. Give one folder.")
            num_values = len(split_size_list(override.text))
            if not num_trained <= num_values <= len(sizes):
                raise ConfigError(
                    f"{subject}: expected one value per size, but it has {num_values} for "
                    f"{format_count(len(sizes), 'size')}. Give the arm one value per size, from the smallest. To "
                    "compare several values, make each an arm."
                )
