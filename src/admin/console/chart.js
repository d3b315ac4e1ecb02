// Line charts over a period that ends now.

import { html, legend, svg } from "./dom.js";

/**
 * @typedef {{name: string, tone: string, values: (number | undefined)[]}} Series
 * @typedef {{name: string, ms: number, times: number[]}} TimeAxis
 */

const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [380, 132, 52, 8, 112];

/** @type {(value: number) => number} */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 4, 6, 8].find((step) => step * unit >= value) ?? 10);
}

/**
 * A card with one line per series. `caption` says what is measured. Unknown values leave gaps.
 * @type {(axis: TimeAxis, title: string, caption: string, series: Series[],
 *   format: import("./format.js").Format) => Node}
 */
export function chart({ name, ms: spanMs, times }, title, caption, series, format) {
  const now = times.at(-1) ?? 0;
  const highest = Math.max(
    ...series.map(({ values }) => Math.max(0, ...values.map((one) => one || 0))),
  );
  const top = highest > 0 ? roundUp(highest * 1.05) : 2;
  /** @type {(value: number) => number} */
  const y = (value) => BOTTOM - ((BOTTOM - TOP) * value) / top;
  const grid = (highest > 0 ? [0, top / 2, top] : [0]).flatMap((value) => [
    svg("line", { class: "gridline", x1: LEFT, x2: WIDTH, y1: y(value), y2: y(value) }),
    svg("text", { x: LEFT - 7, y: y(value) + 4, "text-anchor": "end" }, format(value)),
  ]);
  const traces = series.map(({ tone, values }) => {
    const steps = values.map((value, at) => {
      if (value === undefined) return "";
      const x = WIDTH - ((WIDTH - LEFT) * (now - times[at])) / spanMs;
      const point = `${x.toFixed(1)} ${y(value).toFixed(1)}`;
      return values[at - 1] === undefined ? `M${point}h0` : `L${point}`;
    });
    return svg("path", { class: `trace ${tone}`, d: steps.join("") });
  });
  const picture = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH + 2} ${HEIGHT}`, role: "img", "aria-label": title },
    ...grid,
    ...traces,
    svg("text", { x: LEFT, y: HEIGHT - 3 }, `${name} ago`),
    svg("text", { x: WIDTH, y: HEIGHT - 3, "text-anchor": "end" }, "now"),
  );
  const latest = legend(series.map((one) => [one.tone, one.name, format(one.values.at(-1))]));
  return html("section.card", html("h2", title), html("small", caption), picture, latest);
}
