// The search view: the indexes with their size and progress, and a query, a page at a time.

import { runInDatabase, runPolled } from "./api.js";
import { badge, byId, html, inputById, meter, note, panel, show, table } from "./dom.js";
import { bytes, count, fromText, plural, toLines, toText, UNKNOWN } from "./format.js";
import { keyLink } from "./key.js";

/**
 * @typedef {{index_definition: {key_type: string, prefixes: string[]},
 *   attributes: {attribute: string, type: string}[], num_docs: number,
 *   total_index_memory_sz_mb: number, indexing: number, percent_indexed: number,
 *   hash_indexing_failures: number}} IndexInfo
 * @typedef {import("./api.js").Reply<IndexInfo>} InfoReply
 * @typedef {{id: string, extra_attributes?: Record<string, string | null> | null}} Match
 * @typedef {{total_results: number, results: Match[]}} Matches
 * @typedef {{index: string, query: string, page: number}} Search
 */

const PAGE_SIZE = 10;

/** Of a longer value, only so many bytes are shown. */
const PREVIEW_SIZE = 200;

/** Further fields of an index are only counted. */
const FIELDS_MAX = 8;

/** One request takes a limited number of commands. */
const INFO_BATCH_SIZE = 100;

/** Counts searches, so that a late reply cannot replace a newer one. */
let searchCount = 0;

/** @type {(search: Search) => string} */
const searchAddress = ({ index, query, page }) =>
  `#search?${new URLSearchParams({ index, query, page: `${page}` })}`;

/** @type {() => Search | null} */
function searchOfAddress() {
  const given = new URLSearchParams(location.hash.slice("#search?".length));
  const [index, page] = [given.get("index"), Number(given.get("page"))];
  if (index === null) return null;
  const query = given.get("query") || "*";
  return { index, query, page: Number.isSafeInteger(page) && page > 0 ? page : 1 };
}

/** @type {(content: Node | string, search: Search) => HTMLElement} */
function searchLink(content, search) {
  const link = html("a", content);
  link.setAttribute("href", searchAddress(search));
  return link;
}

/**
 * Only database 0 has indexes, and the key view may have selected another one.
 * @type {(commands: string[][]) => Promise<import("./api.js").Reply<any>[]>}
 */
const pollIndexes = (commands) =>
  runPolled([["SELECT", "0"], ...commands]).then(
    (replies) => replies.slice(1),
    (error) => commands.map(() => ({ error: error.message })),
  );

/** @type {(info: IndexInfo) => Node} */
function renderProgress({ indexing, percent_indexed: share }) {
  if (!indexing) return badge("good", "ready");
  return html("div", badge("info", `building, ${Math.floor(share * 100)} %`), meter(share, "info"));
}

/** @type {(fields: IndexInfo["attributes"]) => Node} */
function renderFields(fields) {
  const named = fields.slice(0, FIELDS_MAX).map((one) => `${toText(one.attribute)} ${one.type}`);
  const rest = fields.length - named.length;
  return html("div", html("code", named.join(", ")), rest > 0 && html("small", `and ${rest} more`));
}

/** @type {(name: string, reply: InfoReply) => import("./dom.js").Child[]} */
function renderIndex(name, { value: info, error = "" }) {
  const index = toText(name);
  if (!info) {
    const why = error.startsWith("NOPERM") ? "Not permitted for this user." : toLines(error);
    return [html("code", index), UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN, html("small", why)];
  }
  const { key_type: type, prefixes } = info.index_definition;
  const failures = info.hash_indexing_failures;
  return [
    searchLink(html("code", index), { index, query: "*", page: 1 }),
    html(
      "div",
      html("code", prefixes.map((prefix) => `${toText(prefix)}*`).join(" ")),
      html("small", type === "JSON" ? "JSON documents" : "hashes"),
    ),
    renderFields(info.attributes),
    html("div", count(info.num_docs), failures > 0 && html("small", plural(failures, "failure"))),
    bytes(info.total_index_memory_sz_mb * 2 ** 20),
    renderProgress(info),
  ];
}

/**
 * Leaves an unchanged list alone, since the user may have it open.
 * @type {(names: string[]) => void}
 */
