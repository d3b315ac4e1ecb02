// The cluster view: its totals and nodes, beside the ring and the charts.

import { isReachable } from "./api.js";
import { badge, html, meter, panel, show, table } from "./dom.js";
import { bytes, count, seconds, sum, toText, UNKNOWN } from "./format.js";
import { latestSample, totalOf } from "./history.js";
import { nodeTone, renderChange, renderRing } from "./ring.js";
import { showTrends } from "./trends.js";

/**
 * @typedef {import("./api.js").Counters} Counters
 * @typedef {import("./api.js").Cluster} Cluster
 */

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

/** The tiles of the tools that follow the cluster, with the times of their last rounds. */
const FOLLOWERS = [
  ["Backup lag", "last_backup_round_timestamp_seconds"],
  ["Export lag", "last_export_round_timestamp_seconds"],
];

/** @type {(cluster: Cluster) => Node} */
function renderTiles({ members, stats }) {
  const [all, latest] = [members?.value, latestSample()];
  /** @type {(name: string) => number | undefined} */
  const metric = (name) =>
    stats?.value && sum(Object.values(stats.value).map((one) => one.metrics[name]));
  const tiles = [
    ["Nodes up", all ? `${all.filter(isReachable).length} of ${all.length}` : UNKNOWN],
    ["Commands/s", count(totalOf(latest, "calls"))],
    ["Execution, p99", seconds(latest.p99)],
    ["Keys", count(distinctKeys(stats))],
    ["All copies in memory", bytes(metric("data_memory_bytes"))],
    ["Clients", count(metric("connected_clients"))],
  ];
  const nodes = Object.values(stats?.value ?? {});
  for (const [name, gauge] of FOLLOWERS) {
    const stored = Math.max(0, ...nodes.map((one) => one.metrics[gauge] ?? 0));
    if (stored > 0) tiles.push([name, seconds(Math.max(1, Date.now() / 1000 - stored))]);
  }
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
        ...["Commands/s", "Keys held", "Memory", "Disk", "Uptime"],
      ],
      all.map((member) => {
        const { node } = member;
        const own = stats?.value?.[node];
        const log = own && describeFiles(own.metrics);
        // The limit applies to the data if it is maxmemory, and else to the process.
        const measure = own && (own.metrics.maxmemory_bytes > 0 ? "data, of maxmemory" : "process");
        const name = html(`b.swatch.${nodeTone(node)}`, node);
        return [
          html("div", name, html("small", `${toText(member.host)}:${member.port}`)),
          html("div", stateBadge(member), !!member.coordinator && html("small", "coordinator")),
          place(member, toText(ring?.value?.members[node]?.zone ?? "") || UNKNOWN),
          count(latestSample().nodes[node]?.calls),
          count(own?.metrics.keys),
          isReachable(member)
            ? usage(member["memory-used"], member["memory-limit"], measure)
            : UNKNOWN,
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

/** @type {(cluster: Cluster) => void} */
export function showOverview(cluster) {
  show("tiles", renderTiles(cluster));
  show("ring", renderRing(cluster));
  show("nodes", renderNodes(cluster));
  show("change", renderChange(cluster));
  showTrends(cluster);
}
