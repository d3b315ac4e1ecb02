// The nodes' counters over time, and the rates and levels that follow from them.

import { sum } from "./format.js";

/**
 * @typedef {import("./api.js").Counters} Counters
 * @typedef {{calls: number, resident?: number | null}} Heartbeat
 * @typedef {Counters & {time: number}} Reading
 * @typedef {{calls?: number, resident?: number, log?: number, hot?: number, cold?: number,
 *   disk?: number}} NodeFigures
 * @typedef {{time: number, nodes: Record<string, NodeFigures>, errors?: Record<string, number>,
 *   p50?: number, p99?: number}} Sample
 */

/** The interval of the newest samples that the nodes keep. */
const NODE_SAMPLE_MS = 5000;

/** Up to each age, readings are kept at this distance. */
const RETENTION_MS = [
  [120e3, 0],
  [660e3, 5e3],
  [3720e3, 60e3],
  [87300e3, 900e3],
];

/**
 * Each node's counters, oldest first.
 * @type {Map<string, Reading[]>}
 */
const readings = new Map();

/**
 * What the peers have heard of the nodes that have lost their own past, oldest first.
 * @type {Map<string, (Heartbeat & {time: number})[]>}
 */
const heartbeats = new Map();

/** @type {number[]} */
let boundsNs = [];

/** The time of the newest readings. */
let now = 0;

/** @type {(all: Reading[]) => Reading[]} */
const thinOut = (all) =>
  all.filter(({ time }, at) => {
    const stepMs = RETENTION_MS.find(([ageMs]) => now - time <= ageMs)?.[1];
    if (stepMs === undefined) return false;
    return !stepMs || at === 0 || Math.floor(time / stepMs) > Math.floor(all[at - 1].time / stepMs);
  });

/** @type {(stats: Record<string, import("./api.js").Stats>, time: number) => void} */
export function recordStats(stats, time) {
  // The wall clock may be set back, but the readings must stay in order.
  now = Math.max(time, now + 1);
  for (const [node, one] of Object.entries(stats)) {
    const { calls, metrics, errors, "latency-counts": latencies } = one;
    const reading = { time: now, calls, metrics, errors, "latency-counts": latencies };
    readings.set(node, [...(readings.get(node) ?? []), reading]);
    boundsNs = one["latency-bounds-ns"];
  }
  for (const [node, all] of readings) readings.set(node, thinOut(all));
}

/**
 * Adds the samples that the nodes have kept from before the first reading. `time` is that of their
 * reply.
 * @type {(lists: Record<string, (Counters & {"age-ms": number,
 *   "lost-members"?: Record<string, Heartbeat>})[]>, time: number) => void}
 */
export function recordPast(lists, time) {
  if (now > 0) return;
  for (const [node, samples] of Object.entries(lists)) {
    const dated = samples.map((sample) => ({ ...sample, time: time - sample["age-ms"] }));
    readings.set(node, dated);
    for (const { time, "lost-members": lost = {} } of dated) {
      for (const [peer, heard] of Object.entries(lost)) {
        if (!heartbeats.has(peer)) heartbeats.set(peer, []);
        heartbeats.get(peer)?.push({ ...heard, time });
      }
    }
  }
  for (const all of heartbeats.values()) all.sort((a, b) => a.time - b.time);
}

/**
 * Whether both are of one process, whose counters were not reset between them.
 * @type {(earlier: Reading, later: Reading) => boolean}
 */
const isContinuous = (earlier, later) =>
  later.calls >= earlier.calls &&
  later.metrics.uptime_seconds > earlier.metrics.uptime_seconds &&
  later.metrics.uptime_seconds * 1000 >= later.time - earlier.time;

/**
 * The closest readings of one process around the `spanMs` before `time`, or around their end. Null
 * if the node is not known to have run at `time`.
 * @type {(all: Reading[], time: number, spanMs: number) => [Reading, Reading] | null}
 */
function enclose(all, time, spanMs) {
  const last = all.findIndex((one) => one.time >= time);
  if (last < 0) return null;
  let first = last;
  while (first > 0 && all[first].time > time - spanMs && isContinuous(all[first - 1], all[first])) {
    first--;
  }
  return all[first].time <= time ? [all[first], all[last]] : null;
}