function offerIndexes(names) {
  const select = /** @type {HTMLSelectElement} */ (byId("query-index"));
  byId("query").hidden = names.length === 0;
  if (Array.from(select.options, (one) => one.value).join("\n") === names.join("\n")) return;
  const chosen = select.value || searchOfAddress()?.index;
  select.replaceChildren(...names.map((name) => new Option(name, name, false, name === chosen)));
}

/** @type {() => Promise<void>} */
export async function refreshIndexes() {
  if (!byId("indexes").firstChild) show("indexes", note("Loading…"));
  const [list] = await pollIndexes([["FT._LIST"]]);
  /** @type {string[]} */
  const names = list.value?.toSorted() ?? [];
  /** @type {InfoReply[]} */
  const infos = [];
  while (infos.length < names.length) {
    const batch = names.slice(infos.length, infos.length + INFO_BATCH_SIZE);
    infos.push(...(await pollIndexes(batch.map((name) => ["FT.INFO", name]))));
  }
  const render = () =>
    names.length === 0
      ? note("There is no index. FT.CREATE creates one.")
      : table(
          ["Index", "Keys", "Fields", "Documents", "Size", "State"],
          names.map((name, at) => renderIndex(name, infos[at])),
        );
  show("indexes", panel(list, render));
  // A passing failure must not take away the form.
  if (!list.value) return;
  offerIndexes(names.filter((_, at) => !infos[at].error?.startsWith("NOPERM")).map(toText));
}

/** @type {(value: string) => Node} */
function renderValue(value) {
  if (value.length <= PREVIEW_SIZE) return html("dd", html("code", toLines(value)));
  // Half a UTF-8 character would make the whole text read as binary.
  const start = value.slice(0, PREVIEW_SIZE).replace(/[\xc0-\xff][\x80-\xbf]{0,2}$/, "");
  return html("dd", html("code", `${toLines(start)}…`), html("small", bytes(value.length)));
}

/** @type {(match: Match) => Node} */
function renderMatch({ id, extra_attributes: fields }) {
  const entries = Object.entries(fields ?? {}).flatMap(([name, value]) => [
    html("dt", html("code", toText(name))),
    renderValue(`${value ?? ""}`),
  ]);
  return html("div.sibling", keyLink(id, 0), entries.length > 0 && html("dl", ...entries));
}

/** @type {(matches: Matches, search: Search) => Node} */
function renderMatches({ total_results: total, results }, search) {
  if (total === 0) return note("No document matches.");
  const [{ page }, pages] = [search, Math.ceil(total / PAGE_SIZE)];
  const turns = html(
    "span.toolbar",
    page > 1 && searchLink("Previous", { ...search, page: Math.min(page - 1, pages) }),
    html("span.muted", `Page ${page} of ${pages}`),
    page < pages && searchLink("Next", { ...search, page: page + 1 }),
  );
  const title = `${total.toLocaleString("en")} ${total === 1 ? "match" : "matches"}`;
  return html("div", html("h2", title, turns), ...results.map(renderMatch));
}

/** @type {(search: Search) => Promise<Node>} */
async function renderSearch(search) {
  const command = ["FT.SEARCH", fromText(search.index), fromText(search.query), "DIALECT", "2"];
  command.push("LIMIT", `${(search.page - 1) * PAGE_SIZE}`, `${PAGE_SIZE}`);
  const [reply] = await runInDatabase("0", [command]).catch((error) => {
    if (!error.message.includes("too large")) throw error;
    // The keys of large documents can still be listed.
    return runInDatabase("0", [[...command, "NOCONTENT"]]);
  });
  if (reply.error && !reply.error.startsWith("NOPERM")) throw new Error(toLines(reply.error));
  return panel(reply, (matches) => renderMatches(matches, search));
}

/**
 * Runs the search that the address names.
 * @type {() => Promise<void>}
 */
export async function showSearch() {
  const [search, number] = [searchOfAddress(), ++searchCount];
  if (!search) return byId("matches").replaceChildren();
  [inputById("query-index").value, inputById("query-text").value] = [search.index, search.query];
  byId("matches").replaceChildren(note("Searching…"));
  const content = await renderSearch(search).catch((error) => html("pre.error", error.message));
  if (number === searchCount) byId("matches").replaceChildren(content);
}

/** @type {() => void} */
export function submitSearch() {
  const [index, query] = [inputById("query-index").value, inputById("query-text").value];
  const address = searchAddress({ index, query, page: 1 });
  if (location.hash === address) showSearch();
  else location.hash = address;
}
