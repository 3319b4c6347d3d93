"""Options for reading a table of final losses. `--help` imports this module, so it must avoid heavy imports."""

from collections.abc import Sequence
from dataclasses import dataclass

MAX_RUNS = 20_000


@dataclass(frozen=True, kw_only=True)
class TableOptions:
    """Column names and the size limit of a loss table. Other columns get the role of their name.

    Attributes:
        recipe_column: Columns whose values together identify a recipe.
        scale_column: Columns whose values must not compete, such as a model size.
        ignore_column: Columns that do not matter. `*` stands for all that have no role.
        max_table_runs: Largest number of runs. A row that holds a mean counts as its number of seeds.
        over: Key of the swept hyperparameter. If the table has such a column, recipe names include it as `KEY=VALUE`.
        has_sizes: Also read each row's parameters, tokens and learning rate, and match recipes across sizes.
    """

    recipe_column: Sequence[str] = ()
    scale_column: Sequence[str] = ()
    ignore_column: Sequence[str] = ()
    seed_column: str | None = None
    loss_column: str | None = None
    count_column: str | None = None
    sd_column: str | None = None
    status_column: str | None = None
    parameters_column: str | None = None
    tokens_column: str | None = None
    lr_column: str | None = None
    max_table_runs: int = MAX_RUNS
    over: str | None = None
    has_sizes: bool = False
