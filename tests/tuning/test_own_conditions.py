"""Arms with their own data or budget, and the caveats that their verdicts carry."""

import json
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.data.cache import TokenCache, identify_validation
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study
from tests.micro_run import DATA
from tests.tuning.study_folder import chart_of, read_rows

pytestmark = pytest.mark.slow

HALF = "--arm=half=training.total_updates=4"  # the shared budget is 1,024 tokens, or 8 updates


def list_starts(folder="study"):
    return {key: template.start for key, template in read_study(Path(folder)).templates.items()}


def record_costs(arm, seconds, **environment):
    """Give an arm's runs on new seeds a training time and an environment.json."""
    results = collect_results(read_study(Path("study")))
    for key in results.plan.select_runs("size-1", arm, "confirm"):
        run_dir = Path("study", results.ledger.get_path(key))
        result = json.loads((run_dir / "result.json").read_text())
        (run_dir / "result.json").write_text(json.dumps(result | {"training_seconds": seconds}))
        hardware = {"hardware": {"cpu": "cpu"}, "threads": 1}
        (run_dir / "environment.json").write_text(json.dumps(hardware | environment))


def test_speedups_and_costs_account_for_an_arms_budget(lab):
    """The arm is the baseline with fewer tokens, so it is neither faster nor slower."""
    assert lab.start("--arm=base=", "--arm=short=training.total_updates=6") == 0
    record_costs("base", 8.0)
    record_costs("short", 6.0)
    results = collect_results(read_study(Path("study")))
    base, short = results.rows
    assert [row["tokens"] for row in read_rows()] == [1024, 768] and short.verdict == "worse"
    assert short.speedup.ratio == pytest.approx(1, abs=0.05) and short.speedup.low < 1 < short.speedup.high
    assert short.time_speedup.ratio == pytest.approx(short.speedup.ratio)
    assert results.compute_tuning_cost("short") == 0.75 * len(short.search.losses)
    assert results.compute_tuning_cost("base") == len(base.search.losses)


def test_every_format_states_the_caveats_even_without_the_runs(lab, capsys):
    assert lab.start("--arm=base=", f"{HALF} data.fixed_tokens=256", "--no-speedup") == 0
    record_costs("base", 1.0, flops_per_token=1000, has_exact_flops=True)
    record_costs("half", 1.0, flops_per_token=2040, has_exact_flops=False, is_causal=False)
    phrase = "has 0.5 times the tokens, an estimated 1.02 times the FLOPs, other training data and a model that is not"
    capsys.readouterr()
    assert main(["compare", "study/confirm/size-1"]) == 0
    output = capsys.readouterr().out
    assert f"half {phrase}" in output or "base has 2 times the tokens, an estimated 0.98 times the FLOPs" in output

    assert main(["report", "study"]) == 0
    assert f"half is significantly worse than base. It {phrase}" in capsys.readouterr().out
    shutil.rmtree("study/confirm")
    for table_format in ("latex", "markdown", "csv"):
        assert main(["report", "study", f"--format={table_format}"]) == 0
        assert phrase in " ".join(capsys.readouterr().out.split())
    assert any(f"half {phrase}" in note for note in chart_of().notes)
    caveats = json.loads(Path("study/comparison.json").read_text())["caveats"]
    assert [(caveat["arm"], caveat["kind"]) for caveat in caveats] == [
        ("half", kind) for kind in ("tokens", "flops", "data", "noncausal")
    ]


@pytest.mark.release
def test_unequal_updates_are_stated(lab):
    arms = ["--arm=base=training.epoch_tokens=512", "--arm=often=training.epoch_tokens=192"]
    assert lab.start(*arms, "training.epoch_boundary=exact", "--no-speedup") == 0
    (caveat,) = json.loads(Path("study/comparison.json").read_text())["caveats"]
    assert caveat["kind"] == "updates" and caveat["text"].startswith("11 updates instead of 8")


@pytest.mark.release
def test_own_budget_and_data_hold_in_a_grown_and_in_the_deeper_study(lab, capsys):
    arms = ["--arm=base=data.passes=1 data.fixed_tokens=512 training.total_tokens=2048", "--arm=fresh=data.passes=1"]
    assert lab.start(*arms, "--no-speedup") == 0
    grown = lab.grow(arms[0], "--arm=short=training.tokens_per_parameter=0.25", "--arm=eps=optim.eps=1e-6")
    assert all(config.training.tokens_per_parameter or config.optim.eps == 1e-6 for config in grown)
    assert {config.model.hidden_size for config in lab.grow("model.hidden_size=16,32")} == {32}
    rows = {(row["stage"], row["arm"]): row for row in read_rows()}
    for (stage, arm), config in list_starts().items():
        row = rows[stage, arm]
        expected_tokens = pytest.approx(row["parameters"] / 4, abs=16) if arm == "short" else 2048
        assert (row["tokens"], config.data.fixed_tokens) == (expected_tokens, None if arm == "fresh" else 512)

    assert main(["campaign", "study/deeper.yaml", "--folder=deeper"]) == 0
    for row in read_rows("deeper"):
        assert row["tokens"] == rows["size-2", row["arm"]]["tokens"]
    assert [config.data.fixed_tokens for config in list_starts("deeper").values()] == [512, None, 512, 512]

    capsys.readouterr()
    assert lab.tune("training.total_updates=8,32") == 2
    assert "short has a budget of its own" in capsys.readouterr().err


