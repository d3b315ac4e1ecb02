// The charts of the cluster view, and the choice of their period.

import { chart } from "./chart.js";
import { byId, html, panel, show } from "./dom.js";
import { byNumber, bytes, count, seconds } from "./format.js";
import { recordedMs, samplesOf, totalOf } from "./history.js";
import { nodeTone } from "./ring.js";

/**
 * @typedef {import("./history.js").Sample} Sample
 * @typedef {import("./chart.js").Series} Series
 * @typedef {{name: string, ms: number, stepMs: number}} Period
 */

/** @type {Period[]} */
const PERIODS = [
  { name: "1 min", ms: 60e3, stepMs: 1e3 },
  { name: "10 min", ms: 600e3, stepMs: 5e3 },
  { name: "1 h", ms: 3600e3, stepMs: 60e3 },
  { name: "24 h", ms: 86400e3, stepMs: 900e3 },
];

/** The colours of error codes, in the order in which the codes appear. */
const ERROR_TONES = [5, 1, 7, 2, 8, 0, 3, 4, 6, 9, 10, 11];

/** @type {Set<string>} */
const errorCodes = new Set();

/** @type {Period | undefined} */
let chosen;

/**
 * Until the user chooses, a young cluster gets the period that it can fill.
 * @type {() => Period}
 */
const currentPeriod = () => chosen ?? PERIODS[recordedMs() < 2 * PERIODS[0].ms ? 0 : 1];

/** @type {(period: Period) => Node} */
function renderCharts(period) {
  const samples = samplesOf(period.ms, period.stepMs);
  const axis = { name: period.name, ms: period.ms, times: samples.map(({ time }) => time) };
  /** @type {(name: string, tone: string, of: (s: Sample) => number | undefined) => Series} */
  const series = (name, tone, of) => ({ name, tone, values: samples.map(of) });
  const nodes = [...new Set(samples.flatMap((one) => Object.keys(one.nodes)))].sort(byNumber);
  /** @type {(field: keyof import("./history.js").NodeFigures) => Series[]} */
  const byNode = (field) =>
    nodes.map((node) => series(node, nodeTone(node), (one) => one.nodes[node]?.[field]));
  const latencies = [
    series("p50", "info", (one) => one.p50),
    series("p99", "warn", (one) => one.p99),
  ];
  const rates = samples.flatMap((one) => Object.entries(one.errors ?? {}));
  const codes = new Set(rates.filter(([, rate]) => rate > 0).map(([code]) => code));
  const errors = [...codes].sort().map((code) => {
    const tone = ERROR_TONES[[...errorCodes.add(code)].indexOf(code) % ERROR_TONES.length];
    return series(code, `c${tone}`, (one) => one.errors && (one.errors[code] ?? 0));
  });
  if (errors.length === 0) errors.push(series("none", "good", (one) => one.errors && 0));
  const tiers = [
    series("in memory", "warn", (one) => totalOf(one, "hot")),
    series("value on disk", "info", (one) => totalOf(one, "cold")),
    series("key on disk", "good", (one) => totalOf(one, "disk")),
  ];
  /** @type {[string, string, Series[], import("./format.js").Format][]} */
  const charts = [
    ["Commands per second", "By the node that received them", byNode("calls"), count],
    ["Execution time", "Without waiting for other nodes", latencies, seconds],
    ["Errors per second", "Error replies of all nodes, by code", errors, count],
    ["Memory", "Resident size of each process", byNode("resident"), bytes],
    ["Log on disk", "Size of each node's write-ahead log", byNode("log"), bytes],
    ["Copies of keys", "One for each replica, tombstones included", tiers, count],
  ];
  return html("div.charts", ...charts.map((one) => chart(axis, ...one)));
}

/** @type {(cluster: import("./api.js").Cluster) => void} */
export function showTrends({ stats }) {
  const period = currentPeriod();
  for (const button of byId("periods").children) {
    button.ariaPressed = `${button.textContent === period.name}`;
  }
  byId("resolution").textContent =
    `One point per ${seconds(period.stepMs / 1e3)}; rates are averages.`;
  show(
    "charts",
    panel(stats, () => renderCharts(period)),
  );
}

/** @type {(onChange: () => void) => void} */
export function offerPeriods(onChange) {
  for (const period of PERIODS) {
    const button = html("button.small", period.name);
    button.addEventListener("click", () => {
      chosen = period;
      onChange();
    });
    byId("periods").append(button);
  }
}
