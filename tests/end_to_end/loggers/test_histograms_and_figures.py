"""A callback's histograms and figures reach the run folder, dashboards and exports once, across stops and a kill."""

import shutil
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.train import train_main
from llama_c4.config.errors import ConfigError
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from llama_c4.run.published.export import export_run_dataset, export_run_tables
from llama_c4.storage.metrics.records import compute_edges
from llama_c4.storage.metrics.wandb.pipe import build_log_item
from llama_c4.storage.metrics.wandb.process import convert_values
from llama_c4.storage.metrics.wandb.sink import WandbSink
from llama_c4.storage.metrics.wandb.upload import rebuild_wandb
from tests.end_to_end.runs import records, train_until
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow
event_accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")

LOOK = ["+callbacks.look._target_=tests.end_to_end.loggers.look.Look", "logging.progress=off"]
SHORT = ["training.total_tokens=512", "training.epoch_tokens=512"]
UPDATES = [1, 2, 3, 4]


def read_looks(folder: Path) -> list[dict]:
    return [record for record in records(folder) if record["kind"] == "look"]


def list_figures(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def train_with_stops(overrides: list[str], folder: Path) -> None:
    """Stop within update 2, lose the checkpoint of a stop within update 4 as after a kill, and finish."""
    config = compose_config([*overrides, *LOOK, *SHORT])
    assert train_until(config, 11) == 75
    assert len(list_figures(folder / "figures")) == 2  # update 2's figure waits in the checkpoint
    saved = shutil.copytree(folder / "rescue", folder.parent.parent / "saved")
    assert train_until(config, 27) == 75
    shutil.rmtree(folder / "rescue")
    saved.rename(folder / "rescue")
    assert train_until(config, 14) == 75
    assert len(list_figures(folder / "figures")) == 2
    assert train_until(config, None) == 0


@pytest.fixture(scope="module")
def resumed(micro_cache, tmp_path_factory) -> Path:
    runs = tmp_path_factory.mktemp("look") / "runs"
    train_with_stops([*micro_overrides(micro_cache, runs), "logger=tensorboard"], runs / "micro")
    return runs / "micro"


def test_a_resumed_run_has_the_records_and_figures_of_an_uninterrupted_one(resumed, micro, tmp_path):
    assert train_main([*micro, *LOOK, *SHORT]) == 0
    looks = read_looks(resumed)
    assert looks == read_looks(tmp_path / "runs" / "micro")
    assert [sum(look["tokens_histogram"]["counts"]) for look in looks] == [128] * 4
    assert list_figures(resumed / "figures") == [*(look["a/color_image"]["file"] for look in looks), "own.png"]


def test_tensorboard_has_each_once(resumed):
    sizes = event_accumulator.STORE_EVERYTHING_SIZE_GUIDANCE
    reader = event_accumulator.EventAccumulator(str(resumed / "tensorboard"), sizes, purge_orphaned_data=False).Reload()
    histograms = reader.Histograms("look/weights_histogram")
    images = reader.Images("look/a/color_image")
    assert [event.step for event in histograms] == [event.step for event in images] == UPDATES
    for look, event, image in zip(read_looks(resumed), histograms, images, strict=True):
        stored = look["weights_histogram"]
        shown = event.histogram_value
        assert (shown.bucket, shown.bucket_limit) == (stored["counts"], compute_edges(stored)[1:])
        assert (shown.num, shown.sum) == (64 * 16, stored["sum"])
        assert shown.sum_squares == pytest.approx(look["norm"] ** 2, rel=1e-5)
        assert image.encoded_image_string == (resumed / "figures" / look["a/color_image"]["file"]).read_bytes()
        assert (image.width, image.height) == (20, 10)


def test_a_record_becomes_wandbs_own_types(resumed):
    look = read_looks(resumed)[0]
    values = convert_values(build_log_item(look, 1, resumed)["values"])
    assert values["look/weights_histogram"].histogram == look["weights_histogram"]["counts"]
    assert values["look/a/color_image"].image.getpixel((0, 0)) == (1, 0, 0, 255)


@pytest.mark.release
def test_wandb_has_each_once_live_and_uploaded(micro, tmp_path, wandb_server, monkeypatch):
    monkeypatch.setitem(WandbSink.__init__.__kwdefaults__, "close_seconds", 600.0)
    folder = tmp_path / "runs" / "micro"
    config = compose_config([*micro, *LOOK, *SHORT, "logging.wandb.mode=online", "logging.wandb.entity=lab"])
    assert train_until(config, 11) == 75
    assert train_until(config, None) == 0
    rebuild_wandb(folder, mode="online")
    assert len(wandb_server.rows) == 2
    for all_rows in wandb_server.rows.values():
        rows = [row for row in all_rows if "look/norm" in row]
        assert [row["global_step"] for row in rows] == UPDATES
        for row, look in zip(rows, read_looks(folder), strict=True):
            stored = look["weights_histogram"]
            expected = {"_type": "histogram", "values": stored["counts"], "bins": compute_edges(stored)}
            assert row["look/weights_histogram"] == expected
            assert row["look/a/color_image"]["sha256"][:12] in look["a/color_image"]["file"]
            png = (folder / "figures" / look["a/color_image"]["file"]).read_bytes()
            assert png in wandb_server.received


def test_exports_have_only_the_logged_figures(resumed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = [look["a/color_image"]["file"] for look in read_looks(resumed)]
    export_run_tables(resumed.parent, tmp_path / "study")
    export_run_dataset(resumed, tmp_path / "run")
    (folder,) = (tmp_path / "run").rglob("figures")
    assert list_figures(folder) == list_figures(tmp_path / "study" / "figures" / "micro") == names
    assert not any(str(resumed.parent).encode() in path.read_bytes() for path in folder.iterdir())

    imported = llama_c4.load(tmp_path / "run")
    assert list_figures(imported.weights.run_folder / "figures") == names
    histogram = imported.records("look")[0]["weights_histogram"]
    assert len(histogram["edges"]) == len(histogram["counts"]) + 1


@pytest.mark.parametrize(
    ("name", "word"),
    [("weights", "histogram,"), ("look/weights_histogram", "histogram,"), ("a/color", "figure,"), ("x", "no such")],
)
def test_plot_says_what_a_field_is(resumed, name, word):
    runs = [read_run(resumed)]
    assert build_plot(runs, y="look/norm").layers[0].field == "norm"
    with pytest.raises(ConfigError, match=word):
        build_plot(runs, y=name)
