"""`llama-c4 compare` on real runs, trained separately and in a pack."""

import json
import re

import pytest

from llama_c4.commands.main import main
from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob, run_pack
from llama_c4.run.train import run_training
from tests.micro_run import micro_overrides


@pytest.fixture(scope="module")
def runs(micro_cache, tmp_path_factory):
    """Two learning rates with two seeds each. The first is trained run by run, the second in a pack."""
    folder = tmp_path_factory.mktemp("compared")

    def config(lr, seed, *extra):
        overrides = [
            f"optim.lr={lr}",
            f"runtime.seed={seed}",
            f"run.name=lr{lr}-s{seed}",
            "logging.progress=off",
            *extra,
        ]
        return compose_config([*micro_overrides(micro_cache, folder), *overrides])

    for seed in (1, 2):
        run_training(config(1e-3, seed))
    run_pack([PackJob(str(seed), config(4e-3, seed)) for seed in (1, 2)])
    return folder


@pytest.mark.slow
def test_runs_with_the_same_seed_are_paired_across_packs(runs, capsys):
    capsys.readouterr()
    assert main(["compare", str(runs)]) == 0
    assert re.search(r"2 \(seeds 1 2\).*same .*weights.*same data order", capsys.readouterr().out)
    attempts = [json.loads((run / "lineage.jsonl").read_text()) for run in sorted(runs.iterdir())]
    assert (
        len({attempt["initial_weights"] for attempt in attempts})
        == len({attempt["blocks"] for attempt in attempts})
        == 2
    )


@pytest.mark.slow
def test_evaluate_restores_the_validation_sampling_error(runs, capsys):
    def row():
        capsys.readouterr()
        assert main(["compare", str(runs)]) == 0
        return next(line for line in capsys.readouterr().out.splitlines() if "eval noise" in line)

    expected = row()
    assert "95% CI" in expected
    (sums,) = (runs / "lr0.001-s1" / "validation_sums").iterdir()
    sums.unlink()
    assert "llama-c4 evaluate" in row()
    assert main(["evaluate", str(runs / "lr0.001-s1")]) == 0
    assert row() == expected
