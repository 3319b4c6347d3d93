"""Choose the cases: a fixed selection by default, and all pairs of features with `--all-pairs SEED`."""

from tests.combinations.checks import CHECKS
from tests.combinations.covering import build_rows, list_levels, list_main_levels, list_missing, list_pairs, select_rows
from tests.combinations.features import Row, is_rejected, parse_level, parse_row

Case = tuple[Row, str]
"""A row and the name of a check."""

FIXED_ROWS = [
    parse_row(text)
    for text in (
        "precision:bfloat16 accumulation schedule:constant packed_launcher",
        "length:256 optim:muon gqa mask scaling:mup",
        "optim:custom model:squared_relu precision:float64 accumulation scaling:mup ema aux_loss penalty callback",
        "optim:soap model:custom groups",
        "optim:schedule_free model:transformers loader_v1 ema",
        "optim:accum_adamw model:running_mean accumulation deterministic dynamics observer",
        "optim:unclipped model:no_positions schedule:custom",
        "optim:sharded precision:float64",
        "optim:sam accumulation aux_loss groups masked_targets",
        "model:experts accumulation masked_targets",
        "optim:sophia accumulation",
        "engine:full_batch optim:kept_gradient",
        "engine:full_batch optim:schedule_free model:differential schedule:wsd ema dynamics",
        "engine:int64 model:attention_dropout accumulation recompute",
        "engine:awc accumulation schedule:constant untied gqa qk_norm scaling:completep",
        "engine:atc optim:accum_adamw loader_v1 deterministic",
        "engine:rule accumulation",
        "engine:diloco optim:anvil",
        "engine:complete optim:custom schedule:wsd",
        "engine:shared_stream accumulation deterministic",
        "engine:separate_streams accumulation loader_v1",
    )
]
"""The fixed selection has these rows, and generated rows for all levels that they lack."""


def list_cases(seed: int | None) -> list[Case]:
    """List the fixed selection, or with a seed every check on rows that contain all pairs."""
    if seed is None:
        rows = FIXED_ROWS + build_rows(list_missing(FIXED_ROWS, list_levels()), seed=0)
    else:
        rows = build_rows(list_pairs(list_main_levels()) + list_levels(), seed)

    cases = []
    for name, check in CHECKS.items():
        checked_rows = [row for row in rows if check.applies_to(row)]
        if seed is None and check.selection:
            levels = [parse_level(text) for text in check.selection.split()]
            assert not list_missing(checked_rows, levels), f"the check {name} needs another row in FIXED_ROWS"
            checked_rows = select_rows(checked_rows, levels)
        cases += [(row, name) for row in checked_rows]
    return sorted(cases, key=lambda case: rows.index(case[0]))


def list_rejected_pairs(seed: int | None) -> list[Row]:
    """List the pairs outside the documented limits. The fixed selection has each of their main levels."""
    pairs = [pair for pair in list_pairs(list_levels()) if is_rejected(pair)]
    if seed is None:
        return select_rows(pairs, list_main_levels())
    return pairs