def test_validation_tokens_are_compared_once_the_caches_exist(lab, capsys):
    other = ["data.cache_dir=other", "data.chain_seed=7"]
    arms = ["--arm=base=", f"--arm=other={' '.join(other)}"]
    assert lab.start(*arms, "--dry-run") == 2
    output = "".join(capsys.readouterr())
    assert "no token cache" in output
    assert "arm other: searches" in output and "validation tokens of" not in output

    assert main(["prepare", "model=tiny", "model.vocab_size=64", *DATA, *other]) == 0
    capsys.readouterr()
    assert lab.start(*arms) == 2
    assert "other needs the validation tokens of base" in capsys.readouterr().err
    assert not lab.trained and not Path("study").exists()


def test_added_cache_needs_its_own_recipe_and_the_baselines_cache(lab, micro_cache, capsys):
    shutil.copytree(micro_cache, "copy")
    assert lab.start("--arm=base=data.cache_dir=copy", "--no-speedup") == 0
    assert lab.tune(f"--arm=same=data.cache_dir={micro_cache}") == 2
    assert "base and same differ only in data.cache_dir" in capsys.readouterr().err

    shutil.rmtree("copy")
    assert lab.tune("--arm=repeated=data.fixed_tokens=256") == 2
    assert "to check that repeated and base have the same validation tokens" in capsys.readouterr().err


@pytest.mark.release
def test_data_from_the_baselines_preset_is_not_inherited_but_stated(lab):
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/repeated.yaml").write_text("# @package _global_\ndata:\n  fixed_tokens: 512\n")
    arms = ["--arm=base=experiment=repeated", "--arm=eps=optim.eps=1e-6"]
    assert lab.start("--config-dir=conf", *arms, "--no-speedup") == 0
    assert [config.data.fixed_tokens for config in list_starts().values()] == [512, None]
    assert [caveat.kind for caveat in collect_results(read_study(Path("study"))).rows[1].caveats] == ["data"]


@pytest.mark.release
def test_a_custom_model_without_a_count_does_not_read_as_equal_flops(lab):
    assert lab.start("--arm=base=", "--arm=own=model._target_=llama_c4.model.llama.Llama", "--no-speedup") == 0
    record_costs("base", 1.0, flops_per_token=1000, has_exact_flops=False)
    record_costs("own", 1.0, flops_per_token=1000, has_exact_flops=False)
    assert [caveat.kind for caveat in collect_results(read_study(Path("study"))).rows[1].caveats] == ["flops"]


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["--arm=repeated=data.fixed_tokens=512", "--arm=fresh="], "data.fixed_tokens=null"),
        (["--arm=a=data.files=a.txt", "--arm=b=data.files=b.txt"], "give each arm its data.cache_dir"),
    ],
)
def test_arms_with_equal_data_get_the_hint_that_applies(lab, capsys, arguments, hint):
    lab.base = ["model=tiny", "optim.lr=0.01", "data=files", "data.files=a.txt", "data.cache_dir=cache", "runtime=cpu"]
    lab.base += ["model.context_length=16", "training.batch_tokens=128", "training.total_tokens=65536"]
    assert lab.start(*arguments, "--dry-run") == 2
    assert hint in capsys.readouterr().err


def test_changed_validation_tokens_prevent_growth_and_verdicts(lab, micro_cache, capsys):
    assert lab.start("optim.weight_decay=0.1,0.3", "--no-speedup") == 0
    first, second, *_ = Path("study/confirm/size-1").iterdir()
    identity = identify_validation(TokenCache.open(micro_cache))
    (first / "environment.json").write_text(json.dumps({"validation_identity": identity}))
    assert lab.grow("runtime.seed=1,2,3")

    (second / "environment.json").write_text(json.dumps({"validation_identity": f"0{identity}"}))
    assert lab.tune("runtime.seed=1,2,3,4") == 2
    assert "validation tokens" in capsys.readouterr().err
    assert main(["report", "study"]) == 0
    assert [row["verdict"] for row in read_rows()] == [None, None]
