// Replace the drawing of each figure that has data (see interactive.py) with a plotly.js chart. Print keeps the drawing.
"use strict";

const MARKERS = { o: "circle", s: "square", "^": "triangle-up", D: "diamond", v: "triangle-down", P: "cross" };
const getColour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
// plotly.js reads tags and entities in its texts, and does not wrap them.
const toPlainLines = (text) =>
  (text.match(/.{1,40}(\s|$)|.{1,40}/gu) ?? []).map((line) => line.replace(/[&<>]/g, (c) => `&#${c.charCodeAt(0)};`));

function buildTraces({ label, colour, dashes, marker, size, width, opacity, x, y, band }) {
  const color = getColour(colour);
  const isIsolated = (value, i) => value !== null && (y[i - 1] ?? y[i + 1] ?? null) === null;
  const sizes = size || y.map((value, i) => 5 * isIsolated(value, i));
  const curve = {
    x, y, opacity,
    mode: size ? "markers" : sizes.some(Boolean) ? "lines+markers" : "lines",
    line: { color, width, dash: dashes.map((length) => `${length * width}px`).join(",") || "solid" },
    marker: { color, symbol: MARKERS[marker], size: sizes, opacity: 1, line: { width: 0 } },
    hoverinfo: "x+y+text",
    hovertext: toPlainLines(label).join("<br>"),
  };
  if (!band) return [curve];
  const [bandX, low, high] = band;
  const outline = size
    ? { x: bandX.flatMap((at) => [at, at, null]), y: low.flatMap((end, i) => [end, high[i], null]), line: { color } }
    : { x: [...bandX, ...[...bandX].reverse()], y: [...low, ...[...high].reverse()], line: { width: 0 }, fill: "toself" };
  return [{ ...outline, mode: "lines", fillcolor: `${color}33`, hoverinfo: "skip" }, curve];
}

function buildLayout(chart, shown) {
  const [ink, muted, grid, page] = ["ink", "muted", "grid", "page"].map(getColour);
  const buildAxis = ({ title, log }) => ({
    title: { text: title, standoff: 8 }, type: log ? "log" : "linear", automargin: true,
    gridcolor: grid, linecolor: muted, ticks: "outside", tickcolor: muted, zeroline: false,
  });
  const gaps = shown.flatMap((series) => series.gaps.map((ends) => ({ ends, color: getColour(series.colour) })));
  const shades = gaps.map(({ ends: [x0, x1], color }) => (
    { type: "rect", x0, x1, yref: "paper", y0: 0, y1: 1, fillcolor: color, opacity: 0.15, line: { width: 0 } }
  ));
  const floors = chart.floors.map(([height, text]) => ({
    type: "line", xref: "paper", x0: 0, x1: 1, y0: height, y1: height,
    line: { color: muted, width: 1, dash: "dash" }, label: { text, textposition: "end", font: { color: muted } },
  }));
  return {
    xaxis: buildAxis(chart.x),
    yaxis: { ...buildAxis(chart.y), hoverformat: ".4f", tickformat: chart.y.log ? "~g" : "" },
    shapes: [...shades, ...floors],
    annotations: gaps.flatMap(({ ends, color }, row) => [...new Set(ends)].map((x) => ({
      x: chart.x.log ? Math.log10(x) : x, yref: "paper", y: 1 - 0.05 * (row % 6),
      text: "×", font: { color, size: 22 }, showarrow: false,
    }))),
    font: { color: ink, size: 13, family: getComputedStyle(document.body).fontFamily },
    hoverlabel: { bgcolor: page, font: { color: ink } },
    paper_bgcolor: page, plot_bgcolor: page, margin: { l: 56, r: 12, t: 8, b: 44 },
    hovermode: "closest", hoverdistance: 60, showlegend: false,
    uirevision: "keep the zoom",
  };
}

for (const figure of document.querySelectorAll("figure[data-chart]")) {
  const chart = JSON.parse(figure.dataset.chart);
  const area = Object.assign(document.createElement("div"), { className: "chart" });
  const boxes = [...figure.querySelectorAll(".legend li")].map((entry) => {
    const box = Object.assign(document.createElement("input"), { type: "checkbox", checked: true });
    const label = document.createElement("label");
    label.append(box, ...entry.childNodes);
    entry.append(label);
    return box;
  });
  const draw = () => {
    const shown = chart.series.filter((series) => series.entries.every((index) => boxes[index].checked));
    const config = { displayModeBar: false, responsive: true, showTips: false, typesetMath: false };
    Plotly.react(area, shown.flatMap(buildTraces), buildLayout(chart, shown), config);
  };
  figure.querySelector("div").before(area);
  figure.querySelector("figcaption").append(" Drag to zoom, double-click to reset.");
  figure.addEventListener("change", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  draw();
  figure.classList.add("interactive");
}
