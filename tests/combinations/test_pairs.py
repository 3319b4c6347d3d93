"""Features work in combination, or the combination is rejected. `features.py` lists them."""

import pytest

from llama_c4.commands.main import main
from tests.combinations.checks import CHECKS, Baseline
from tests.combinations.features import FACTORS, Row, build_overrides, format_row
from tests.combinations.runs import locate, reserve_folder
from tests.combinations.selection import list_cases, list_rejected_pairs
from tests.warm_start import WarmStart

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    seed = metafunc.config.getoption("--all-pairs")
    if "pair" in metafunc.fixturenames:
        metafunc.parametrize("pair", list_rejected_pairs(seed), ids=format_row)
    else:
        cases = list_cases(seed)
        ids = [f"{check}-{format_row(row)}" for row, check in cases]
        metafunc.parametrize(("row", "check"), cases, ids=ids)


@pytest.fixture(scope="module")
def baselines() -> dict[str, Baseline]:
    """The runs that have been trained, which the checks of a row share."""
    return {}


def test_runs_agree(row: Row, check: str, baselines: dict[str, Baseline], warm: WarmStart) -> None:
    label = format_row(row)
    if label not in baselines:
        baselines[label] = Baseline(row, warm)
    CHECKS[check].run(baselines[label])


def test_unsupported_pair_is_rejected_by_name(pair: Row, capsys: pytest.CaptureFixture[str]) -> None:
    folder = reserve_folder()
    assert main(["train", *build_overrides(pair), *locate(folder)]) == 2
    assert not folder.exists()

    keys = []
    for factor, name in pair.items():
        overrides = FACTORS[factor][name].overrides.split()
        keys += [override.lstrip("+").partition("=")[0] for override in overrides]
    message = capsys.readouterr().err
    assert any(key in message for key in keys), message
