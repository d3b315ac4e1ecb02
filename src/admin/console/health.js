// The verdict at the top of the page: whether all is well, and if not, what to do.

import { isReachable } from "./api.js";
import { html, panel } from "./dom.js";
import { plural, seconds, toText } from "./format.js";
import { vnodeStates } from "./ring.js";

/** @typedef {[tone: "bad" | "warn" | "info", what: string, remedy: string]} Finding */

/** @type {(member: import("./api.js").Member) => (Finding | false)[]} */
function memberFindings(member) {
  const { node } = member;
  if (member["disk-stalled"]) {
    return [["bad", `The disk of ${node} has stalled.`, "Check its volume, or replace the node."]];
  }
  if (!isReachable(member)) {
    const remedy = `Restart it or check the network. If it is lost for good, run \`kvorum cluster commit replace ${node} NEW\`.`;
    return [["warn", `${node} is unreachable.`, remedy]];
  }
  const isDiskFull = (member["disk-used"] ?? 0) > 0.85 * (member["disk-limit"] || Infinity);
  return [
    member.state === "recovering" && ["info", `${node} is catching up.`, "This ends by itself."],
    !!member["clock-off"] && ["warn", `The clock of ${node} is off.`, "Synchronize its time."],
    member["lag-ms"] > 10000 && ["warn", `${node} lags behind.`, "Check its disk and network."],
    isDiskFull && ["warn", `The disk of ${node} is nearly full.`, "Free or add space."],
    ...(member["linear-groups"] ?? []).map(
      /** @returns {Finding | false} */
      ({ leader, prefix, stalled, shard }) =>
        !leader && [
          "bad",
          `${shard === undefined ? "The" : `Shard ${shard} of the`} linear keyspace "${toText(prefix)}" has no leader.`,
          stalled
            ? "If most replicas were restored or lost their data, run `kvorum cluster recover`."
            : "Bring back a majority of its replicas.",
        ],
    ),
  ];
}

/** @type {(members: import("./api.js").Member[]) => (Finding | false)[]} */
function regionFindings(members) {
  const lags = new Map(members.map((one) => [one.region ?? "", one["region-lag-ms"] ?? 0]));
  return [...lags].map(
    ([region, lagMs]) =>
      lagMs > 10000 && [
        "warn",
        `Only region ${toText(region)} has its writes of the last ${seconds(lagMs / 1000)}.`,
        "Check the link between the regions.",
      ],
  );
}

/** @type {(entry: [string, import("./api.js").Stats]) => (Finding | false)[]} */
function statsFindings([node, { metrics: m, "waits-for": waitsFor, "in-doubt": inDoubt = 0 }]) {
  const isMemoryFull =
    !m.maxmemory_bytes && m.memory_used_bytes > 0.9 * (m.memory_limit_bytes || Infinity);
  return [
    !!waitsFor && ["warn", `${node} is not ready.`, `It ${toText(waitsFor)}.`],
    inDoubt > 0 && [
      "warn",
      `${node} has ${plural(inDoubt, "request")} across shards in doubt.`,
      "Their keys stay locked until all their shards have a leader.",
    ],
    m.log_write_failing > 0 && [
      "bad",
      `${node} cannot write its log.`,
      "`INFO persistence` there shows the error.",
    ],
    m.damaged_vnodes > 0 && ["bad", `${node} has lost records.`, "Bring back the other replicas."],
    isMemoryFull && ["warn", `${node} is nearly out of memory.`, "Set `maxmemory`, or add nodes."],
    m.hints_bytes > 0.8 * m.hints_max_bytes && [
      "warn",
      `The hints on ${node} are near \`hints-max\`.`,
      "Bring back or remove the missing member.",
    ],
    m.overdue_tombstones_age_seconds > 3600 && [
      "warn",
      `${node} cannot forget deleted keys.`,
      "`INFO quorum` there names the members that it waits for.",
    ],
    m.tls_certificate_expires_in_seconds < 14 * 86400 && [
      "warn",
      `The certificate of ${node} needs renewal.`,
      "Replace its files.",
    ],
  ];
}

/** @type {(text: string) => (Node | string)[]} */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", part) : part));

/** @type {(tone: string, title: string, ...details: Node[]) => HTMLElement} */
export function banner(tone, title, ...details) {
  const mark = html("i", { good: "✓", info: "i" }[tone] ?? "!");
  return html(`div.card.banner.${tone}`, mark, html("div", html("h1", title), ...details));
}

/** @type {(cluster: import("./api.js").Cluster) => Node} */
export const renderHealth = (cluster) =>
  panel(cluster.members, (members) => {
    const lost = vnodeStates(cluster).filter((state) => state === "unavailable").length;
    /** @type {(Finding | false)[]} */
    const all = [
      lost > 0 && [
        "bad",
        `Too few replicas of ${plural(lost, "vnode")} are up.`,
        "Requests for their keys may fail. Bring back the missing nodes.",
      ],
      ...regionFindings(members),
      ...members.flatMap(memberFindings),
      ...Object.entries(cluster.stats?.value ?? {}).flatMap(statsFindings),
      !!cluster.ring?.value?.change && [
        "info",
        "Data is moving between nodes.",
        "Clients are served meanwhile.",
      ],
    ];
    const findings = all.filter((finding) => finding !== false);
    const titles = {
      bad: "The cluster needs attention",
      warn: "The cluster is degraded",
      info: "The cluster is changing",
    };
    for (const [tone, title] of Object.entries(titles)) {
      if (!findings.some((finding) => finding[0] === tone)) continue;
      const items = findings.map(([, what, remedy]) =>
        html("li", html("b", ...withCode(what)), " ", ...withCode(remedy)),
      );
      return banner(tone, title, html("ul", ...items));
    }
    const up = members.length === 1 ? "The node is up" : `All ${members.length} nodes are up`;
    const rest = cluster.stats?.value ? " and ready." : ".";
    return banner("good", "All is well", html("p.muted", up + rest));
  });
