// The cluster view: totals, nodes, and charts of the last minutes.

import { isReachable } from "./api.js";
import { chart, WINDOW_MS } from "./chart.js";
import { badge, html, meter, panel, show, table } from "./dom.js";
import { byNumber, bytes, count, seconds, sum, toText, UNKNOWN } from "./format.js";
import { nodeTone, renderChange, renderRing } from "./ring.js";

/**
 * @typedef {import("./api.js").Counters} Counters
 * @typedef {import("./api.js").Cluster} Cluster
 * @typedef {{time: number, nodes: Record<string, Record<string, number | undefined>>,
 *   p50?: number, p99?: number}} Sample
 */

/** @type {Sample[]} */
const history = [];

/** @type {Record<string, Counters>} */
let previous = {};

/** The interval of the samples that the nodes keep. */
const NODE_SAMPLE_MS = 5000;

/**
 * A quantile in seconds, interpolated within its bucket.
 * @type {(share: number, boundsNs: number[], counts: number[]) => number | undefined}
 */
function quantile(share, boundsNs, counts) {
  let rank = share * sum(counts);
  for (const [at, calls] of counts.entries()) {
    const low = boundsNs[at - 1] ?? 0;
    if (calls > 0 && rank <= calls)
      return (low + (((boundsNs[at] ?? low) - low) * rank) / calls) / 1e9;
    rank -= calls;
  }
  return undefined;
}

/**
 * `heard` has figures for the nodes that are missing from `stats`.
 * @type {(stats: Record<string, Counters>, boundsNs: number[], time: number,
 *   heard?: Sample["nodes"]) => void}
 */
export function recordSample(stats, boundsNs, time, heard = {}) {
  /** @type {Sample} */
  const sample = { time, nodes: { ...heard } };
  /** @type {number[]} */
  const latencies = [];
  for (const [node, now] of Object.entries(stats)) {
    const [m, before] = [now.metrics, previous[node]];
    sample.nodes[node] = {
      memory: m.memory_used_bytes,
      log: m.log_bytes,
      hot: m.hot_keys,
      cold: m.cold_keys - (m.keys_on_disk ?? 0),
      disk: m.keys_on_disk ?? 0,
    };
    const elapsed = m.uptime_seconds - before?.metrics.uptime_seconds;
    // A restart or CONFIG RESETSTAT resets the counters.
    if (!(elapsed > 0) || now.calls < before.calls) continue;
    const errors = m.error_replies_total - before.metrics.error_replies_total;
    const rates = {
      calls: (now.calls - before.calls) / elapsed,
      errors: Math.max(0, errors) / elapsed,
    };
    Object.assign(sample.nodes[node], rates);
    for (const [at, calls] of now["latency-counts"].entries()) {
      latencies[at] = (latencies[at] ?? 0) + calls - before["latency-counts"][at];
    }
  }
  history.push({
    ...sample,
    p50: quantile(0.5, boundsNs, latencies),
    p99: quantile(0.99, boundsNs, latencies),
  });
  while (history[0].time < sample.time - WINDOW_MS) history.shift();
  previous = stats;
}

/**
 * Starts the charts from the samples that the nodes have kept, oldest first. The past of a node
 * that has died comes from its peers.
 * @type {(lists: Record<string, (Counters & {"age-ms": number,
 *   "lost-members"?: Sample["nodes"]})[]>, boundsNs: number[]) => void}
 */
export function recordHistory(lists, boundsNs) {
  if (history.length > 0) return;
  /** @type {Record<string, Counters>[]} */
  const byAge = [];
  /** @type {Sample["nodes"][]} */
  const heardByAge = [];
  for (const [node, samples] of Object.entries(lists)) {
    // Rounding each sample's own age could put two into one step, and none into the next.
    let [step, youngerMs] = [0, 0];
    for (const sample of samples.toReversed()) {
      step += Math.max(1, Math.round((sample["age-ms"] - youngerMs) / NODE_SAMPLE_MS));
      youngerMs = sample["age-ms"];
      byAge[step] = { ...byAge[step], [node]: sample };
      heardByAge[step] = { ...heardByAge[step], ...sample["lost-members"] };
    }
  }
  const now = performance.now();
  for (let step = byAge.length - 1; step > 0; step--) {
    const time = now - (step - 0.5) * NODE_SAMPLE_MS;
    recordSample(byAge[step] ?? {}, boundsNs, time, heardByAge[step]);
  }
}

/**
 * Counts each vnode once, by the replica that has most of its keys.
 * @type {(stats: Cluster["stats"]) => number | undefined}
 */
function distinctKeys(stats) {
  /** @type {Record<string, number>} */
  const counts = {};
  for (const one of Object.values(stats?.value ?? {})) {
    for (const [vnode, keys] of Object.entries(one["vnode-keys"] ?? {})) {
      counts[vnode] = Math.max(keys, counts[vnode] ?? 0);
    }
  }
  return stats?.value && sum(Object.values(counts));
}

/** @type {(sample: Sample | undefined, field: string) => number | undefined} */
function total(sample, field) {
  const values = Object.values(sample?.nodes ?? {}).map((node) => node[field]);
  return values.some((value) => value !== undefined) ? sum(values) : undefined;
}

