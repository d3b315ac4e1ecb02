// Runs commands on the node that served this page, and describes their replies.

import { toBinary } from "./format.js";

/**
 * @template T
 * @typedef {{value?: T, error?: string}} Reply
 */

/**
 * @typedef {{prefix: string, leader: string | null, stalled: number, shard?: number}} Group
 * @typedef {{node: string, host: string, port: number, me: number, state: string,
 *   "lag-ms": number, hints: number, "memory-used": number | null, "memory-limit": number | null,
 *   "disk-used": number | null, "disk-limit": number | null, "clock-off": number,
 *   "disk-stalled"?: number, coordinator?: number,
 *   "linear-groups"?: Group[], region?: string, "region-lag-ms"?: number}} Member
 * @typedef {{rollback: number, vnodes: number, "vnodes-done": number, bytes: number,
 *   "bytes-done": number, "seconds-left": number | null}} Change
 * @typedef {{replicas: string[], pending: string[]}} Vnode
 * @typedef {{cluster: string, layout: string, members: Record<string, {zone: string}>,
 *   vnodes: Vnode[], change: Change | null}} Ring
 * @typedef {{prefix: string, level: string, n: number, r: number, w: number, state: string,
 *   layout: string, policy?: string, home?: string, regions?: string}} Keyspace
 * @typedef {{calls: number, "latency-counts": number[], metrics: Record<string, number>,
 *   errors?: Record<string, number>}} Counters
 * @typedef {Counters & {version: string, "waits-for": string | null, unsettled: number[],
 *   "latency-bounds-ns": number[], "vnode-keys"?: Record<string, number>,
 *   "maxmemory-policy"?: string, "in-doubt"?: number}} Stats
 * @typedef {{severity: "critical" | "warning" | "info", summary: string, effects: string[],
 *   outages: {prefix: string, reads: number, partial: number}[],
 *   steps: {text: string, commands: string[]}[]}} Problem
 * @typedef {{members?: Reply<Member[]>, ring?: Reply<Ring>, keyspaces?: Reply<Keyspace[]>,
 *   stats?: Reply<Record<string, Stats>>, problems?: Reply<Problem[]>}} Cluster
 */

/** The node wants another login. */
export class LoginError extends Error {}

/**
 * Kept only in memory, so a reload asks again.
 * @type {string[] | null}
 */
let login = null;

/** @type {(user: string, password: string) => void} */
export function setLogin(user, password) {
  login = [user, password].map(toBinary);
}

/** @type {() => boolean} */
export const hasLogin = () => login !== null;

/**
 * Runs commands whose arguments are binary strings.
 * @type {(commands: string[][], timeoutMs?: number) => Promise<Reply<any>[]>}
 */
async function run(commands, timeoutMs = 35000) {
  const response = await fetch("api/commands", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ login, commands }),
    signal: AbortSignal.timeout(timeoutMs),
  });
  if (response.ok) return response.json();
  throw new (response.status === 401 ? LoginError : Error)((await response.text()).trim());
}

/** @type {(db: string, commands: string[][]) => Promise<Reply<any>[]>} */
export async function runInDatabase(db, commands) {
  const [selected, ...replies] = await run([["SELECT", db], ...commands]);
  // A user who may not SELECT is in database 0 anyway.
  return selected.error && db !== "0" ? replies.map(() => selected) : replies;
}

/**
 * Runs one command, and turns any failure into an error reply.
 * @type {(...command: string[]) => Promise<Reply<any>>}
 */
export const runOne = (...command) =>
  runPolled([command]).then(
    ([reply]) => reply,
    (error) => ({ error: error.message }),
  );

/**
 * Commands that the user may not run, with their errors. Polling them would fill the node's log of
 * denied commands.
 * @type {Map<string, Reply<any>>}
 */
const denied = new Map();

/**
 * Like `run`, for commands that are sent again and again.
 * @type {(commands: string[][], timeoutMs?: number) => Promise<Reply<any>[]>}
 */
export async function runPolled(commands, timeoutMs) {
  const known = commands.map((command) => denied.get(command.join(" ")));
  const asked = commands.filter((_, at) => !known[at]);
  const replies = await run(asked, timeoutMs);
  for (const [at, reply] of replies.entries()) {
    if (reply.error?.startsWith("NOPERM")) denied.set(asked[at].join(" "), reply);
  }
  return known.map((reply) => reply ?? replies.shift() ?? {});
}

/** @type {(member: Member) => boolean} */
export const isReachable = (member) => member.state !== "down" && member.state !== "awaited";
