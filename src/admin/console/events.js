// The list of events: what the nodes have seen lately, newest first.

import { badge, note, table } from "./dom.js";
import { byNumber } from "./format.js";

/** @typedef {{"time-ms": number, kind: string, text: string}} NodeEvent */
/** @typedef {NodeEvent & {nodes: string[]}} ClusterEvent */

const ROWS_MAX = 200;

/** Nodes that report the same text within this time have seen the same event. */
const SAME_EVENT_MS = 10000;

/** @type {Record<string, string>} */
const TONES = {
  failure: "bad",
  recovery: "good",
  membership: "info",
  election: "c7",
  flush: "warn",
  restore: "info",
  disk: "bad",
  damage: "bad",
};

/** An election in one shard, and its keyspace. */
const SHARD_ELECTION = /^n\d+ leads the linear (keyspace ".*"), shard \d+$/s;

/**
 * Makes one row of the elections in a keyspace's shards, until an event of another kind occurs.
 * @type {(events: ClusterEvent[]) => ClusterEvent[]}
 */
function foldElections(events) {
  /** @type {Map<string, {row: ClusterEvent, count: number}>} */
  const open = new Map();
  return events.filter((event) => {
    if (event.kind !== "election") open.clear();
    const keyspace = event.text.match(SHARD_ELECTION)?.[1];
    if (!keyspace) return true;
    const fold = open.get(keyspace) ?? { row: event, count: 0 };
    open.set(keyspace, fold);
    if (++fold.count === 1) return true;
    fold.row.text = `${fold.count} elections in the shards of the linear ${keyspace}`;
    fold.row.nodes = [...new Set([...fold.row.nodes, ...event.nodes])];
    return false;
  });
}

/** @type {(lists: Record<string, NodeEvent[]>) => Node} */
export function renderEvents(lists) {
  const reports = Object.entries(lists)
    .flatMap(([node, events]) => events.map((event) => ({ ...event, nodes: [node] })))
    .sort((a, b) => a["time-ms"] - b["time-ms"]);
  /** @type {typeof reports} */
  const events = [];
  for (const report of reports) {
    const same = events.find(
      (event) =>
        event.text === report.text &&
        report["time-ms"] - event["time-ms"] < SAME_EVENT_MS &&
        !event.nodes.includes(report.nodes[0]),
    );
    if (same) same.nodes.push(...report.nodes);
    else events.push(report);
  }
  if (events.length === 0) return note("Nothing has happened.");
  return table(
    ["Time", "Kind", "Event", "Seen by"],
    foldElections(events)
      .reverse()
      .slice(0, ROWS_MAX)
      .map((event) => [
        new Date(event["time-ms"]).toLocaleString(),
        badge(TONES[event.kind] ?? "info", event.kind),
        event.text,
        event.nodes.sort(byNumber).join(" "),
      ]),
  );
}
