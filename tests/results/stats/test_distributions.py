"""The distribution functions against SciPy's direct implementations."""

import math
import subprocess
import sys

import pytest
from scipy import stats

from llama_c4.results.stats.distributions import (
    f_tail,
    find_root,
    minimum_detectable_effect,
    t_tail,
    tukey_critical,
    tukey_tail,
)


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "df"), [(2, 3), (3, 1), (6, 7.5), (24, 200), (3600, 10), (6, math.inf)])
def test_tukey_matches_the_studentized_range(groups, df):
    critical = tukey_critical(groups, df)
    assert stats.studentized_range.sf(critical * 2**0.5, groups, df) == pytest.approx(0.05, abs=1e-5)
    for t in (0.6 * critical, 1.3 * critical):
        assert tukey_tail(t, groups, df) == pytest.approx(stats.studentized_range.sf(t * 2**0.5, groups, df), rel=2e-4)


@pytest.mark.parametrize("df", [1, 2.5, 30, 1e5])
def test_the_detectable_effect_has_80_percent_power(df):
    power = stats.nct.sf(stats.t.ppf(0.975, df), df, minimum_detectable_effect(df))
    assert power == pytest.approx(0.8, abs=1e-6)


def test_large_and_infinite_degrees_of_freedom():
    assert f_tail(1.02, 3599, 7200) == pytest.approx(stats.f.sf(1.02, 3599, 7200))
    assert f_tail(4, 1, math.inf) == pytest.approx(t_tail(2, math.inf)) == pytest.approx(math.erfc(2**0.5))


def test_a_root_outside_the_bracket_is_clipped():
    assert [find_root(lambda x, zero=zero: x - zero, 0, 1) for zero in (-1, 0.25, 2)] == pytest.approx([0, 0.25, 1])


@pytest.mark.slow
def test_scipy_is_imported_only_when_used():
    modules = "llama_c4.commands.main, llama_c4.launch.campaign.definition, llama_c4.results.comparison"
    modules += ", llama_c4.results.comparable_runs"
    subprocess.run([sys.executable, "-c", f"import sys, {modules}; assert 'scipy' not in sys.modules"], check=True)


@pytest.mark.slow
def test_comparing_two_recipes_does_not_import_scipy_stats(tmp_path):
    """That import would add half to the command's time."""
    table = tmp_path / "losses.csv"
    table.write_text("recipe,seed,loss\na,1,3.50\na,2,3.52\na,3,3.51\nb,1,3.53\nb,2,3.54\nb,3,3.55\n")
    program = (
        "import sys; from llama_c4.commands.main import main\n"
        "for options in ([], ['--unpaired'], ['--noise=0.01', '--json']):\n"
        "    assert main(['compare', sys.argv[1], *options]) == 0\n"
        "assert 'scipy.special' in sys.modules and 'scipy.stats' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, table], check=True)
