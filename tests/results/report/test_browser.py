"""The page in a real browser. Needs Debian's packages `chromium` and `chromium-driver`."""

import json
import math
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from llama_c4.results.document import Number, Span, Table
from llama_c4.results.report.html import Opening, write_page, write_report
from llama_c4.results.report.plotting.catalog import PLOTS
from llama_c4.results.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from tests.blank_figures import skip_figure_files
from tests.fake_runs import BATCH_TOKENS, healthy, write_dynamics, write_run

webdriver = pytest.importorskip("selenium.webdriver", reason="needs selenium (a development dependency)")
WebDriverWait = pytest.importorskip("selenium.webdriver.support.wait").WebDriverWait

pytestmark = [pytest.mark.browser, pytest.mark.slow]

LONG_NAME = "a-run-whose-name-is-as-long-as-a-sweep-makes-them-lr0.0056-b2_0.98-wd0.1-s42-<b>&-0123456789abcdef"
SHOWN = [*(plot for plot in PLOTS if plot.is_required), *DYNAMICS_PLOTS]
PHONE, LAPTOP = 400, 1300
LABEL = "_a $x^2$ <b>&amp; </script> %{x}"
FLAGS = (
    *("--headless=new", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)

# For each figure: the number of visible SVGs, the size of the first, its smallest font and any clipped text.
FIGURES = """
return [...document.querySelectorAll('figure')].map(figure => {
  const drawings = [...figure.querySelectorAll(':scope > div > svg, .chart .main-svg:first-child')];
  const shown = drawings.filter(svg => svg.getClientRects().length);
  const box = shown[0].getBoundingClientRect();
  const scale = box.width / (shown[0].viewBox.baseVal.width || box.width);
  const texts = [...shown[0].querySelectorAll('text')];
  const outside = texts.filter(text => {
    const at = text.getBoundingClientRect();
    return at.left < box.left - 1 || at.right > box.right + 1 || at.top < box.top - 1 || at.bottom > box.bottom + 1;
  });
  return {name: figure.id, drawings: shown.length, width: box.width, height: box.height,
    font: Math.min(...texts.map(text => parseFloat(getComputedStyle(text).fontSize) * scale)),
    outside: outside.map(text => text.textContent)};
});
"""
SMALLEST_FONT = """
return Math.min(...[...document.querySelectorAll('body *')]
  .filter(e => e.getClientRects().length && !e.closest('svg')
    && [...e.childNodes].some(n => n.nodeType === 3 && n.textContent.trim()))
  .map(e => parseFloat(getComputedStyle(e).fontSize)));
"""


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A report on five runs, including a diverged run and an unfinished run."""
    runs, out = tmp_path_factory.mktemp("runs"), tmp_path_factory.mktemp("out") / "report.html"
    write_dynamics(write_run(runs, LONG_NAME, starts=(0, 33, 64, 90)))
    for seed in (43, 44):
        write_run(runs, f"seed-{seed}", seed=seed, loss=lambda update, s=seed: healthy(update) + 0.01 * (s - 42))
    write_run(runs, "diverged", lr=0.5, loss=lambda update: math.nan if update > 70 else healthy(update) * 1.2)
    write_run(runs, "unfinished", updates=50, state="training")
    with pytest.MonkeyPatch.context() as patch:
        skip_figure_files(patch)  # the page does not use them
        write_report([runs], out, labels=[f"lr=0.5={LABEL}"])
    return out


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    programs = [shutil.which(name) for name in ("chromium", "chromedriver")]
    if None in programs:
        pytest.skip("needs chromium and chromedriver (apt-get install chromium chromium-driver)")
    options = webdriver.ChromeOptions()
    options.binary_location = programs[0]
    for flag in (*FLAGS, f"--user-data-dir={tmp_path_factory.mktemp('profile')}"):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    driver = webdriver.Chrome(options=options, service=webdriver.ChromeService(programs[1]))
    yield driver
    driver.quit()


@pytest.fixture(scope="module", params=[LAPTOP, PHONE], ids=["1300px", "400px"])
def opened(request: pytest.FixtureRequest, browser: Any, report: Path) -> Any:
    """The report in a laptop-sized or phone-sized window, with all details expanded."""
    size = {"width": request.param, "height": 800, "deviceScaleFactor": 1, "mobile": request.param == PHONE}
    browser.execute_cdp_cmd("Network.enable", {})
    offline = {"offline": True, "latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
    browser.execute_cdp_cmd("Network.emulateNetworkConditions", offline)
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    browser.get("about:blank")
    for log in ("browser", "performance"):
        browser.get_log(log)  # discard the logs of the browser's start page
    browser.get(report.as_uri())
    browser.execute_script("document.querySelectorAll('details').forEach(d => d.open = true)")
    return browser


def test_the_console_stays_empty(opened: Any) -> None:
    assert opened.get_log("browser") == []


def test_only_the_file_is_requested(opened: Any, report: Path) -> None:
    events = [json.loads(entry["message"])["message"] for entry in opened.get_log("performance")]
    requested = {e["params"]["request"]["url"] for e in events if e["method"] == "Network.requestWillBeSent"}
    assert report.as_uri() in requested
    assert {url for url in requested if not url.startswith("data:")} == {report.as_uri()}


def test_the_page_never_scrolls_sideways(opened: Any) -> None:
    width, window = opened.execute_script("return [document.documentElement.scrollWidth, innerWidth]")
    assert window in (LAPTOP, PHONE)
    assert width <= window


def test_every_figure_is_drawn_once_and_readable(opened: Any) -> None:
    figures = opened.execute_script(FIGURES)
    assert [figure["name"] for figure in figures] == [plot.name for plot in SHOWN]
    for figure in figures:
        assert figure["drawings"] == 1
        assert figure["width"] >= 340
        assert figure["height"] >= 250
        assert figure["font"] >= 10
        assert figure["outside"] == []


def test_no_text_of_the_page_is_smaller_than_twelve_pixels(opened: Any) -> None:
    assert opened.execute_script(SMALLEST_FONT) >= 12


def test_a_name_with_markup_is_text(opened: Any) -> None:
    assert any(LONG_NAME in heading.text for heading in opened.find_elements("css selector", "summary"))
    assert opened.find_elements("css selector", "main b") == []


def test_captions_explain_nonfinite_values(opened: Any) -> None:
    captions = [e.text for e in opened.find_elements("css selector", "#loss figcaption, #grad_norm figcaption")]
    assert len(captions) == 2
    assert all(re.search("×.*diverged", caption) for caption in captions)


BROKEN_WORDS = """
return [...document.querySelectorAll('td.name')].flatMap(cell => {
  const text = cell.lastChild, range = document.createRange();
  return [...text.data.matchAll(/[^-]+/g)].filter(word => {
    range.setStart(text, word.index);
    range.setEnd(text, word.index + word[0].length);
    return range.getClientRects().length > 1;
  }).map(word => word[0]);
});
"""


def test_run_names_wrap_only_at_hyphens(opened: Any) -> None:
    assert opened.execute_script(BROKEN_WORDS) == []


BROKEN_CELL_WORDS = r"""
const walker = document.createTreeWalker(document.querySelector('table'), NodeFilter.SHOW_TEXT);
const range = document.createRange(), broken = [];
while (walker.nextNode()) {
  for (const word of walker.currentNode.data.matchAll(/\S+/g)) {
    range.setStart(walker.currentNode, word.index);
    range.setEnd(walker.currentNode, word.index + word[0].length);
    if (range.getClientRects().length > 1) broken.push(word[0]);
  }
}
return broken;
"""


def wait_for(browser: Any, script: str) -> Any:
    return WebDriverWait(browser, 20, poll_frequency=0.05).until(lambda _: browser.execute_script(script))


def move_mouse(browser: Any, kind: str, x: float, y: float, **options: Any) -> None:
    browser.execute_cdp_cmd("Input.dispatchMouseEvent", {"type": kind, "x": x, "y": y, **options})


def locate(browser: Any, selector: str) -> dict[str, float]:
    """Scroll to an element, and return its rectangle in the window."""
    script = "const e = document.querySelector(arguments[0]); e.scrollIntoView({block: 'center'});"
    return browser.execute_script(f"{script} return e.getBoundingClientRect().toJSON()", selector)


def test_the_answer_and_its_figure_are_on_the_first_screen(opened: Any) -> None:
    answer, figure = opened.find_elements("css selector", "h1 + .answer, .answer + .plots #loss")
    assert f"{healthy(120) + 0.07:.4f}" in answer.text and "1 diverged" in answer.text
    assert figure.rect["y"] + figure.rect["height"] <= 800


def test_tables_fit_a_laptop_screen(opened: Any) -> None:
    script = "return [...document.querySelectorAll('.scroll')].filter(e => e.scrollWidth > e.clientWidth).length"
    assert opened.execute_script(script) == 0 or opened.execute_script("return innerWidth") == PHONE


def test_the_legend_hides_curves_and_their_bands(opened: Any) -> None:
    count = "document.querySelectorAll('#loss .scatterlayer .trace').length"
    before = opened.execute_script(f"return {count}")
    (entry,) = (e for e in opened.find_elements("css selector", "#loss .legend label") if LABEL in e.text)
    entry.click()
    wait_for(opened, f"return {count} < {before}")
    entry.click()
    for entry in (entries := opened.find_elements("css selector", "#loss .legend label")):
        entry.click()
    wait_for(opened, f"return {count} === 0")
    for entry in entries:
        entry.click()
    wait_for(opened, f"return {count} === {before}")


def test_dragging_zooms_and_a_double_click_resets(opened: Any) -> None:
    span = "(([low, high]) => high - low)(document.querySelector('#loss_last_half .chart').layout.xaxis.range)"
    before, area = opened.execute_script(f"return {span}"), locate(opened, "#loss_last_half .nsewdrag")
    x, y, left = area["x"] + area["width"] / 2, area["y"] + area["height"] / 2, {"button": "left"}
    move_mouse(opened, "mouseMoved", x, y)
    move_mouse(opened, "mousePressed", x, y, clickCount=1, **left)
    move_mouse(opened, "mouseMoved", x + area["width"] / 4, y + 60, buttons=1, **left)
    move_mouse(opened, "mouseReleased", x + area["width"] / 4, y + 60, clickCount=1, **left)
    wait_for(opened, f"return {span} < {before} / 3")

    # Plotly times clicks by the page's clock, by which a busy machine handles them too far apart. Stop that clock, at a
    # time long after the drag.
    opened.execute_script("window.getTime = Date.prototype.getTime")
    opened.execute_script("const later = Date.now() + 60000; Date.prototype.getTime = () => later")
    for count in (1, 2):
        move_mouse(opened, "mousePressed", x, y, clickCount=count, **left)
        move_mouse(opened, "mouseReleased", x, y, clickCount=count, **left)
    opened.execute_script("Date.prototype.getTime = window.getTime")
    wait_for(opened, f"return {span} > 0.9 * {before}")


def test_hovering_shows_the_value_and_the_label_as_text(opened: Any) -> None:
    area = locate(opened, "#loss .nsewdrag")
    layout, loss = (
        opened.execute_script("return document.querySelector('#loss .chart').layout"),
        healthy(30) * 1.2 + 0.05,
    )
    (left, right), (bottom, top) = layout["xaxis"]["range"], layout["yaxis"]["range"]
    x = area["x"] + area["width"] * (30 * BATCH_TOKENS - left) / (right - left)
    move_mouse(opened, "mouseMoved", x, area["y"] + area["height"] * (top - loss) / (top - bottom))
    text = wait_for(opened, "return document.querySelector('#loss .hovertext')?.textContent")
    assert f"{loss:.4f}" in text and LABEL in text
    assert opened.execute_script("return document.documentElement.scrollWidth <= innerWidth")
    assert opened.get_log("browser") == []


@pytest.mark.parametrize("scheme", ["dark", "light"])
def test_the_page_follows_the_colour_scheme_of_the_reader(opened: Any, scheme: str) -> None:
    features = [{"name": "prefers-color-scheme", "value": scheme}]
    opened.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
    script = "const s = getComputedStyle(document.body); return [s.backgroundColor, s.color]"
    page, ink = ([int(part) for part in colour[4:-1].split(",")] for colour in opened.execute_script(script))
    assert (sum(page) < sum(ink)) == (scheme == "dark")
    for axis in ("#lr .wide text", "#loss .chart .xtick text"):
        fill = f"getComputedStyle(document.querySelector('{axis}')).fill"
        wait_for(opened, f"return {fill} === 'rgb({', '.join(map(str, ink))})'")


def test_print_shows_the_static_drawing(opened: Any) -> None:
    opened.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": "print"})
    shown = [e.is_displayed() for e in opened.find_elements("css selector", "#loss > .chart, #loss > .any")]
    opened.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": ""})
    assert shown == [False, True]


def test_without_scripts_the_curves_are_static(browser: Any, report: Path) -> None:
    first_tab = browser.current_window_handle
    browser.switch_to.new_window()
    browser.execute_cdp_cmd("Emulation.setScriptExecutionDisabled", {"value": True})
    browser.get(report.as_uri())
    drawings = [
        (e.get_attribute("class"), e.is_displayed()) for e in browser.find_elements("css selector", "#loss > div")
    ]
    browser.close()
    browser.switch_to.window(first_tab)
    assert drawings == [("any", True)]


def test_a_crowded_table_wraps_only_between_words(browser: Any, tmp_path: Path) -> None:
    cells = ["adamw", "0.9 to 0.99496", "1.25e-05 to 0.001", ("at ", Span("2.5e-08")), Number(0.304)]
    header = ["arm", "tested β₂", "tested rate", "ε", "estimated best β₁"]
    table = Table(header * 4, [cells * 4])
    page = tmp_path / "report.html"
    write_page([], page, Opening(title="Study", answer=[table]))

    original_tab = browser.current_window_handle
    browser.switch_to.new_window("tab")  # the other tests share the first tab's page
    browser.get(page.as_uri())
    broken_words = browser.execute_script(BROKEN_CELL_WORDS)
    is_crowded = browser.execute_script("return document.querySelector('table').offsetWidth > innerWidth")
    browser.close()
    browser.switch_to.window(original_tab)
    assert is_crowded
    assert broken_words == []
