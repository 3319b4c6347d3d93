"""The report, the figures and a sweep's ranking of runs at several model sizes and token budgets."""

import json
import re
from dataclasses import replace
from itertools import product

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.sweeps.ranking import format_sweep_ranking
from llama_c4.results.report import html
from llama_c4.results.report.plotting import render
from llama_c4.results.report.plotting.chart import list_runs
from llama_c4.results.report.plotting.request import PlotRequest, chart_folders
from tests.blank_figures import skip_inline_figures
from tests.results.mixed_folders import plant, plant_month, write_table

RATES = {0.002: 3.52, 0.004: 3.5, 0.008: 3.52}


@pytest.fixture(scope="module")
def month(tmp_path_factory):
    return plant_month(tmp_path_factory.mktemp("month"))


@pytest.fixture
def report(capsys):
    def run(*arguments):
        assert main(["report", *map(str, arguments)]) == 0
        return capsys.readouterr().out

    return run


@pytest.fixture
def page_charts(monkeypatch, tmp_path):
    """Return the charts of a folder's page by name, without drawing them."""
    charts = {}

    def record(chart, _):
        charts[chart.plot.name] = chart
        return b""

    monkeypatch.setattr("llama_c4.results.report.html.render_figure_file", record)
    skip_inline_figures(monkeypatch)

    def build(folder, *labels):
        html.write_report([folder], tmp_path / "page.md", labels=labels)
        return charts

    return build


def list_rows(text):
    """List the rows of the overview."""
    return text.split("\n\n")[2].splitlines()[2:]


def count_recipes(text):
    return {scale["name"]: len(scale["losses"]) for scale in json.loads(text).get("scales", ())}


@pytest.mark.slow
def test_controls_and_models_of_equal_parameters_share_a_scale(tmp_path, report):
    for control in ("none", "compute_matched", "step_matched", "fresh_10x"):
        plant(tmp_path, f"experiment=full_batch control={control}", {0.004: 5.8})
    plant(tmp_path, "model=20m optim=adamw", {0.004: 3.5})
    plant(tmp_path, "model=20m model.num_kv_heads=1 model.intermediate_size=1064", {0.004: 3.4}, parameters=20_383_040)
    expected = {"20m, 20 tokens per parameter": 2, "tiny, full batch and controls": 4}
    assert count_recipes(report(tmp_path, "--json")) == expected


@pytest.mark.parametrize(
    ("columns", "levels", "expected"),
    [
        ("batch_size,steps", [(128, 8000), (256, 4000)], []),
        ("batch_size,steps", [(128, 8000), (256, 4500)], [3, 3]),
        ("batch_size,steps", [(128, 5000), (256, 20000)], [3, 3]),
        ("batch_size,steps", [(128, 8000), (256, 4000), (128, 4000), (256, 2000)], [6, 6]),
        ("batch_size,steps", [(128, 8000), (256, 8000), (128, 100)], [6, 3]),
        ("batch_size,total_updates", [(128, 8000), (256, 4000), (128, 4000), (256, 2000), (128, 9)], [6, 6, 3]),
        ("num_parameters,total_tokens", [("20M", "1B"), ("20M", "2B"), ("90M", "2B")], [3, 3, 3]),
        ("parameters,tokens", [("20M", "2B"), ("40M", "1B"), ("80M", "500M")], []),
        ("optimizer,steps", [("adamw", 5000), ("muon", 4800)], []),
        ("tokens,steps", [("1B", 1000), ("1B", 2000), ("8B", 8000)], [3, 6]),
        ("batch_size,warmup_steps,steps", [(128, 500, 5000), (256, 2000, 20000)], [3, 3]),
        ("n_layer,parameters", [(6, 1000000), (12, 1005000), (24, 1050000)], [3, 6]),
        ("method,parameters", [("llama", 1000000), ("mamba", 1050000), ("llama", 2000000)], [3, 6]),
        ("model,parameters", [("llama", 1000000), ("mamba", 1000000)], [3, 3]),
    ],
)
def test_a_table_is_not_split_at_equal_cost(columns, levels, expected, tmp_path, report):
    rows = [(*level, lr, loss) for level, (lr, loss) in product(levels, RATES.items())]
    table = write_table(tmp_path, f"{columns},lr,loss", rows)
    assert list(count_recipes(report(table, "--json")).values()) == expected


