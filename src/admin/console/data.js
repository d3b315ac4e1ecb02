// The data view: keyspaces, repair, the hottest and largest keys, and the slow log.

import { runOne } from "./api.js";
import { badge, byId, html, note, panel, show, table } from "./dom.js";
import { bytes, count, plural, seconds, sum, toText, typeName, UNKNOWN } from "./format.js";
import { growthOf } from "./history.js";
import { keyLink } from "./key.js";

/**
 * @typedef {import("./api.js").Cluster} Cluster
 * @typedef {{key: string, db: number, calls: number}} HotKey
 * @typedef {{key: string, db: number, type: string, bytes: number}} BigKey
 * @typedef {[id: number, time: number, micros: number, args: string[], client: string]} SlowEntry
 */

const ROWS_MAX = 10;

/** The time over which repairs are counted. */
const RECENT_MS = 600000;

/** With more copies of keys than this, only the button starts a walk of all keys. */
const AUTO_SCAN_KEYS_MAX = 1e6;

let hasScanned = false;

/**
 * The policy of the longest enclosing prefix that has one, or else the setting of the nodes.
 * @type {(prefix: string, cluster: Cluster) => string}
 */
function policyInForce(prefix, { keyspaces, stats }) {
  const own = keyspaces?.value?.findLast((one) => one.policy && prefix.startsWith(one.prefix));
  const settings = Object.values(stats?.value ?? {}).flatMap(
    (one) => one["maxmemory-policy"] ?? [],
  );
  return own?.policy ?? ([...new Set(settings)].join(" or ") || UNKNOWN);
}

/**
 * The leader of a keyspace, or how many of its shards each node leads.
 * @type {(groups: import("./api.js").Group[]) => Node | string}
 */
function renderLeaders(groups) {
  if (groups.length === 1) return groups[0].leader ?? badge("bad", "none");
  const leaders = groups.flatMap(({ leader }) => leader ?? []).sort();
  const shares = [...new Set(leaders)].map(
    (node) => `${node}: ${leaders.filter((leader) => leader === node).length}`,
  );
  const lost = groups.length - leaders.length;
  return html(
    "div",
    lost > 0 ? badge("bad", `none in ${plural(lost, "shard")}`) : plural(groups.length, "shard"),
    html("small", shares.join(", ")),
  );
}

/**
 * What a keyspace's state means, unless its guarantee is simply in effect.
 * @type {Record<string, string>}
 */
const TRANSITIONS = {
  settling: "guarantee not in effect yet",
  ending: "being dropped",
  shifting: "moving to other replicas",
};

/**
 * Whether a keyspace serves, according to the diagnosis.
 * @type {(keyspace: import("./api.js").Keyspace, cluster: Cluster) => Node}
 */
function renderService({ prefix, state }, { problems }) {
  const outages = problems?.value?.flatMap((one) => one.outages) ?? [];
  const own = outages.filter((one) => one.prefix === prefix);
  const failing = own.some((one) => one.reads) ? "down" : "rejects writes";
  const part = own.every((one) => one.partial) ? "partly " : "";
  const verdict = own.length > 0 ? badge("bad", part + failing) : badge("good", "serves");
  const transition = TRANSITIONS[state] && html("small", TRANSITIONS[state]);
  return html("div", problems?.value ? verdict : UNKNOWN, transition);
}

/** @type {(cluster: Cluster) => Node} */
function renderKeyspaces(cluster) {
  const { keyspaces, members } = cluster;
  const groups = members?.value?.flatMap((member) => member["linear-groups"] ?? []) ?? [];
  return panel(keyspaces, (all) =>
    table(
      ["Prefix", "Level", "Replicas", "Layout", "Leader", "Eviction", "State"],
      all.map((one) => {
        const own = groups.filter(({ prefix }) => prefix === one.prefix);
        return [
          one.prefix ? html("code", toText(one.prefix)) : "All other keys",
          badge({ linear: "c7", quorum: "c0" }[one.level] ?? "c2", one.level),
          html(
            "div",
            `N=${one.n} R=${one.r} W=${one.w}`,
            one.home && html("small", toText(`in ${one.regions}; home ${one.home}`)),
          ),
          one.layout,
          own.length > 0 ? renderLeaders(own) : UNKNOWN,
          policyInForce(one.prefix, cluster),
          renderService(one, cluster),
        ];
      }),
    ),
  );
}

/**
 * A total never falls, so only its growth says how the node is doing now.
 * @type {(node: string, metrics: Record<string, number>, name: string) => Node}
 */
const renderTotal = (node, metrics, name) =>
  html(
    "div",
    `${count(growthOf(node, name, RECENT_MS))} in the last ${seconds(RECENT_MS / 1000)}`,
    html("small", `${count(metrics[name])} since its start`),
  );

