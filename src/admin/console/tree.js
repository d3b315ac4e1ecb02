// The tree of the keys that a scan has found, by the prefixes that end at a colon.

import { byId, fold, html, note, paged } from "./dom.js";
import { count, plural, toText } from "./format.js";
import { keyAddress } from "./key.js";

/**
 * `open` holds the prefixes that are unfolded.
 * @typedef {{scan: import("./scan.js").KeyScan, open: Set<string>}} KeyTree
 */

const SEPARATOR = ":";

/** The scan pauses after this many further matches, or searched keys. */
const [ROUND_MATCHES, ROUND_SEARCHED] = [10000, 200000];

const LABEL_SIZE_MAX = 200;

/** Orders "item2" before "item10". */
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** @type {KeyTree | null} */
let current = null;

/**
 * The prefixes directly below `prefix` that have several keys, and then the other keys.
 * @type {(tree: KeyTree, prefix: string, keys: string[]) => HTMLElement}
 */
function renderLevel(tree, prefix, keys) {
  /** @type {Map<string, string[]>} */
  const groups = new Map();
  const leaves = [];
  for (const key of keys) {
    const below = key.slice(0, key.indexOf(SEPARATOR, prefix.length) + 1);
    if (below === "") leaves.push(key);
    else if (groups.has(below)) groups.get(below)?.push(key);
    else groups.set(below, [key]);
  }
  for (const [below, members] of groups) {
    if (members.length > 1) continue;
    leaves.push(members[0]);
    groups.delete(below);
  }
  /** @type {(name: string) => HTMLElement} */
  const label = (name) =>
    html("code", toText(name.slice(prefix.length)).slice(0, LABEL_SIZE_MAX) || "(empty)");
  const branches = [...groups.keys()].sort(byName);
  return paged([...branches, ...leaves.sort(byName)], (name, at) => {
    if (at >= branches.length) {
      const link = html("a.line", label(name));
      link.setAttribute("href", keyAddress(toText(name), tree.scan.db));
      return link;
    }
    const members = groups.get(name) ?? [];
    const size = html("span.size", `${count(members.length)}${tree.scan.isComplete ? "" : "+"}`);
    const head = html("summary.line", label(name), size);
    const branch = fold(head, tree.open.has(name), () => renderLevel(tree, name, members));
    branch.addEventListener("toggle", () => tree.open[branch.open ? "add" : "delete"](name));
    return branch;
  });
}

/** @type {() => Promise<void>} */
export async function growTree() {
  const tree = current;
  if (!tree) return;
  const { scan } = tree;
  const [matchesMax, searchedMax] = [
    scan.keys.size + ROUND_MATCHES,
    scan.searched + ROUND_SEARCHED,
  ];
  const isDue = () => scan.keys.size < matchesMax && scan.searched < searchedMax;
  byId("grow").toggleAttribute("disabled", true);
  let failure = "";
  try {
    while (tree === current && !scan.isComplete && isDue()) await scan.advance();
  } catch (error) {
    failure = /** @type {Error} */ (error).message;
  }
  if (tree !== current) return;
  const found = plural(scan.keys.size, "key");
  const status = scan.isComplete
    ? `${found} in all.`
    : `${found} so far. The rest of the database may have more, and other prefixes.`;
  byId("key-tree").replaceChildren(renderLevel(tree, "", [...scan.keys]), note(failure || status));
  byId("grow").hidden = scan.isComplete;
  byId("grow").toggleAttribute("disabled", false);
}

/** @type {(scan: import("./scan.js").KeyScan) => Promise<void>} */
export function showTree(scan) {
  current = { scan, open: new Set() };
  byId("key-tree").replaceChildren(note("Searching…"));
  return growTree();
}