@pytest.mark.parametrize(
    ("columns", "first", "second", "rate_factor", "has_row"),
    [
        ("n_layer,num_heads", (6, 4), (12, 8), 1, True),
        ("optimizer,steps", ("adamw", 5000), ("muon", 4800), 10, True),
        ("optimizer,steps", ("adamw", 5000), ("muon", 100), 10, False),
        ("parameters,tokens", ("20M", "2B"), ("40M", "1B"), 10, True),
        ("parameters,tokens", ("20M", "2B"), ("40M", "4B"), 10, False),
    ],
)
def test_a_designed_comparison_of_scales_keeps_its_row(columns, first, second, rate_factor, has_row, tmp_path, report):
    rows = [(*first, lr, loss) for lr, loss in RATES.items()]
    rows += [(*second, rate_factor * lr, loss - 0.07) for lr, loss in RATES.items()]
    if columns != "n_layer,num_heads":  # a debugging run, without which equal compute would not be split
        rows.append((first[0], 10, min(RATES), 9.0))
    assert ("+0.0700" in report(write_table(tmp_path, f"{columns},lr,loss", rows))) == has_row


@pytest.mark.slow
def test_only_the_own_folder_of_a_campaign_is_not_split(tmp_path, report):
    campaign = tmp_path / "campaign"
    plant(campaign / "runs/a", "model=20m optim=adamw", RATES)
    plant(campaign / "runs/b", "model=50m optim=adamw", {0.004: 3.2})
    (campaign / "stages").mkdir()
    for definition in ("", "[", "stages:", "stages: {a: {}, b: {}}"):  # a corrupt file must not hide the results
        (campaign / "campaign.yaml").write_text(definition)
        assert count_recipes(report(campaign, "--json")) == {}
    for folder in (tmp_path, campaign / "runs"):
        assert count_recipes(report(folder, "--json")) == {"50m": 1, "20m": 3}
    assert chart_folders([tmp_path], PlotRequest()).plot.x == "parameters"


@pytest.mark.slow
def test_the_headline_has_the_largest_scale_and_the_gain_that_no_section_repeats(month, report):
    text = report(month)
    headline = text.split("\n\n")[1]
    assert re.match(r"At 90m.*`adamw lr=0.003`.*3.1000.*20m.*`muon lr=0.016.*`adamw lr=0.004.*\+0.04", headline)
    card = json.loads(report(month, "--json"))
    tuned = card["scales"][2]
    assert text.count(f"{tuned['recipes'][0]['loss']:.4f}") == 2
    assert "ns_steps" in tuned["facts"]["differences"]
    assert "ns_steps" not in text
    assert tuned.keys() > card["studies"][0].keys()


def test_the_overview_names_what_makes_another_method(tmp_path, report):
    rows = [("20m loader=v2 lr=0.01 beta2=0.95 decay=0.1", 3.4), ("20m loader=v1 lr=0.01 beta2=0.95 decay=0.2", 3.5)]
    rows += [(f"20m loader=v1 lr={lr} beta2=0.9 decay=0.1", 3.6) for lr in (0.02, 0.04, 0.08)]
    rows.append(("50m loader=v1 lr=0.01 beta2=0.9 decay=0.1", 3.0))
    row = list_rows(report(write_table(tmp_path, "recipe,loss", rows)))[1]
    assert re.search("loader=v2.*loader=v1", row)


def test_the_overview_has_the_other_optimizer_although_its_best_recipe_has_another_schedule(tmp_path, report):
    rows = [("20m", "adamw", "cosine", lr, loss) for lr, loss in RATES.items()]
    rows += [("20m", "muon", "cosine", 4 * lr, loss - 0.04) for lr, loss in RATES.items()]
    rows += [("20m", "adamw", "wsd", 0.004, 3.49), ("50m", "adamw", "cosine", 0.004, 3.2)]
    row = list_rows(report(write_table(tmp_path, "model,optimizer,lr_schedule.name,lr,loss", rows)))[1]
    assert re.search(r"muon.*wsd.*adamw.*\+0.0300", row)


