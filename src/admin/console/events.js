// The list of events: what the nodes have seen lately, newest first.

import { badge, note, table } from "./dom.js";

/** @typedef {{"time-ms": number, kind: string, text: string}} NodeEvent */

const ROWS_MAX = 15;

/** Nodes that report the same text within this time have seen the same event. */
const SAME_EVENT_MS = 10000;

/** @type {Record<string, string>} */
const TONES = { failure: "bad", recovery: "good", membership: "info", election: "c2" };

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
    events
      .reverse()
      .slice(0, ROWS_MAX)
      .map((event) => [
        new Date(event["time-ms"]).toLocaleString(),
        badge(TONES[event.kind] ?? "info", event.kind),
        event.text,
        event.nodes.sort().join(" "),
      ]),
  );
}
