// Starts the console: the login, the tabs, and the polling that keeps the page live.

import { hasLogin, LoginError, runOne, runPolled, setLogin } from "./api.js";
import { listKeys, showMoreKeys } from "./browser.js";
import { compareReplicas, refreshActivity, scanKeys, showData } from "./data.js";
import { byId, html, inputById, panel, show } from "./dom.js";
import { renderEvents } from "./events.js";
import { toText } from "./format.js";
import { banner, renderHealth } from "./health.js";
import { recordPast, recordStats } from "./history.js";
import { keyAddress, showKey } from "./key.js";
import { showOverview } from "./overview.js";
import { KeyScan } from "./scan.js";
import { refreshIndexes, showSearch, submitSearch } from "./search.js";
import { growTree, showTree } from "./tree.js";
import { offerPeriods } from "./trends.js";

const VIEWS = ["overview", "data", "key", "search"];
const TOPOLOGY_COMMANDS = [["KV.STATUS"], ["KV.RING"], ["KV.KEYSPACE", "LIST"]];

/** @type {import("./api.js").Cluster} */
let cluster = {};

/** @type {"connecting" | "login" | "live"} */
let phase = "connecting";

/** Why the node that serves this page gave no data; empty if it did. */
let failure = "";

let hasSearched = false;

/** @type {() => string} */
const currentView = () => VIEWS.find((view) => location.hash.startsWith(`#${view}`)) ?? "overview";

/** @type {(view: string) => boolean} */
const isShown = (view) => phase === "live" && currentView() === view && !document.hidden;

/** @type {() => void} */
function render() {
  const view = phase === "live" ? currentView() : "";
  for (const id of VIEWS) byId(id).hidden = id !== view;
  for (const tab of byId("tabs").children) {
    tab.ariaCurrent = tab.getAttribute("href") === `#${view}` ? "page" : null;
  }
  byId("login").hidden = phase !== "login";
  byId("tabs").hidden = phase !== "live";
  byId("logout").hidden = phase !== "live" || !hasLogin();
  document.body.classList.toggle("stale", failure !== "");
  const [ring, me] = [cluster.ring?.value, cluster.members?.value?.find((member) => member.me)];
  const where =
    ring && me && `Cluster ${toText(ring.cluster)} · layout ${ring.layout} · seen from ${me.node}`;
  byId("where").textContent = where ?? "";
  if (failure) {
    const advice = html("p.muted", "Every node with an admin port has this console.");
    show("health", banner("bad", "No data from this node", html("p", failure), advice));
  } else {
    show("health", phase === "live" ? renderHealth(cluster) : null);
  }
  if (view === "overview") showOverview(cluster);
  if (view === "data") showData(cluster);
}

/** @type {() => void} */
function searchKeys() {
  const scan = new KeyScan(inputById("key-db").value, inputById("key-name").value);
  hasSearched = true;
  listKeys(scan);
  showTree(scan);
}

/** @type {() => void} */
function openView() {
  render();
  if (phase !== "live") return;
  if (currentView() === "search") showSearch();
  if (currentView() !== "key") return;
  if (!hasSearched) searchKeys();
  showKey();
}

/**
 * Asks only this node, so that a frozen member cannot delay the news about it.
 * @type {() => Promise<void>}
 */
async function refreshTopology() {
  const before = phase;
  try {
    [cluster.members, cluster.ring, cluster.keyspaces] = await runPolled(TOPOLOGY_COMMANDS, 5000);
    [phase, failure] = ["live", ""];
  } catch (error) {
    if (error instanceof LoginError) {
      // A reload drops all that the former user has seen.
      if (before === "live") return location.reload();
      [phase, failure, cluster] = ["login", "", {}];
      byId("login-error").textContent = hasLogin() ? "Wrong user or password." : "";
    } else {
      const isSilent = error instanceof TypeError || error instanceof DOMException;
      failure = isSilent ? "It does not answer." : /** @type {Error} */ (error).message;
    }
  }
  if (phase === before) render();
  else openView();
}

/** @type {() => Promise<void>} */
async function refreshProblems() {
  cluster.problems = await runOne("KV.DIAGNOSE");
  render();
}

/** @type {() => Promise<void>} */
async function refreshStats() {
  const past = cluster.stats?.value ? {} : await runOne("KV.REPORT", "HISTORY");
  if (past.value) recordPast(past.value, Date.now());
  cluster.stats = await runOne("KV.REPORT", "STATS");
  if (cluster.stats.value) recordStats(cluster.stats.value, Date.now());
  render();
}

/** @type {() => Promise<void>} */
async function refreshEvents() {
  show("events", panel(await runOne("KV.REPORT", "EVENTS"), renderEvents));
}

/**
 * @type {(pauseMs: number, isDue: () => boolean, refresh: () => Promise<void>) => Promise<void>}
 */
async function poll(pauseMs, isDue, refresh) {
  for (;;) {
    const runs = isDue();
    if (runs) await refresh().catch(console.error);
    await new Promise((resolve) => setTimeout(resolve, runs ? pauseMs : 100));
  }
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  setLogin(inputById("user").value, inputById("password").value);
  inputById("password").value = "";
  refreshTopology();
});
byId("lookup").addEventListener("submit", (event) => {
  event.preventDefault();
  const address = keyAddress(inputById("key-name").value, inputById("key-db").value);
  if (location.hash === address) showKey();
  else location.hash = address;
});
byId("query").addEventListener("submit", (event) => {
  event.preventDefault();
  submitSearch();
});
byId("list").addEventListener("click", () => {
  location.hash = "#key";
  searchKeys();
});
byId("more").addEventListener("click", showMoreKeys);
byId("grow").addEventListener("click", growTree);
byId("logout").addEventListener("click", () => location.reload());
byId("scan").addEventListener("click", scanKeys);
byId("compare").addEventListener("click", compareReplicas);
addEventListener("hashchange", openView);
offerPeriods(render);

poll(700, () => phase !== "login", refreshTopology);
poll(700, () => phase === "live", refreshProblems);
poll(1000, () => phase === "live", refreshStats);
poll(2000, () => isShown("overview"), refreshEvents);
poll(4000, () => isShown("data"), refreshActivity);
poll(2000, () => isShown("search"), refreshIndexes);
