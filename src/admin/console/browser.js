// The list of the keys that match a prefix or pattern, a page at a time.

import { runInDatabase } from "./api.js";
import { byId, html, note, show, table } from "./dom.js";
import { count, plural, timeLeft, typeName } from "./format.js";
import { keyLink } from "./key.js";

/** @typedef {{scan: import("./scan.js").KeyScan, rows: import("./dom.js").Child[][]}} KeyList */

const PAGE_SIZE = 50;

/** @type {KeyList | null} */
let current = null;

/** @type {(list: KeyList) => boolean} */
const isComplete = ({ scan, rows }) => scan.isComplete && rows.length === scan.keys.size;

/** @type {(list: KeyList, status: string) => void} */
function showList(list, status) {
  const rows = list.rows.length > 0 && table(["Key", "Type", "Expires in"], list.rows);
  show("key-list", html("div", rows, note(status)));
  byId("more").hidden = isComplete(list);
}

/**
 * Scans until a page is full or all keys were searched. Another search ends it.
 * @type {(list: KeyList) => Promise<void>}
 */
async function fillPage(list) {
  const { scan, rows } = list;
  while (list === current && !scan.isComplete && scan.keys.size < rows.length + PAGE_SIZE) {
    await scan.advance();
    const status = `Searching… ${count(scan.keys.size)} found among about ${count(scan.searched)}.`;
    if (list === current) showList(list, status);
  }
}

/** @type {(list: KeyList) => Promise<void>} */
async function addRows({ scan, rows }) {
  const keys = [...scan.keys].slice(rows.length, rows.length + PAGE_SIZE).sort();
  const commands = keys.flatMap((key) => ["TYPE", "PTTL"].map((name) => [name, key]));
  const replies = await runInDatabase(scan.db, commands);
  for (const [at, key] of keys.entries()) {
    const [type, ttl] = [replies[2 * at].value, replies[2 * at + 1].value];
    rows.push([keyLink(key, Number(scan.db)), typeName(type), timeLeft(ttl)]);
  }
}

/** @type {() => Promise<void>} */
export async function showMoreKeys() {
  const list = current;
  if (!list) return;
  byId("more").toggleAttribute("disabled", true);
  const status = await fillPage(list)
    .then(() => addRows(list))
    .then(() => {
      if (list.rows.length === 0) return "No key that this user may read matches.";
      return `${plural(list.rows.length, "key")}${isComplete(list) ? " in all" : " so far"}.`;
    })
    .catch((error) => error.message);
  if (list !== current) return;
  showList(list, status);
  byId("more").toggleAttribute("disabled", false);
}

/** @type {(scan: import("./scan.js").KeyScan) => Promise<void>} */
export function listKeys(scan) {
  current = { scan, rows: [] };
  return showMoreKeys();
}