/** @type {(cluster: Cluster) => Node} */
const renderRepair = ({ stats }) =>
  panel(stats, (all) =>
    table(
      [
        "Node",
        "Hints held",
        "Unsettled vnodes",
        "Overdue tombstones",
        "Comparisons",
        "Keys found to differ",
        "Read repairs",
      ],
      Object.entries(all).map(([node, { metrics: m }]) => [
        html("b", node),
        `${count(m.hints_keys)} (${bytes(m.hints_bytes)})`,
        count(m.unsettled_vnodes),
        count(m.overdue_tombstones),
        renderTotal(node, m, "exchanges_total"),
        renderTotal(node, m, "exchange_keys_differing_total"),
        renderTotal(node, m, "read_repairs_total"),
      ]),
    ),
  );

/** @type {(result: Record<string, any>) => Node} */
function renderDivergence(result) {
  const parts = [
    `${plural(result["vnodes-compared"], "vnode")} compared; differing keys: ${result["keys-differing"]}.`,
    result["worst-replica"] &&
      `${result["worst-replica"]} is ${seconds(result["stale-ms"] / 1e3)} behind.`,
    result.unreachable?.length > 0 && `Not reached: ${result.unreachable.join(", ")}.`,
  ];
  return note(parts.filter(Boolean).join(" "));
}

/** @type {(lists: Record<string, HotKey[]>) => Node} */
function renderHotKeys(lists) {
  /** @type {Map<string, HotKey>} */
  const merged = new Map();
  for (const one of Object.values(lists).flat()) {
    const id = `${one.db} ${one.key}`;
    merged.set(id, { ...one, calls: one.calls + (merged.get(id)?.calls ?? 0) });
  }
  const top = [...merged.values()].sort((a, b) => b.calls - a.calls).slice(0, ROWS_MAX);
  if (top.length === 0) return note("The last sample has no key that this user may read.");
  return table(
    ["Key", "Commands/s"],
    top.map((one) => [keyLink(one.key, one.db), count(one.calls)]),
  );
}

/** @type {(lists: Record<string, BigKey[]>) => Node} */
function renderBigKeys(lists) {
  const top = Object.values(lists)
    .flat()
    .sort((a, b) => b.bytes - a.bytes)
    .slice(0, ROWS_MAX);
  if (top.length === 0) return note("There is no key that this user may read.");
  return html(
    "div",
    table(
      ["Key", "Type", "Stored size"],
      top.map((one) => [keyLink(one.key, one.db), typeName(one.type), bytes(one.bytes)]),
    ),
    note("Stored sizes may be compressed, and may include metadata. A client reads other sizes."),
  );
}

/** @type {(logs: Record<string, SlowEntry[]>) => Node} */
function renderSlowlog(logs) {
  const all = Object.entries(logs).flatMap(([node, log]) => log.map((entry) => ({ node, entry })));
  if (all.length === 0) return note("No command was slow.");
  const newest = all.sort((a, b) => b.entry[1] - a.entry[1]).slice(0, 2 * ROWS_MAX);
  return table(
    ["Time", "Node", "Duration", "Command", "Client"],
    newest.map(({ node, entry: [, time, micros, args, client] }) => [
      new Date(time * 1e3).toLocaleString(),
      node,
      seconds(micros / 1e6),
      html("code", args.map(toText).join(" ").slice(0, 300)),
      toText(client),
    ]),
  );
}

/**
 * @type {(button: string, id: string, command: string[], render: (value: any) => Node) =>
 *   Promise<void>}
 */
async function runOnDemand(button, id, command, render) {
  byId(button).toggleAttribute("disabled", true);
  show(id, panel(await runOne(...command), render));
  byId(button).toggleAttribute("disabled", false);
}

/** @type {() => Promise<void>} */
export function scanKeys() {
  hasScanned = true;
  return runOnDemand("scan", "big-keys", ["KV.REPORT", "BIGKEYS"], renderBigKeys);
}

/** @type {() => Promise<void>} */
export const compareReplicas = () =>
  runOnDemand("compare", "divergence", ["KV.DIVERGENCE"], renderDivergence);

/** @type {() => Promise<void>} */
export async function refreshActivity() {
  if (!byId("hot-keys").firstChild) show("hot-keys", note("Sampling…"));
  show("slowlog", panel(await runOne("KV.REPORT", "SLOWLOG"), renderSlowlog));
  show("hot-keys", panel(await runOne("KV.REPORT", "HOTKEYS"), renderHotKeys));
}

/** @type {(cluster: Cluster) => void} */
export function showData(cluster) {
  show("keyspaces", renderKeyspaces(cluster));
  show("repair", renderRepair(cluster));
  if (hasScanned) return;
  const stats = cluster.stats?.value;
  if (stats && sum(Object.values(stats).map((one) => one.metrics.keys)) <= AUTO_SCAN_KEYS_MAX)
    scanKeys();
  else show("big-keys", note("A scan reads the size of every key, on every node."));
}
