"""Settings have the docstrings that reports show."""

from llama_c4.config.fields import leaves, list_leaves
from llama_c4.config.schema import frozen, recipe


@frozen
class Base:
    inherited: int = recipe()
    """First line.

    Second line."""
    replaced: int = recipe()
    """Old."""


@frozen
class Derived(Base):
    undocumented: int = recipe()
    replaced: int = recipe()
    """New."""


def test_a_field_has_the_docstring_of_the_nearest_class() -> None:
    docs = {leaf.key: leaf.doc for leaf in list_leaves(Derived, "")}
    assert docs == {"inherited": "First line.\n\nSecond line.", "replaced": "New.", "undocumented": ""}
    assert leaves()["optim.lr"][0].doc


def test_every_setting_of_every_variant_is_documented() -> None:
    assert [(leaf.key, leaf.variants) for group in leaves().values() for leaf in group if not leaf.doc] == []
