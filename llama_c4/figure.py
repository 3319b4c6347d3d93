"""The figure that `llama-c4 plot` and `llama_c4.plot` draw of runs or a study."""

from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import escape_control_characters
from llama_c4.log import get_logger
from llama_c4.results.latex_text import escape_latex
from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.render import FORMATS, render_figure_file
from llama_c4.results.report.plotting.request import PlotRequest, chart_folders, limit_y_axis
from llama_c4.results.report.plotting.spec import PAPER_LAYOUT
from llama_c4.runtime.atomic_io import atomic_write_files
from llama_c4.storage.checkpoint.paths import is_tuning_folder
lazy from llama_c4.tuning.presentation.figure import chart_study
lazy from llama_c4.tuning.presentation.view import check_view_output

logger = get_logger(__name__)


def plot_folders(folders: Sequence[Path], request: PlotRequest, out: Path | None) -> Chart:
    """Chart a study or the runs in some folders, write the figure to `out` unless that is None, and log its caption.

    Raises:
        UserError: An option is invalid, or there is nothing to draw.
    """
    file_format = "" if out is None else _find_format(out)
    chart = _build_chart(folders, request, out)
    if request.ylim is not None:
        chart = limit_y_axis(chart, request.ylim)
    if out is not None:
        out.parent.mkdir(parents=True, exist_ok=True)
        atomic_write_files({out: render_figure_file(chart, file_format, PAPER_LAYOUT)})
        logger.info(escape_control_characters(f"wrote {out}. Its caption:"))
    if file_format == "pdf":  # pasted into LaTeX, a plain % would hide the rest of the caption
        logger.info(rf"\caption{{{escape_latex(chart.standalone_caption)}}}")
    else:
        logger.info(escape_control_characters(chart.standalone_caption))
    return chart


def _find_format(out: Path) -> str:
    file_format = out.suffix.lower().removeprefix(".")
    if file_format not in FORMATS or out.is_dir():
        raise ConfigError(f"--out {out}: expected a file that ends in .pdf, .svg or .png, such as loss.pdf.")
    return file_format


def _build_chart(folders: Sequence[Path], request: PlotRequest, out: Path | None) -> Chart:
    if not folders:
        raise ConfigError("a figure needs at least one folder, such as outputs/demo.")
    study = next(filter(is_tuning_folder, folders), None)
    if study is None:
        if request.arms:
            raise ConfigError(
                f"--arms: {folders[0]} is not the folder of a study of `llama-c4 tune`. Pass that folder, or remove "
                "the option."
            )
        if request.cache is not None:
            raise ConfigError(
                f"--cache: {folders[0]} is not the folder of a study of `llama-c4 tune`. Pass that folder, or test "
                "other runs with `llama-c4 compare --cache`."
            )
        return chart_folders(folders, request)
    if len(folders) > 1:
        raise ConfigError(
            f"{study}: has both tuning runs and runs on new seeds. Plot the study without other folders, or pass "
            f"{study / 'confirm'} (new seeds), {study / 'runs'} (tuning) or one size in them."
        )

    if (request.arms or request.cache) and out is not None:
        check_view_output(study, out)
    return chart_study(study, request)
