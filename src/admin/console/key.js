// The key view: one key's siblings, and each replica's version vector.

import { runInDatabase } from "./api.js";
import { renderDocument } from "./document.js";
import { badge, byId, html, inputById, note, panel, table } from "./dom.js";
import {
  bytes,
  DOCUMENT,
  fromText,
  plural,
  timeLeft,
  toLines,
  toText,
  typeName,
  UNKNOWN,
} from "./format.js";
import { nodeTone } from "./ring.js";

/**
 * @typedef {{node: string, "time-ms": number}} Write
 * @typedef {Record<string, {clock: string, tier: string, siblings: Write[]} | null>} Copies
 * @typedef {{slot: number, vnode: number, keyspace: string, coordinator: string | null,
 *   replicas: {node: string, state: string}[]}} Placement
 * @typedef {{values: unknown[], types: string[], clock: string}} Versions
 */

/** @type {Record<string, string>} */
const LENGTH_COMMANDS = {
  string: "STRLEN",
  hash: "HLEN",
  list: "LLEN",
  set: "SCARD",
  zset: "ZCARD",
  stream: "XLEN",
  [DOCUMENT]: "JSON.DEBUG MEMORY",
};

/** Larger values are not fetched whole. */
const [SIZE_MAX, DOCUMENT_SIZE_MAX, ELEMENTS_MAX, PREVIEW_SIZE] = [65536, 1 << 20, 500, 2048];

/** @type {(name: string, db: number | string) => string} */
export const keyAddress = (name, db) => `#key?${new URLSearchParams({ name, db: `${db}` })}`;

/** @type {(key: string, db: number) => HTMLElement} */
export function keyLink(key, db) {
  const link = html("a", html("code", toText(key).slice(0, 200)), db > 0 && ` in database ${db}`);
  link.setAttribute("href", keyAddress(toText(key), db));
  return link;
}

/** @type {(value: unknown) => string} */
function valueText(value) {
  /** @type {(one: unknown) => string} */
  const inline = (one) => (Array.isArray(one) ? one.map(inline).join("  ") : toLines(`${one}`));
  if (!value || typeof value !== "object") return inline(value);
  // An element's further lines are indented, so that they do not look like elements.
  const elements = Array.isArray(value) ? value : Object.entries(value);
  return elements.map((one) => inline(one).replaceAll("\n", "\n    ")).join("\n");
}

/**
 * At level linear, the writer is the group, which has the id 0.
 * @type {(write: Write) => string}
 */
const writer = ({ node }) => (node === "n0" ? "" : ` by ${node}`);

/** @type {(versions: Versions, copies: Copies) => Node} */
function renderSiblings({ values, types, clock }, copies) {
  // Increments merge siblings into one value, so writes and values do not always pair up.
  const writes = Object.values(copies).find((copy) => copy?.clock === clock)?.siblings;
  const isPaired = ["string", DOCUMENT].includes(types.join()) && writes?.length === values.length;
  const cards = values.map((value, at) => {
    const write = isPaired && writes[at];
    const isVisible = values.length > 1 && at === values.length - 1;
    // Beside strings, only the visible value is known to be a document.
    const isDocument = types.at(-1) === DOCUMENT && (types.length === 1 || isVisible);
    const by = write && `Written${writer(write)} at ${new Date(write["time-ms"]).toISOString()} `;
    return html(
      "div.sibling",
      html("small", by, isVisible && badge("good", "reads return this")),
      isDocument ? renderDocument(`${value}`) : html("pre", valueText(value)),
    );
  });
  const title = values.length > 1 ? `${values.length} siblings` : "Value";
  return html("div", html("h2", title, html("code", clock)), ...cards);
}

/** @type {(placement: Placement, copies: Copies) => Node} */
const renderReplicas = ({ replicas, coordinator }, copies) =>
  table(
    ["Replica", "State", "Version vector", "Siblings", "Stored in"],
    replicas.map(({ node, state }) => [
      html(
        "div",
        html(`b.swatch.${nodeTone(node)}`, node),
        node === coordinator && html("small", "coordinator"),
      ),
      badge(state === "up" ? "good" : "warn", state),
      html("code", copies[node]?.clock ?? UNKNOWN),
      copies[node]?.siblings.length || UNKNOWN,
      copies[node]?.tier ?? UNKNOWN,
    ]),
  );

/** @type {(name: string, db: string) => Promise<Node>} */
async function renderKey(name, db) {
  const key = fromText(name);
  /** @type {(...commands: string[][]) => Promise<import("./api.js").Reply<any>[]>} */
  const ask = (...commands) => runInDatabase(db, commands);
  const [type, ttl, memory, placement, copies] = await ask(
    ["TYPE", key],
    ["PTTL", key],
    ["MEMORY", "USAGE", key],
    ["KV.EXPLAIN", key],
    ["KV.REPORT", "KEY", key],
  );
  const isString = type.value === "string";
  const isText = isString || type.value === DOCUMENT;
  const [length] = LENGTH_COMMANDS[type.value]
    ? await ask([...LENGTH_COMMANDS[type.value].split(" "), key])
    : [type];
  let value;
  if (type.value === "none" || length.error) {
    value = panel(length, () => note("This key does not exist."));
  } else if (
    isText
      ? length.value <= (isString ? SIZE_MAX : DOCUMENT_SIZE_MAX)
      : length.value <= ELEMENTS_MAX && !(memory.value > 8 * SIZE_MAX)
  ) {
    const [versions] = await ask(["KV.GET", key]);
    value = panel(versions, (all) => renderSiblings(all, copies.value ?? {}));
  } else if (isString) {
    const [start] = await ask(["GETRANGE", key, "0", `${PREVIEW_SIZE - 1}`]);
    value = panel(start, (text) =>
      html("div", html("h2", "Start of the value"), html("pre", toLines(text))),
    );
  } else {
    value = note(`This ${isText ? "document" : "collection"} is too large to show here.`);
  }
  const total = typeof length.value === "number" ? length.value : null;
  const size = isText || total === null ? bytes(total) : plural(total, "element");
  const facts = [
    ["Type", typeName(type.value)],
    ["Size", size],
    ["Expires in", timeLeft(ttl.value)],
    ["Keyspace", placement.value && (toText(placement.value.keyspace) || "default")],
    ["Slot", placement.value?.slot],
    ["Vnode", placement.value?.vnode],
  ].map(([label, fact]) => html("div", html("small", label), html("b", fact ?? UNKNOWN)));
  const replicas = panel(placement, (where) => renderReplicas(where, copies.value ?? {}));
  return html(
    "div.stack",
    html("section.card", html("h1", html("code", name)), html("div.facts", ...facts)),
    html("section.card", value),
    html("section.card", html("h2", "Replicas"), replicas),
  );
}

/** @type {() => Promise<void>} */
export async function showKey() {
  const address = location.hash;
  const query = new URLSearchParams(address.slice("#key?".length));
  const [name, db] = [query.get("name"), query.get("db") ?? "0"];
  if (name === null) return byId("key-details").replaceChildren();
  [inputById("key-name").value, inputById("key-db").value] = [name, db];
  const details = await renderKey(name, db).catch((error) => note(error.message));
  if (location.hash !== address) return;
  byId("key-details").replaceChildren(details);
  // The link that was chosen may be far below the details.
  if (byId("key-details").getBoundingClientRect().top < 0) byId("lookup").scrollIntoView();
}