/**
 * A quantile in seconds, interpolated within its bucket.
 * @type {(share: number, counts: number[]) => number | undefined}
 */
function quantile(share, counts) {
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
 * A node of an earlier release reports only the sum.
 * @type {(reading: Reading) => Record<string, number>}
 */
const errorsOf = ({ errors, metrics }) => errors ?? { unknown: metrics.error_replies_total };

/**
 * The levels at `time`, and the average rates over the `spanMs` before it.
 * @type {(time: number, spanMs: number) => Sample}
 */
function sampleAt(time, spanMs) {
  /** @type {Sample} */
  const sample = { time, nodes: {} };
  /** @type {number[]} */
  const latencies = [];
  for (const [node, all] of heartbeats) {
    const heard = all.findLast((one) => one.time <= time);
    if (!heard || time - heard.time > Math.max(spanMs, 1.5 * NODE_SAMPLE_MS)) continue;
    sample.nodes[node] = { calls: heard.calls, resident: heard.resident ?? undefined };
  }
  for (const [node, all] of readings) {
    const [first, last] = enclose(all, time, spanMs) ?? [];
    if (!first || !last) continue;
    const m = last.metrics;
    sample.nodes[node] = {
      resident: m.resident_memory_bytes,
      log: m.log_bytes,
      hot: m.hot_keys,
      cold: m.cold_keys - (m.keys_on_disk ?? 0),
      disk: m.keys_on_disk ?? 0,
    };
    if (first === last) continue;
    const elapsed = m.uptime_seconds - first.metrics.uptime_seconds;
    /** @type {(before: number | undefined, after: number) => number} */
    const rate = (before, after) => Math.max(0, after - (before ?? 0)) / elapsed;
    sample.nodes[node].calls = rate(first.calls, last.calls);
    sample.errors ??= {};
    for (const [code, errors] of Object.entries(errorsOf(last))) {
      sample.errors[code] = (sample.errors[code] ?? 0) + rate(errorsOf(first)[code], errors);
    }
    for (const [at, calls] of last["latency-counts"].entries()) {
      latencies[at] = (latencies[at] ?? 0) + rate(first["latency-counts"][at], calls);
    }
  }
  return { ...sample, p50: quantile(0.5, latencies), p99: quantile(0.99, latencies) };
}

/**
 * The figures between the last two readings.
 * @type {() => Sample}
 */
export const latestSample = () => sampleAt(now, 1);

/**
 * The samples of the last `periodMs`, oldest first. All but the last are at multiples of `stepMs`,
 * so that a line keeps its shape while it moves.
 * @type {(periodMs: number, stepMs: number) => Sample[]}
 */
export function samplesOf(periodMs, stepMs) {
  const times = [];
  for (let step = Math.ceil((now - periodMs) / stepMs); step * stepMs < now; step++) {
    times.push(step * stepMs);
  }
  return [...times, now].map((time) => sampleAt(time, stepMs));
}

/**
 * How far the readings go back.
 * @type {() => number}
 */
export const recordedMs = () =>
  Math.max(0, ...[...readings.values()].map((all) => now - (all[0]?.time ?? now)));

/**
 * By how much one of a node's totals has grown during the last `spanMs`, or since it was reset.
 * @type {(node: string, metric: string, spanMs: number) => number | undefined}
 */
export function growthOf(node, metric, spanMs) {
  const [first, last] = enclose(readings.get(node) ?? [], now, spanMs) ?? [];
  if (!first || !last) return undefined;
  if (last.metrics.uptime_seconds * 1000 <= spanMs) return last.metrics[metric];
  return Math.max(0, last.metrics[metric] - first.metrics[metric]);
}

/** @type {(sample: Sample, field: keyof NodeFigures) => number | undefined} */
export function totalOf(sample, field) {
  const values = Object.values(sample.nodes).map((node) => node[field]);
  return values.some((value) => value !== undefined) ? sum(values) : undefined;
}
