// Draws values over time, with the copy of uPlot in `uplot/`.

import { fill, h } from "./dom.js";
import { NONE, number, time } from "./format.js";
import uPlot from "./uplot/uPlot.esm.js";

/**
 * @typedef {object} ChartData
 * @property {string} summary A sentence above the chart. It also describes the chart to screen readers.
 * @property {number[]} times Ascending, in seconds since 1970. Each value holds from its time until the next.
 * @property {number} end When the last value stops holding.
 * @property {{label: string, values: (number | null)[]}[]} series At most five. Null leaves a gap.
 * @property {number} [top] The vertical axis reaches at least this value.
 */

/** The colours of style.css for the series, in order. */
const COLORS = ["blue", "amber", "green", "red", "muted"];
const FONT = "12px system-ui, sans-serif";
/** uPlot's table of labels: the least seconds between two, the label, and its additions in a new year, month and day. */
const TIME_LABELS = [
  [86_400, "{D} {MMM}"],
  [60, "{HH}:{mm}", null, null, "\n{D} {MMM}"],
  [0, "{HH}:{mm}:{ss}", null, null, "\n{D} {MMM}"],
];

/** Resolves a colour of style.css, because a canvas knows no variables. @param {uPlot} plot @param {string} name */
function color(plot, name) {
  plot.root.style.color = `var(--${name})`;
  return getComputedStyle(plot.root).color;
}

/** @param {string} name @returns {uPlot.Series} */
function line(name) {
  return {
    stroke: (plot) => color(plot, name),
    fill: (plot) => color(plot, name).replace(")", ", 0.12)"),
    width: 1.5,
    paths: uPlot.paths.stepped?.({ align: 1, alignGaps: 1 }),
    points: { show: false },
  };
}

/** @type {uPlot.Axis} */
const AXIS = {
  font: FONT,
  stroke: (plot) => color(plot, "muted"),
  grid: { stroke: (plot) => color(plot, "line"), width: 1 },
  ticks: { show: false },
};

/**
 * Makes a chart. Put `element` into the page once, outside of what `fill` replaces, and call `draw` with each new data.
 * The pointer and the arrow keys choose the time whose values the legend shows.
 * @param {(value: number) => string} format writes a value, with its unit
 */
export function timeChart(format = number) {
  const caption = h("figcaption", { class: "note" });
  const picture = h("div", { class: "plot", role: "img", tabindex: 0 });
  const legend = h("p", { class: "legend" });
  const element = h("figure", { class: "chart", hidden: true }, caption, picture, legend);
  /** @type {ChartData} */
  let data = { summary: "", times: [], end: 0, series: [] };
  /** @type {uPlot | null} */
  let plot = null;

  /** Returns the index of the time under the cursor, or -1. */
  function chosen() {
    const left = plot?.cursor.left ?? -1;
    if (!plot || left < 0) return -1;
    const at = plot.posToVal(left, "x");
    return data.times.findLastIndex((start) => start <= at);
  }

  function showLegend() {
    const index = chosen();
    const entries = data.series.map(({ label, values }, nth) => {
      const value = values[index] ?? null;
      const text = index < 0 ? label : `${label}: ${value === null ? NONE : format(value)}`;
      return h("span", {}, h("i", { class: COLORS[nth] }), text);
    });
    fill(legend, ...entries, index >= 0 && h("span", {}, time(data.times[index])));
  }

  /** @returns {Omit<uPlot.Options, "width" | "height">} */
  function options() {
    return {
      legend: { show: false },
      // The last label of the time axis is centred on the right edge.
      padding: [null, 32, null, null],
      cursor: { y: false, points: { show: false }, drag: { x: false, y: false } },
      scales: { y: { range: (_plot, _min, max) => [0, Math.max(max ?? 0, data.top ?? 0) || 1] } },
      axes: [
        { ...AXIS, size: 40, space: 70, values: TIME_LABELS },
        { ...AXIS, size: 60, values: (_plot, levels) => levels.map((level) => format(level)) },
      ],
      series: [{}, ...data.series.map((_series, nth) => line(COLORS[nth]))],
      hooks: { setCursor: [showLegend] },
    };
  }

  function render() {
    const size = { width: picture.clientWidth, height: picture.clientHeight };
    // A chart that has left the page has no width. Its plot must be destroyed, because it listens to the window.
    if (size.width === 0 || plot?.series.length !== data.series.length + 1) {
      plot?.destroy();
      plot = null;
    }
    if (size.width === 0) return;
    /** @type {uPlot.AlignedData} */
    const columns = [[...data.times, data.end], ...data.series.map(({ values }) => [...values, values.at(-1)])];
    if (plot) {
      plot.setSize(size);
      plot.setData(columns);
    } else {
      plot = new uPlot({ ...options(), ...size }, columns, picture);
    }
  }

  picture.onkeydown = (event) => {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!plot || !direction || event.altKey) return;
    event.preventDefault();
    const last = data.times.length - 1;
    const index = chosen() < 0 ? last : Math.max(0, Math.min(chosen() + direction, last));
    const middle = (data.times[index] + (data.times[index + 1] ?? data.end)) / 2;
    plot.setCursor({ left: plot.valToPos(middle, "x"), top: 0 });
  };
  new ResizeObserver(render).observe(picture);

  /** Without times, only the summary is shown. @param {ChartData} fresh */
  function draw(fresh) {
    data = fresh;
    element.hidden = false;
    picture.hidden = data.times.length === 0;
    legend.hidden = picture.hidden;
    picture.ariaLabel = data.summary;
    fill(caption, data.summary);
    showLegend();
    render();
  }
  return { element, draw };
}