def test_the_overview_has_the_other_optimizer_although_only_its_labels_have_a_key(tmp_path, report):
    rows = [(f"20m adamw lr={lr} beta2=0.98", loss) for lr, loss in RATES.items()]
    rows += [(f"20m muon lr={4 * lr}", loss - 0.04) for lr, loss in RATES.items()]
    rows.append(("50m adamw lr=0.004 beta2=0.99", 3.2))
    table = write_table(tmp_path, "recipe,loss", rows)
    assert re.search(r"muon lr=0.016.*adamw lr=0.004.*\+0.0400", list_rows(report(table))[1])
    renamed = report(table, "--label", "20m muon lr=0.016=Ours")
    assert re.search(r"Ours.*adamw lr=0.004.*\+0.0400", list_rows(renamed)[1])


@pytest.mark.parametrize(
    ("columns", "small", "large"),
    [
        ("parameters,budget", ("20M", "400M"), ("90M", "2B")),
        ("num_parameters,total_targets", (20_000_000, 400_000_000), (90_000_000, 2_000_000_000)),
        ("Params (M),tokens_B", (20, 0.4), (90, 2)),
        ("parameters,tokens", ("20 000 000.0", '"400,000,000.0"'), ("90 000 000.0", '"2,000,000,000.0"')),
    ],
)
def test_the_usual_columns_of_size_and_budget_split_a_table(columns, small, large, tmp_path, report):
    rows = [(*scale, lr, loss) for scale, (lr, loss) in product((small, large), RATES.items())]
    table = write_table(tmp_path, f"{columns},lr,loss", rows)
    assert count_recipes(report(table, "--json")) == {"90M, 2B tokens": 3, "20M, 400M tokens": 3}


def test_the_overview_marks_an_inconclusive_lead_and_an_edge(tmp_path, report):
    losses = {"90m": (3.2, 3.0, 3.2), "50m": (3.5, 3.3, 3.301), "20m": (3.9, 3.7, 3.5)}
    rows = [(size, lr, loss) for size in losses for lr, loss in zip(RATES, losses[size], strict=True)]
    text = report(write_table(tmp_path, "model,lr,loss", rows), "--noise", 0.01)
    assert [re.findall(r"\((.*?)\)", row) for row in list_rows(text)] == [[], ["inconclusive"], ["edge"]]