/** @type {(cluster: Cluster) => Node} */
function renderTiles({ members, stats }) {
  const [all, latest] = [members?.value, history.at(-1)];
  /** @type {(name: string) => number | undefined} */
  const metric = (name) =>
    stats?.value && sum(Object.values(stats.value).map((one) => one.metrics[name]));
  const tiles = [
    ["Nodes up", all ? `${all.filter(isReachable).length} of ${all.length}` : UNKNOWN],
    ["Commands/s", count(total(latest, "calls"))],
    ["Execution, p99", seconds(latest?.p99)],
    ["Keys", count(distinctKeys(stats))],
    ["Data in memory", bytes(metric("data_memory_bytes"))],
    ["Clients", count(metric("connected_clients"))],
  ];
  return html(
    "div.tiles",
    ...tiles.map(([name, value]) => html("div.card.tile", html("span", name), html("b", value))),
  );
}

/** @type {(used: number | null, limit: number | null, detail?: string) => Node | string} */
function usage(used, limit, detail) {
  if (used === null || !limit) return UNKNOWN;
  const bar = meter(used / limit, used > 0.85 * limit ? "warn" : "c0");
  const ofLimit = html("span.muted", ` of ${bytes(limit)}`);
  return html("div", bytes(used), ofLimit, bar, detail && html("small", detail));
}

/** @type {(member: import("./api.js").Member) => Node} */
function stateBadge(member) {
  if (!isReachable(member)) return badge("bad", member.state === "down" ? "down" : "unreachable");
  return badge({ up: "good", recovering: "info" }[member.state] ?? "warn", member.state);
}

/** @type {(member: import("./api.js").Member, zone: string) => Node | string} */
function place({ region, "region-lag-ms": lagMs = 0 }, zone) {
  if (!region) return zone;
  const name = zone === "default" ? toText(region) : `${toText(region)} / ${zone}`;
  return html("div", name, html("small", lagMs ? `lag ${seconds(lagMs / 1000)}` : "no lag"));
}

/** @type {(metrics: Counters["metrics"]) => string} */
function describeFiles({ log_bytes, page_file_bytes, last_scrub_timestamp_seconds: scrubbed }) {
  const parts = [
    `its log: ${bytes(log_bytes)}`,
    page_file_bytes > 0 && `page file: ${bytes(page_file_bytes)}`,
    scrubbed > 0 && `scrubbed ${seconds(Math.max(1, Date.now() / 1000 - scrubbed))} ago`,
  ];
  return parts.filter(Boolean).join(", ");
}

/** @type {(cluster: Cluster) => Node} */
const renderNodes = ({ members, ring, stats }) =>
  panel(members, (all) =>
    table(
      [
        ...["Node", "State", all[0].region ? "Region" : "Zone"],
        ...["Commands/s", "Keys", "Memory", "Disk", "Uptime"],
      ],
      all.map((member) => {
        const { node } = member;
        const own = stats?.value?.[node];
        const log = own && describeFiles(own.metrics);
        const name = html(`b.swatch.${nodeTone(node)}`, node);
        return [
          html("div", name, html("small", `${toText(member.host)}:${member.port}`)),
          html("div", stateBadge(member), !!member.coordinator && html("small", "coordinator")),
          place(member, toText(ring?.value?.members[node]?.zone ?? "") || UNKNOWN),
          count(history.at(-1)?.nodes[node]?.calls),
          count(own?.metrics.keys),
          isReachable(member) ? usage(member["memory-used"], member["memory-limit"]) : UNKNOWN,
          isReachable(member) ? usage(member["disk-used"], member["disk-limit"], log) : UNKNOWN,
          html(
            "div",
            seconds(own?.metrics.uptime_seconds),
            own && html("small", `v${own.version}`),
          ),
        ];
      }),
    ),
  );

/** @type {() => Node} */
function renderCharts() {
  const times = history.map((sample) => sample.time);
  const nodes = [...new Set(history.flatMap((sample) => Object.keys(sample.nodes)))];
  nodes.sort(byNumber);
  /**
   * @type {(name: string, tone: string, of: (s: Sample) => number | undefined) =>
   *   import("./chart.js").Series}
   */
  const series = (name, tone, of) => ({ name, tone, values: history.map(of) });
  /** @type {(field: string) => import("./chart.js").Series[]} */
  const byNode = (field) =>
    nodes.map((node) => series(node, nodeTone(node), (one) => one.nodes[node]?.[field]));
  const latencies = [
    series("p50", "info", (one) => one.p50),
    series("p99", "warn", (one) => one.p99),
  ];
  const tiers = [
    series("in memory", "warn", (one) => total(one, "hot")),
    series("value on disk", "info", (one) => total(one, "cold")),
    series("key on disk", "good", (one) => total(one, "disk")),
  ];
  return html(
    "div.charts",
    chart("Commands per second", times, byNode("calls"), count),
    chart("Execution time", times, latencies, seconds),
    chart("Errors per second", times, byNode("errors"), count),
    chart("Memory", times, byNode("memory"), bytes),
    chart("Log on disk", times, byNode("log"), bytes),
    chart("Hot and cold keys", times, tiers, count),
  );
}

/** @type {(cluster: Cluster) => void} */
export function showOverview(cluster) {
  show("tiles", renderTiles(cluster));
  show("ring", renderRing(cluster));
  show("nodes", renderNodes(cluster));
  show("change", renderChange(cluster));
  show("charts", panel(cluster.stats, renderCharts));
}
