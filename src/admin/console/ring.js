// The main ring: the state of each vnode's replicas, and a running change of members.

import { isReachable } from "./api.js";
import { html, legend, meter, panel, svg } from "./dom.js";
import { bytes, seconds } from "./format.js";

/** @typedef {import("./api.js").Cluster} Cluster */

/** The tone of each state of a vnode. */
const TONES = { replicated: "good", moving: "info", degraded: "warn", unreachable: "bad" };

/** With more replicas than this, only the first ones get a track. */
const TRACKS_MAX = 6;

/** The number of colours for nodes in the style sheet. */
const NODE_TONES = 12;

/** @type {Map<string, number>} */
const tones = new Map();

/**
 * The colour class that stands for a node everywhere on the page: that of its number, or the next
 * that is free.
 * @type {(node: string) => string}
 */
export function nodeTone(node) {
  if (!tones.has(node)) {
    const [first, taken] = [Number(node.slice(1)) - 1, new Set(tones.values())];
    const choices = Array.from({ length: NODE_TONES }, (_, at) => (first + at) % NODE_TONES);
    tones.set(node, choices.find((tone) => !taken.has(tone)) ?? choices[0]);
  }
  return `c${tones.get(node)}`;
}

/** @type {(cluster: Cluster) => (keyof typeof TONES)[]} */
export function vnodeStates({ members, ring, stats }) {
  if (!members?.value || !ring?.value) return [];
  const serving = members.value.filter((one) => isReachable(one) && one.state !== "recovering");
  const up = new Set(serving.map((one) => one.node));
  const unsettled = new Set(Object.values(stats?.value ?? {}).flatMap((one) => one.unsettled));
  return ring.value.vnodes.map(({ replicas, pending }, vnode) => {
    const live = replicas.filter((node) => up.has(node)).length;
    if (live === 0) return "unreachable";
    if (pending.length > 0) return "moving";
    return live < replicas.length || unsettled.has(vnode) ? "degraded" : "replicated";
  });
}

/**
 * One circle, with an arc for each run of vnodes that look alike.
 * @type {(radius: number, width: number, looks: [tone: string, title: string][]) => Element[]}
 */
function track(radius, width, looks) {
  /** @type {(vnode: number) => string} */
  const point = (vnode) => {
    const angle = (2 * Math.PI * vnode) / looks.length;
    return `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
  };
  const arcs = [];
  for (let first = 0, end = 1; end <= looks.length; end++) {
    const [tone, title] = looks[first];
    if (looks[end]?.[1] === title) continue;
    // In two halves, because one arc cannot be a full circle.
    const turn = `A${radius} ${radius} 0 0 1`;
    const d = `M${point(first)}${turn} ${point((first + end) / 2)}${turn} ${point(end)}`;
    const tip = svg("title", {}, `Vnodes ${first} to ${end - 1}: ${title}`);
    if (tone) arcs.push(svg("path", { d, class: tone, "stroke-width": width }, tip));
    first = end;
  }
  return arcs;
}

/** @type {(cluster: Cluster) => Node} */
export const renderRing = (cluster) =>
  panel(cluster.ring, ({ vnodes }) => {
    const states = vnodeStates(cluster);
    const gone = cluster.members?.value?.filter((one) => !isReachable(one)).map((one) => one.node);
    const depth = Math.min(TRACKS_MAX, Math.max(...vnodes.map((one) => one.replicas.length)));
    const replicaTracks = Array.from({ length: depth }, (_, rank) => {
      const nodes = vnodes.map(({ replicas }) => replicas[rank] ?? "");
      return track(
        101 - 9 * rank,
        6,
        nodes.map((node) => [
          node && !gone?.includes(node) ? nodeTone(node) : "",
          `replica ${node}`,
        ]),
      );
    });
    const picture = svg(
      "svg",
      { class: "ring", viewBox: "-130 -130 260 260", role: "img", "aria-label": "The ring" },
      ...track(
        119,
        18,
        states.map((state) => [TONES[state], state]),
      ),
      ...replicaTracks.flat(),
      svg("text", { class: "figure", y: 3, "text-anchor": "middle" }, vnodes.length),
      svg("text", { y: 21, "text-anchor": "middle" }, "vnodes"),
    );
    const tally = Object.entries(TONES).flatMap(([state, tone]) => {
      const number = states.filter((other) => other === state).length;
      return number ? [/** @type {[string, string, string]} */ ([tone, state, `${number}`])] : [];
    });
    const caption = html("small", "Inner tracks: the nodes of each vnode's replicas");
    return html("div", picture, legend(tally), caption);
  });

/** @type {(cluster: Cluster) => Node | null} */
export function renderChange({ ring }) {
  const change = ring?.value?.change;
  if (!change) return null;
  const left = change["seconds-left"];
  const time = left === null ? "time left not known yet" : `about ${seconds(left || 1)} left`;
  return html(
    "div.change",
    html("b", change.rollback ? "Rolling back a change of members" : "Moving data"),
    meter(change["vnodes-done"] / change.vnodes, "info"),
    html(
      "small",
      `${change["vnodes-done"]} of ${change.vnodes} vnodes · ${bytes(change["bytes-done"])} of ${bytes(change.bytes)} · ${time}`,
    ),
  );
}
