// The key browser: lists keys by prefix or pattern, a page at a time.

import { runInDatabase } from "./api.js";
import { byId, html, inputById, note, show, table } from "./dom.js";
import { count, fromText, plural, timeLeft, UNKNOWN } from "./format.js";
import { keyLink } from "./key.js";

/**
 * `found` holds keys that are not shown yet. `cursor` is null once all keys were searched.
 * @typedef {{db: string, pattern: string, cursor: string | null, step: number, searched: number,
 *   found: string[], rows: import("./dom.js").Child[][]}} Search
 */

const PAGE_SIZE = 50;

/** Keys per SCAN. The step grows while few match, but stays short enough not to stall a node. */
const [STEP_MIN, STEP_MAX] = [100, 25600];

/** @type {Search | null} */
let current = null;

/**
 * Text without a wildcard is a prefix.
 * @type {(text: string) => string}
 */
function toPattern(text) {
  return /[*?[]/.test(text) ? fromText(text) : `${fromText(text).replace(/[*?[\]\\]/g, "\\$&")}*`;
}

/** @type {(search: Search, status: string) => void} */
function showSearch({ rows, cursor, found }, status) {
  const list = rows.length > 0 && table(["Key", "Type", "Expires in"], rows);
  show("key-list", html("div", list, note(status)));
  byId("more").hidden = cursor === null && found.length === 0;
}

/**
 * Scans until a page is full or all keys were searched. Another search ends it.
 * @type {(search: Search) => Promise<void>}
 */
async function fillPage(search) {
  while (search === current && search.cursor !== null && search.found.length < PAGE_SIZE) {
    const scan = ["SCAN", search.cursor, "MATCH", search.pattern, "COUNT", `${search.step}`];
    const [{ value, error }] = await runInDatabase(search.db, [scan]);
    if (error) throw new Error(error.startsWith("NOPERM") ? "This user may not list keys." : error);
    const [cursor, keys] = value;
    search.cursor = cursor === "0" ? null : cursor;
    search.searched += search.step;
    search.found.push(...keys);
    if (keys.length < PAGE_SIZE) search.step = Math.min(2 * search.step, STEP_MAX);
    if (search === current) {
      const found = search.rows.length + search.found.length;
      showSearch(search, `Searching… ${count(found)} found among about ${count(search.searched)}.`);
    }
  }
}

/** @type {(search: Search) => Promise<void>} */
async function addRows(search) {
  const keys = search.found.slice(0, PAGE_SIZE).sort();
  const commands = keys.flatMap((key) => ["TYPE", "PTTL"].map((name) => [name, key]));
  const replies = await runInDatabase(search.db, commands);
  search.found.splice(0, keys.length);
  for (const [at, key] of keys.entries()) {
    const [type, ttl] = [replies[2 * at].value, replies[2 * at + 1].value];
    search.rows.push([keyLink(key, Number(search.db)), type ?? UNKNOWN, timeLeft(ttl)]);
  }
}

/** @type {() => Promise<void>} */
export async function showMoreKeys() {
  const search = current;
  if (!search) return;
  byId("more").toggleAttribute("disabled", true);
  const status = await fillPage(search)
    .then(() => addRows(search))
    .then(() => {
      if (search.rows.length === 0) return "No key that this user may read matches.";
      const isComplete = search.cursor === null && search.found.length === 0;
      return `${plural(search.rows.length, "key")}${isComplete ? " in all" : " so far"}.`;
    })
    .catch((error) => error.message);
  if (search !== current) return;
  showSearch(search, status);
  byId("more").toggleAttribute("disabled", false);
}

/** @type {() => Promise<void>} */
export function listKeys() {
  const [db, pattern] = [inputById("key-db").value, toPattern(inputById("key-name").value)];
  current = { db, pattern, cursor: "0", step: STEP_MIN, searched: 0, found: [], rows: [] };
  return showMoreKeys();
}

/** @type {() => void} */
export function listKeysOnce() {
  if (!current) listKeys();
}
