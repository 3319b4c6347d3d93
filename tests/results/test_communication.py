"""Next to decentralized runs, synchronous training counts as one all-reduce per update."""

from dataclasses import replace

import pytest

from llama_c4.results.communication import count_arm_bytes
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.encoding import format_level
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.runs.run_summary import Metrics, RunSummary, read_run
from tests.fake_runs import ENVIRONMENT, UPDATES, write_run

MODEL_BYTES = 4 * ENVIRONMENT["parameters"]


@pytest.fixture(scope="module")
def sync(tmp_path_factory: pytest.TempPathFactory) -> RunSummary:
    return read_run(write_run(tmp_path_factory.mktemp("runs"), "sync"))


def decentralize(run: RunSummary, num_workers: int, bytes_per_update: int, graph: str = "complete") -> RunSummary:
    records = [{**record, "bytes_sent": bytes_per_update * record["update"]} for record in run.records]
    return replace(
        run,
        path=run.path.with_name(f"{graph}{num_workers}"),
        settings={**run.settings, "topology.name": graph, "topology.num_workers": num_workers},
        result={**run.result, "bytes_sent": bytes_per_update * UPDATES},
        metrics=Metrics.from_records(records),
    )


def test_each_arm_has_the_mean_of_its_finished_runs(sync: RunSummary) -> None:
    diverged = replace(decentralize(sync, 4, 1), result={"status": "diverged", "bytes_sent": 1})
    arms = {
        "sync": [sync],
        "rule": [decentralize(sync, 4, 10), decentralize(sync, 4, 20), diverged],
        "independent": [decentralize(sync, 2, 0, "identity")],
        "diverged": [diverged],
    }
    counted = count_arm_bytes(arms)
    assert counted.bytes_sent == {
        "sync": 1.5 * MODEL_BYTES * UPDATES,
        "rule": 15 * UPDATES,
        "independent": 0,
        "diverged": None,
    }
    assert "4 workers" in counted.note


def test_baseline_on_real_ranks_counts_with_the_fewest_workers(sync: RunSummary) -> None:
    on_ranks = replace(sync, result={**sync.result, "bytes_sent": 7})
    counted = count_arm_bytes({"sync": [on_ranks], "a": [decentralize(sync, 8, 1)], "b": [decentralize(sync, 2, 1)]})
    assert counted.bytes_sent["sync"] == MODEL_BYTES * UPDATES


def test_extra_gradient_passes_count_in_bytes_and_flops(sync: RunSummary) -> None:
    records = [{**record, "extra_gradient_passes": record["update"]} for record in sync.records]
    sam = replace(sync, metrics=Metrics.from_records(records))
    counted = count_arm_bytes({"sam": [sam], "gossip": [decentralize(sync, 2, 1)]})
    assert counted.bytes_sent["sam"] == 2 * MODEL_BYTES * UPDATES
    assert sam.passes_per_update == 2 * sync.passes_per_update


def test_runs_without_mixing_have_no_bytes(sync: RunSummary) -> None:
    assert count_arm_bytes({"sync": [sync]}) is None


def test_figure_averages_seeds_whose_traffic_differs(sync: RunSummary) -> None:
    other = decentralize(sync, 4, 13)
    other = replace(other, path=other.path.with_name("other"), settings={**other.settings, "runtime.seed": 1})
    runs = [decentralize(sync, 4, 11), other]
    chart = build_chart(build_plot(runs, x="bytes"), runs)
    assert chart.series[0].curve.x.tolist() == [12 * update for update in (30, 60, 90, 120)]


def test_legend_names_a_rule_only_for_runs_that_have_one() -> None:
    keys = ["topology", "topology.rule._target_"]
    assert format_level(keys, ("complete", "my.rule")) == "complete rule=my.rule"
    assert format_level(keys, ("sync", ...)) == "sync"


def test_figure_names_a_rule_that_sends_nothing(sync: RunSummary) -> None:
    runs = [decentralize(sync, 4, 10), decentralize(sync, 4, 0, "silent")]
    (note,) = build_chart(build_plot(runs, x="bytes"), runs).notes
    assert "no bytes" in note and "silent" in note


def test_figure_includes_the_baseline_with_a_note(sync: RunSummary) -> None:
    runs = [sync, decentralize(sync, 4, 10)]
    chart = build_chart(build_plot(runs, x="bytes"), runs)
    assert {series.curve.x[-1] for series in chart.series} == {1.5 * MODEL_BYTES * UPDATES, 10 * UPDATES}
    assert "4 workers" in chart.caption