def test_the_text_counts_the_scales_that_only_csv_has(tmp_path, report):
    rows = [(1073741824 // n, 56900000000 // n, lr, 2 + n + lr) for n in range(1, 24) for lr in (0.1, 0.2)]
    table = write_table(tmp_path, "parameters,tokens,lr,loss", rows)
    text = report(table)
    assert list_rows(text)[0].startswith("| 1.07B, 56.9B tokens |")
    assert len(list_rows(text)) == 20
    assert len(re.findall(r"## .* tokens", text)) == 6
    assert re.findall(r"(\d+) more scales", text) == ["3", "17"]
    assert report(table, "--format", "csv").count('B tokens"') == 23
    assert report(table, "--format", "markdown").startswith("| scale ")


def test_label_takes_short_labels_and_keeps_the_scales_of_a_table(tmp_path, report):
    rows = [
        (f"{name} {size} lr={lr}", RATES[lr] + len(name))
        for name in ("muon", "adamw")
        for size in ("20m", "50m")
        for lr in RATES
    ]
    table = write_table(tmp_path, "recipe,loss", rows)
    assert all("Ours" in row for row in list_rows(report(table, "--label", "muon lr=0.004=Ours")))
    assert count_recipes(report(table, "--json", "--label", "20m=S", "--label", "50m=M")) == {"M": 6, "S": 6}


@pytest.mark.slow
def test_label_takes_the_names_in_the_overview(month, report, page_charts):
    rows = list_rows(report(month))
    for index in (0, 2):
        option = rows[index].split("`")[1] + "=Our best"
        assert "`Our best`" in list_rows(report(month, "--label", option))[index]
    assert "Our best" in [series.label for series in page_charts(month, option)["loss"].series]


@pytest.mark.slow
def test_the_page_opens_with_the_largest_scale_and_mixes_no_scales(month, page_charts):
    charts = page_charts(month)
    assert {run.final_loss for run in list_runs(charts["summary"].series)} == {3.1}
    assert charts.keys() > {"loss", "train_loss", "loss_last_half", "lr", "grad_norm", "rate"}
    for chart in charts.values():
        losses = [run.final_loss for run in list_runs(chart.series)]
        assert max(losses) - min(losses) < 0.11


@pytest.mark.slow
def test_a_repeated_sweep_shares_a_figure_without_the_debugging_runs(tmp_path, page_charts):
    folder = tmp_path / "outputs"
    for size in ("20m", "50m"):
        plant(folder, f"model={size} optim=adamw", RATES)
    assert len(chart_folders([folder], PlotRequest()).panels) == 1
    plant(folder, "model=20m optim=adamw training.total_updates=400", {0.004: 7.2, 0.008: 7.3})
    assert [series.label for series in page_charts(folder)["summary"].series] == ["20m", "50m"]


@pytest.mark.slow
def test_plot_draws_every_run_in_the_panel_of_its_scale(month):
    chart = chart_folders([month], PlotRequest())
    assert {run.path for run in list_runs(chart.series)} == set(month.iterdir())
    limits = [axes.get_ylim() for axes in render.render_figure(chart).axes]
    assert len(limits) == 4
    assert all(high - low < 0.5 for low, high in limits)


@pytest.mark.slow
def test_long_legend_entries_differ_and_optima_sit_on_the_axis(tmp_path):
    plant(tmp_path, "model=20m optim=adamw", RATES, seeds=(1, 2))
    chart = chart_folders([tmp_path], PlotRequest())
    series = replace(chart.series[0], optimum=(0.004, 0.003, 0.005))
    legend = [(series.style, f"{'a=1 ' * 12}decay={value}{' b=2' * 12}") for value in (0, 1)]
    figure = render.render_figure(replace(chart, series=[series], legend=legend))
    first, second, *_ = figure.legends[0].get_texts()
    assert first.get_text() != second.get_text()
    (optimum,) = [line for line in figure.axes[0].lines if line.get_marker() == "D"]
    assert list(optimum.get_ydata()) == [0]


@pytest.mark.slow
def test_a_sweep_ranks_each_scale_and_judges_edges_among_the_runs_of_its_folder(tmp_path):
    runs = plant(tmp_path, "model=20m optim=adamw", {0.004: 3.5, 0.008: 3.6})
    runs += plant(tmp_path, "model=50m optim=adamw", {0.004: 3.2, 0.008: 3.3})
    assert re.findall(r"(\w+): .*lowest optim.lr", format_sweep_ranking(runs)) == ["50m", "20m"]
    plant(tmp_path, "model=20m optim=adamw", {0.002: 3.7})
    assert re.findall(r"(\w+): .*lowest optim.lr", format_sweep_ranking(runs)) == ["50m"]


@pytest.mark.slow
def test_only_a_scale_on_several_corpora_is_titled_with_them(tmp_path, report):
    for overrides in ("model=50m optim=adamw", "model=20m optim=adamw", "model=20m model.vocab_size=16000"):
        plant(tmp_path, overrides, RATES)
    titles = re.findall(r"## (\d+m.*)", report(tmp_path))
    assert titles == ["50m", "20m on c4, vocabulary of 32,000", "20m on c4, vocabulary of 16,000"]


@pytest.fixture(scope="module")
def promoted(tmp_path_factory):
    """Two optimizers at 20M, and AdamW's best rate and decay at 50M. Muon has its keys in another order."""
    folder = tmp_path_factory.mktemp("promoted")
    for beta2, decay in ((0.95, 0.1), (0.99, 0.1), (0.95, 0.0)):
        overrides = f"optim=adamw optim.beta2={beta2} optim.weight_decay={decay}"
        plant(folder, f"model=20m {overrides}", {lr: loss + beta2 - decay for lr, loss in RATES.items()})
        if decay:
            plant(folder, f"model=50m {overrides}", {0.004: 3 + beta2})
    plant(folder, "model=20m optim=muon", RATES, seeds=(1, 2))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("parts", ["beta2=0.95 weight_decay=0.1", "weight_decay=0.1 beta2=0.95"])
def test_label_takes_the_order_of_the_text_and_of_the_page(parts, promoted, page_charts, tmp_path):
    page_charts(promoted, f"adamw lr=0.004 {parts}=Ours")
    assert "`Ours" in list_rows((tmp_path / "page.md").read_text())[1]


@pytest.mark.slow
def test_a_promoted_recipe_keeps_its_name_in_the_overview_and_in_the_legend(promoted, report):
    assert all("`adamw lr=0.004 beta2=0.95 weight_decay=0.1`" in row for row in list_rows(report(promoted)))
    assert len(chart_folders([promoted], PlotRequest()).legend) == 4


@pytest.mark.parametrize("options", [(), ("--format", "latex")])
@pytest.mark.parametrize("sizes", [["20m"], ["20m", "50m"]])
def test_only_the_caption_of_one_scale_refers_to_the_best_recipe_overall(sizes, options, tmp_path, report):
    table = write_table(tmp_path, "model,lr,loss", [(size, *row) for size in sizes for row in RATES.items()])
    assert ("overall" in report(table, *options)) == (len(sizes) == 1)


def test_the_overview_keeps_a_value_with_spaces_whole(tmp_path, report):
    rows = [(f'"20m lr={lr} betas=(0.9, 0.95)"', loss) for lr, loss in RATES.items()]
    rows += [(f'"50m lr=0.004 betas=(0.9, {beta2})"', 2 + beta2) for beta2 in (0.95, 0.99)]
    text = report(write_table(tmp_path, "recipe,loss", rows))
    assert [row.split("`")[1] for row in list_rows(text)] == ["lr=0.004 betas=(0.9, 0.95)"] * 2


@pytest.mark.slow
def test_plot_options_select_the_best_only_within_a_scale(promoted, tmp_path):
    def list_panels(x, *folders):
        return chart_folders(folders, PlotRequest(x=x, hue="optim.name")).panels

    plant(tmp_path, "model=20m optim=adamw training.tokens_per_parameter=40", {0.004: 3.0})
    short, long = "20 tokens per parameter", "40 tokens per parameter"
    assert list_panels("parameters", promoted) == [""]
    assert list_panels("parameters", promoted, tmp_path) == [short, long]
    assert list_panels("tokens", promoted, tmp_path) == [f"20m, {short}", f"20m, {long}", f"50m, {short}"]


def test_a_budget_per_parameter_grows_with_the_model(tmp_path, report):
    rows = [("130M", 4, "adamw", 3.3), ("130M", 4, "muon", 3.2), ("520M", 1, "adamw", 3.1)]
    text = report(write_table(tmp_path, "parameters,tokens_per_parameter,optimizer,loss", rows), "--json")
    assert list(count_recipes(text).values()) == [1, 2]


def test_label_keeps_the_order_of_a_repeated_key(tmp_path, report):
    rows = [("muon lr=0.02 adam lr=0.01", 3.2), ("muon lr=0.01 adam lr=0.02", 3.3)]
    text = report(write_table(tmp_path, "recipe,loss", rows), "--label", f"{rows[0][0]}=Ours")
    assert "`Ours` has the lowest" in text


def test_row_of_a_scale_counts_diverged_runs_and_marks_a_leader_with_fewer_seeds(tmp_path, report):
    large = [("adamw", 1, 3.19), ("sgd", 1, 3.18), ("sgd", 2, 3.22), ("muon", 1, 3.1), ("muon", 2, "nan")]
    small = [("adamw", 1, 3.5), ("muon", 1, 3.4)]
    rows = [(8, *row) for row in large] + [(4, *row) for row in small]
    text = report(write_table(tmp_path, "n_layer,optimizer,seed,loss", rows))
    large_row, small_row = list_rows(text)
    assert "5 (1 diverged)" in large_row and "fewer seeds" in large_row
    assert "diverged" not in small_row and "fewer seeds" not in small_row
    assert "3.1900 (one run)" in text


def test_row_of_a_scale_states_identical_losses(tmp_path, report):
    rows = [(8, name, 1, 3.21234567) for name in ("adamw", "muon")] + [(4, "adamw", 1, 3.5), (4, "muon", 1, 3.4)]
    large_row, small_row = list_rows(report(write_table(tmp_path, "n_layer,optimizer,seed,loss", rows)))
    assert "no effect" in large_row and "no effect" not in small_row
