// The console in headless Chromium, against real nodes. scripts/console.sh runs it.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { globSync, readFileSync, writeFileSync } from "node:fs";
import { after, test } from "node:test";
import { chromium } from "playwright-core";
import { Cluster, until } from "./cluster.mjs";

const MARKUP = "<script>alert(1)</script><img src=x onerror=alert(2)>";

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--disable-gpu", "--disable-quic"],
});
after(() => browser.close());

/** Opens the console. `problems` collects script errors, dialogs and requests to other hosts. */
async function open(t, url) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 } });
  const problems = [];
  page.on("pageerror", (error) => problems.push(error.message));
  page.on("dialog", (dialog) => problems.push(dialog.message()));
  page.on("console", (line) => {
    if (line.type() === "error" && !line.text().includes("401")) problems.push(line.text());
  });
  page.on("request", (request) => request.url().startsWith(url) || problems.push(request.url()));
  t.after(() => page.close());
  await page.goto(url);
  return { page, problems };
}

const shows = (page, id, text) => page.locator(id).getByText(text).first().waitFor();

const chartOf = (page, title) =>
  page.locator("#charts section", { has: page.getByRole("heading", { name: title, exact: true }) });

/** Starts one node and opens its console, after `prepare` has run. */
async function openSingle(t, path, prepare = async () => {}) {
  const cluster = await Cluster.start(1);
  t.after(() => cluster.stop());
  await prepare(cluster);
  const opened = await open(t, cluster.url(1));
  await opened.page.goto(cluster.url(1) + path);
  return { cluster, ...opened };
}

async function photograph(page, name) {
  for (const [width, colorScheme] of [
    [390, "light"],
    [390, "dark"],
    [1280, "dark"],
    [1280, "light"],
  ]) {
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    const overflow = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
    assert.equal(overflow, 0, `${name} is wider than ${width} pixels`);
    const path = `${process.env.SCREENSHOTS}/${name}-${width}-${colorScheme}.png`;
    await page.screenshot({ path, fullPage: true });
  }
}

test("a cluster of three", async (t) => {
  // The rate limit makes the join last long enough to be seen.
  const cluster = await Cluster.start(3, ["--layout=spread", "--exchange-rate=1mb"]);
  t.after(() => cluster.stop());
  const { page, problems } = await open(t, cluster.url(1));
  await until("a keyspace is created", async () => {
    const create = ["KV.KEYSPACE", "CREATE", "stock:", "LEVEL", "quorum"];
    return (await cluster.send(1, create)).startsWith("+OK");
  });
  await cluster.send(1, ["KV.SET", "cart:7", "pears"], ["SET", MARKUP, MARKUP.repeat(500)]);
  await cluster.send(2, ["KV.SET", "cart:7", "plums"]);

  /** Sends some requests to each node, until `selector` shows `text`. */
  const underLoad = (selector, text) =>
    until(`${selector} shows ${text}`, async () => {
      for (const id of [1, 2, 3]) {
        const sets = Array.from({ length: 15 * id }, () => [
          "SET",
          `user:${randomBytes(2).toString("hex")}`,
          "x",
        ]);
        await cluster.send(id, ...sets, ...Array(40).fill(["GET", "cart:7"]));
      }
      return page.locator(selector).getByText(text).count();
    });

  await t.test("shows three healthy nodes and their traffic", async () => {
    await shows(page, "#health", "All 3 nodes are up and ready");
    assert.equal(await page.locator("#nodes .badge.good").count(), 3);
    await shows(page, "#ring", "replicated 256");
    await underLoad("#charts section:first-child", /^n3 [1-9]/);
    await photograph(page, "overview");
  });

  await t.test("shows keyspaces, hot keys, divergence and the slow log", async () => {
    const threshold = (micros) => ["CONFIG", "SET", "slowlog-log-slower-than", micros];
    await cluster.send(3, threshold("0"), ["ECHO", MARKUP], threshold("1000000"));
    await page.getByRole("link", { name: "Data" }).click();
    await underLoad("#hot-keys", "cart:7");
    await shows(page, "#keyspaces", "stock:");
    assert.equal(await page.locator("#keyspaces").getByText("noeviction").count(), 2);
    await shows(page, "#slowlog", `ECHO ${MARKUP}`);
    assert.doesNotMatch(await page.locator("#slowlog").textContent(), /KV\./);
    await page.getByRole("button", { name: "Compare replicas" }).click();
    await shows(page, "#divergence", "256 vnodes compared");
    await photograph(page, "data");
  });

  await t.test("shows a key named like markup as text", async () => {
    await page.locator("#big-keys").getByRole("link", { name: MARKUP }).click();
    await shows(page, "#key-details pre", MARKUP);
    assert.equal(await page.locator("#key-details h1").textContent(), MARKUP);
    assert.equal(await page.locator("main script, main img").count(), 0);
  });

  await t.test("shows a key with two siblings", async () => {
    await page.locator("#key-name").fill("cart:7");
    await page.getByRole("button", { name: "Look up" }).click();
    await shows(page, "#key-details", "2 siblings");
    assert.deepEqual(await page.locator(".sibling pre").allTextContents(), ["pears", "plums"]);
    assert.equal(
      await page
        .locator("#key-details td")
        .getByText(/^D\(\[n\d,/)
        .count(),
      3,
    );
    await photograph(page, "key");
    await page.locator("#key-name").fill("missing");
    await page.keyboard.press("Enter");
    await shows(page, "#key-details", "does not exist");
  });

  await t.test("shows documents indented, exact and as text", async () => {
    const order = { note: `${MARKUP}, "[é]": \\`, items: [{ count: 2 }, []] };
    await cluster.send(
      1,
      ["JSON.SET", "order:7", "$", JSON.stringify(order)],
      ["KV.SET", "order:7", "[9007199254740993,1.0]", "JSON"],
    );
    await page.locator("#key-name").fill("order:7");
    await page.keyboard.press("Enter");
    await shows(page, "#key-details", /^JSON$/);
    await shows(page, "#key-details .line", "9007199254740993");
    await shows(page, "#key-details .line", JSON.stringify(order.note));
    for (const toggle of await page.getByText("As text").all()) await toggle.click();
    await page.locator(".sibling pre").nth(1).waitFor();
    assert.deepEqual(await page.locator(".sibling pre").allTextContents(), [
      JSON.stringify(order, null, 2),
      "[\n  9007199254740993,\n  1.0\n]",
    ]);
    assert.equal(await page.locator("main script, main img").count(), 0);
    await photograph(page, "document");
  });

  await t.test("lists keys by prefix and by pattern, a page at a time", async () => {
    const keys = Array.from({ length: 70 }, (_, at) => `${MARKUP}${at}`);
    await cluster.send(1, ...keys.map((key) => ["SET", key, "one\ntwo", "EX", "7200"]));
    const list = async (text, status) => {
      await page.locator("#key-name").fill(text);
      await page.getByRole("button", { name: "List matches" }).click();
      await shows(page, "#key-list", status);
    };
    await list("<script>", "50 keys so far");
    await page.getByRole("button", { name: "Show more" }).click();
    await shows(page, "#key-list", "71 keys in all");
    const listed = await page.locator("#key-list a").allTextContents();
    assert.deepEqual(listed.sort(), [MARKUP, ...keys].sort());
    assert.equal(await page.locator("main script, main img").count(), 0);
    await list("nothing:", "No key");
    await list("*>6?", "10 keys in all");
    await page.locator("#key-list a").first().click();
    await shows(page, "#key-details h1", keys[60]);
    assert.equal(await page.locator(".sibling pre").textContent(), "one\ntwo");
    await photograph(page, "browser");
  });

  await t.test("shows a join as it moves", async () => {
    const value = () => randomBytes(8000).toString("base64");
    await cluster.send(
      1,
      ...Array.from({ length: 1500 }, (_, at) => ["SET", `blob:${at}`, value()]),
    );
    await page.getByRole("link", { name: "Cluster" }).click();
    cluster.launch(4);
    await shows(page, "#ring", /moving \d+/);
    await shows(page, "#change", /^[1-9]\d* of \d+ vnodes.* about .* left/);
    await page.screenshot({ path: `${process.env.SCREENSHOTS}/join.png`, fullPage: true });
    await page.getByText("All 4 nodes are up and ready").waitFor({ timeout: 120000 });
  });

  await t.test("shows a killed node within 3 seconds", async () => {
    const killed = Date.now();
    await cluster.kill(3);
    await shows(page, "#health", "n3 is unreachable");
    const elapsedMs = Date.now() - killed;
    t.diagnostic(`shown after ${elapsedMs} ms`);
    assert.ok(elapsedMs < 3000, `${elapsedMs} ms`);
    await shows(page, "#ring", /degraded \d+/);
    await photograph(page, "degraded");
  });

  await t.test("a page that is opened later has the charts, the events and all keys", async (t) => {
    const later = await open(t, cluster.url(2));
    for (const text of ["n4 has joined", "Rebalancing has ended", "n3 is unreachable"]) {
      await shows(later.page, "#events", text);
    }
    await later.page.getByRole("button", { name: "1 min" }).click();
    const trace = await later.page.locator("#charts .trace").first().getAttribute("d");
    const [oldest, newest] = [/^M([\d.]+)/, /([\d.]+) [\d.]+$/].map((x) => trace.match(x)[1]);
    assert.ok(newest - oldest > 50, trace);
    const keys = Number((await cluster.send(1, ["DBSIZE"])).match(/\d+/)[0]);
    await shows(later.page, "#tiles", `Keys${Number((keys / 1000).toFixed(1))}k`);
    await shows(later.page, "#nodes", /its log: [1-9]/);
    const memory = chartOf(later.page, "Memory");
    const legend = await memory.locator(".legend span").allTextContents();
    assert.deepEqual(
      legend.map((entry) => entry.split(" ")[0]),
      ["n1", "n2", "n3", "n4"],
    );
    assert.match(await memory.locator(".trace").nth(2).getAttribute("d"), /L/, "the past of n3");
    await photograph(later.page, "reopened");
    assert.deepEqual(later.problems, []);
  });
  assert.deepEqual(problems, []);
});

test("regions are shown with their lag", async (t) => {
  const cluster = await Cluster.start(2, ["--home=any"], "region");
  t.after(() => cluster.stop());
  const { page, problems } = await open(t, cluster.url(1));
  await shows(page, "#nodes", "no lag");
  await cluster.kill(2);
  await cluster.send(1, ["SET", "k", "v"]);
  await shows(page, "#health", "Only region a has its writes of the last");
  await photograph(page, "regions");
  await page.goto(`${cluster.url(1)}#data`);
  await shows(page, "#keyspaces", "in a,b; home any");
  assert.deepEqual(problems, []);
});

test("a dead region is named first, with what fails and the way out", async (t) => {
  const cluster = await Cluster.start(6, ["--vnodes=64"], "region", "eu eu eu us us us".split(" "));
  t.after(() => cluster.stop());
  for (const words of ["bank: LEVEL linear", "stock: LEVEL quorum", "user: REGIONS eu"]) {
    await until(`${words} is created`, async () =>
      /^\+OK|exists/.test(await cluster.send(1, ["KV.KEYSPACE", "CREATE", ...words.split(" ")])),
    );
  }
  const { page, problems } = await open(t, cluster.url(4));
  await shows(page, "#health", "All 6 nodes are up and ready");
  await shows(page, "#nodes tr:has-text('n1')", "coordinator");
  for (const id of [1, 2, 3]) await cluster.kill(id);
  await shows(page, "#health .problem:nth-of-type(1)", "Region eu is down");
  await shows(page, "#health .problem:nth-of-type(2)", "The majority of the voters is lost");
  await shows(page, "#health pre", "kvorum cluster abandon n1 n2 n3 --forever");
  await shows(page, "#health pre", "kvorum cluster recover");
  assert.doesNotMatch(await page.locator("#health").textContent(), /replace/);
  await shows(page, "#nodes tr:has-text('n4')", "coordinator");
  await photograph(page, "region-dead");
  await page.goto(`${cluster.url(4)}#data`);
  await shows(page, "#keyspaces tr:has-text('All other keys')", "serves");
  for (const prefix of ["bank:", "stock:", "user:"]) {
    await shows(page, `#keyspaces tr:has-text('${prefix}')`, "down");
  }
  await photograph(page, "region-dead-data");
  assert.deepEqual(problems, []);
});

test("shards are shown with their leaders", async (t) => {
  const cluster = await Cluster.start(3, ["--level=linear", "--layout=spread"]);
  t.after(() => cluster.stop());
  const { page, problems } = await open(t, cluster.url(1));
  await shows(page, "#events", /^\d+ elections in the shards of/);
  await page.goto(`${cluster.url(1)}#data`);
  await shows(page, "#keyspaces", /^16 shards/);
  await shows(page, "#keyspaces", /^n1: [56], n2: [56], n3: [56]$/);
  await photograph(page, "shards");
  for (const id of [2, 3]) await cluster.kill(id);
  await shows(page, "#keyspaces", "none in 16 shards");
  await photograph(page, "shards-lost");
  assert.deepEqual(problems, []);
});

test("a node with a password shows nothing without a login", async (t) => {
  const cluster = await Cluster.start(1, ["--requirepass=sésame"]);
  t.after(() => cluster.stop());
  await cluster.send(1, ["AUTH", "sésame"], ["SET", "k", "private"]);
  const { page, problems } = await open(t, `${cluster.url(1)}`);
  const logIn = async (password) => {
    await page.getByLabel("Password").fill(password);
    await page.getByRole("button", { name: "Log in" }).click();
  };
  await page.goto(`${cluster.url(1)}#key?name=k`);
  await logIn("wrong");
  await shows(page, "#login", "Wrong user or password");
  assert.doesNotMatch(await page.locator("body").textContent(), /private|(?<!mi)n1/);
  await photograph(page, "login");
  await logIn("sésame");
  await shows(page, "#key-details", "private");
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("Password").waitFor();
  assert.doesNotMatch(await page.locator("body").textContent(), /private|(?<!mi)n1/);
  assert.deepEqual(problems, []);
});

test("a user sees the names of only those keys that it may read", async (t) => {
  const cluster = await Cluster.start(1, ["--requirepass=word"]);
  t.after(() => cluster.stop());
  await until("the users are created", async () => {
    const replies = await cluster.send(
      1,
      ["AUTH", "word"],
      ["ACL", "SETUSER", "shop", "on", ">word", "~shop:*", "+@all"],
      ["ACL", "SETUSER", "blind", "on", ">word", "~*", "+@all", "-scan"],
      ["CONFIG", "SET", "slowlog-log-slower-than", "0"],
      ["MSET", "shop:1", "x", "payroll:1", "y"],
      ["CONFIG", "SET", "slowlog-log-slower-than", "1000000"],
    );
    return replies === "+OK\r\n".repeat(7);
  });
  for (const [user, status, keys] of [
    ["shop", "1 key in all", ["shop:1"]],
    ["blind", "may not list keys", []],
  ]) {
    const { page, problems } = await open(t, `${cluster.url(1)}`);
    await page.getByLabel("User").fill(user);
    await page.getByLabel("Password").fill("word");
    await page.getByRole("button", { name: "Log in" }).click();
    await page.getByRole("link", { name: "Keys" }).click();
    await shows(page, "#key-list", status);
    await shows(page, "#key-tree", status);
    for (const id of ["#key-list", "#key-tree"]) {
      assert.deepEqual(await page.locator(`${id} a`).allTextContents(), keys);
    }
    await page.getByRole("link", { name: "Data" }).click();
    await until("the hottest keys are shown", async () => {
      await cluster.send(1, ["AUTH", "word"], ["MGET", "shop:1", "payroll:1"]);
      return page.locator("#hot-keys").getByText("shop:1").count();
    });
    await shows(page, "#big-keys", "shop:1");
    await shows(page, "#slowlog", "MSET");
    for (const id of ["#hot-keys", "#big-keys", "#slowlog"]) {
      const isNamed = (await page.locator(id).textContent()).includes("payroll");
      assert.equal(isNamed, user === "blind", `${id} for ${user}`);
    }
    assert.deepEqual(problems, []);
  }
});

test("a denied command blanks only its own panel, and is not repeated", async (t) => {
  const cluster = await Cluster.start(1);
  t.after(() => cluster.stop());
  const { page, problems } = await open(t, cluster.url(1));
  let denials = 0;
  await page.route("**/api/commands", (route) => {
    if (!route.request().postData().includes("SLOWLOG")) return route.fallback();
    denials += 1;
    return route.fulfill({ json: [{ error: "NOPERM no permissions to run the command" }] });
  });
  let samples = 0;
  page.on("request", (request) => {
    if (request.postData()?.includes("HOTKEYS")) samples += 1;
  });
  await page.getByRole("link", { name: "Data" }).click();
  await shows(page, "#slowlog", "Not permitted");
  await shows(page, "#keyspaces", "N=1 R=1 W=1");
  await until("a second round of polling", async () => samples > 1);
  assert.equal(denials, 1);
  assert.deepEqual(problems, []);
});

test("keys are shown as a tree by prefix, a part at a time", async (t) => {
  const users = Array.from({ length: 130 }, (_, at) => `shop:user:${at}`);
  const keys = [...users, "shop:cart:1", "shop:cart:2", "shop:", "only:one:key", "plain"];
  const { cluster, page, problems } = await openSingle(t, "#key", (cluster) =>
    cluster.send(1, ...[...keys, `${MARKUP}:1`, `${MARKUP}:2`].map((key) => ["SET", key, key])),
  );
  const lines = () => page.locator("#key-tree .line:visible").allTextContents();
  const branch = (name) => page.locator("#key-tree summary", { hasText: name });
  await shows(page, "#key-tree", "137 keys in all");
  assert.deepEqual(await lines(), [`${MARKUP}:2`, "shop:133", "only:one:key", "plain"]);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await branch("shop:").click();
  await branch("user:").waitFor();
  assert.deepEqual((await lines()).slice(1, 5), ["shop:133", "cart:2", "user:130", "(empty)"]);
  await branch("user:").click();
  await page.getByRole("button", { name: "Show 30 more of 30" }).click();
  assert.deepEqual(
    (await lines()).slice(4, 134),
    users.map((key) => key.slice("shop:user:".length)),
  );
  await page.locator("#key-tree").getByRole("link", { name: "129" }).click();
  await shows(page, "#key-details pre", "shop:user:129");
  await branch("user:").click();
  await photograph(page, "tree");

  const many = Array.from({ length: 15000 }, (_, at) => [`bulk:${at}`, "x"]);
  await cluster.send(1, ["MSET", ...many.flat()]);
  await page.locator("#key-name").fill("bulk");
  await page.getByRole("button", { name: "List matches" }).click();
  await shows(page, "#key-tree summary", /^1[\d.]+k\+$/);
  await branch("bulk:").click();
  await page.locator("#key-tree a").first().waitFor();
  await page.getByRole("button", { name: "Search further" }).click();
  await shows(page, "#key-tree", "15k keys in all");
  assert.equal((await lines()).length, 101, "the prefix stays unfolded");
  assert.deepEqual(problems, []);
});

test("a document folds, and shows a path that JSON.GET takes", async (t) => {
  const items = Array.from({ length: 3000 }, (_, at) => ({ sku: `article-${at}`, count: at }));
  const order = { id: 7, 'ship "to"': { "é.x": "Oslo" }, items, tags: [], paid: null };
  const { cluster, page, problems } = await openSingle(t, "#key?name=order", (cluster) =>
    cluster.send(1, ["JSON.SET", "order", "$", JSON.stringify(order)]),
  );
  const line = (text) => page.locator(".document .line", { hasText: text }).first();
  const pathOf = async (text, value) => {
    await line(text).click();
    const path = await page.locator(".path").textContent();
    const reply = await cluster.send(1, ["JSON.GET", "order", path]);
    assert.equal(reply.split("\r\n")[1], JSON.stringify([value]), path);
    return path;
  };
  await pathOf("Oslo", "Oslo");
  assert.equal(await line("article").count(), 0, "a long array starts folded");
  await line("3k elements").click();
  assert.equal(await pathOf("article-1", "article-1"), "$.items[1].sku");
  await shows(page, "#key-list", /^JSON$/);
  await photograph(page, "folding");
  await line('"items"').press("Enter");
  await line("article-1").waitFor({ state: "hidden" });
  assert.equal(await page.locator(".path").textContent(), "$.items");
  await page.getByRole("link", { name: "Data" }).click();
  await shows(page, "#big-keys", /^JSON$/);
  assert.deepEqual(problems, []);
});

test("indexes are listed, and a query shows its matches as text, a page at a time", async (t) => {
  const { cluster, page, problems } = await openSingle(t, "#key?name=k&db=3");
  await shows(page, "#key-details", "does not exist");
  await page.getByRole("link", { name: "Search" }).click();
  await shows(page, "#indexes", "There is no index");
  assert.ok(await page.locator("#query").isHidden());

  const schema = "SCHEMA title TEXT price NUMERIC".split(" ");
  const item = (at) => ["HSET", `item:${at}`, "title", `lamp ${at}`, "price", `${at}`];
  const [binary, long] = [Buffer.from([0, 255, 65]), `a${"é".repeat(500)}`];
  await cluster.send(
    1,
    ["FT.CREATE", "items", "PREFIX", "1", "item:", ...schema],
    ["FT.CREATE", MARKUP, ..."ON JSON PREFIX 1 order: SCHEMA $.city AS city TAG".split(" ")],
    ...Array.from({ length: 23 }, (_, at) => item(at)),
    ["HSET", `item:${MARKUP}`, "title", "chair", MARKUP, MARKUP, "raw", binary, "long", long],
    ["HSET", "item:invalid", "price", "much"],
    ["JSON.SET", "order:1", "$", '{"city":"Tromsø"}'],
  );
  const row = "#indexes tr:has-text('item:*')";
  for (const text of ["title TEXT, price NUMERIC", /^241 failure$/, /^[\d.]+ k?B$/, "ready"]) {
    await shows(page, row, text);
  }
  const search = async (query, text) => {
    await page.getByLabel("Query").fill(query);
    await page.getByRole("button", { name: "Search" }).click();
    await shows(page, "#matches", text);
  };
  await page.locator("#query-index").selectOption("items");
  await search("lamp", "23 matches");
  const keys = [];
  for (const number of [1, 2, 3]) {
    if (number > 1) await page.getByRole("link", { name: "Next" }).click();
    await shows(page, "#matches", `Page ${number} of 3`);
    keys.push(...(await page.locator("#matches .sibling a").allTextContents()));
  }
  assert.deepEqual(keys.sort(), Array.from({ length: 23 }, (_, at) => `item:${at}`).sort());
  assert.equal(await page.getByRole("link", { name: "Next" }).count(), 0);
  await search("sofa", "No document matches");
  await search("@price:[1", /Syntax error at offset \d+/);
  await search("chair | @price:[1 2]", "3 matches");
  for (const text of [MARKUP, "\\x00\\xffA", /^aé+…$/]) await shows(page, "#matches dd", text);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await photograph(page, "search");

  await page.locator("#indexes").getByRole("link", { name: MARKUP }).click();
  await shows(page, "#matches", "1 match");
  await search("@city:{Tromsø}", '{"city":"Tromsø"}');
  await page.getByRole("link", { name: "order:1" }).click();
  await shows(page, "#key-details h1", "order:1");
  await page.goBack();
  await shows(page, "#matches", "Tromsø");

  // A real build of so few documents is over too soon to be seen.
  await page.route("**/api/commands", (route) => {
    const { commands } = route.request().postDataJSON();
    if (commands[1]?.[0] !== "FT.INFO") return route.fallback();
    const value = { index_definition: { prefixes: [] }, attributes: [], indexing: 1 };
    return route.fulfill({
      json: commands.map(() => ({ value: { ...value, percent_indexed: 0.426 } })),
    });
  });
  await shows(page, "#indexes", "building, 42 %");
  await page.unrouteAll({ behavior: "ignoreErrors" });
  assert.deepEqual(problems, []);
});

test("a user can search only those indexes whose keys it may read", async (t) => {
  const cluster = await Cluster.start(1, ["--requirepass=word"]);
  t.after(() => cluster.stop());
  await until("the users are created", async () => {
    const replies = await cluster.send(
      1,
      ["AUTH", "word"],
      ["ACL", "SETUSER", "shop", "on", ">word", "~shop:*", "+@all"],
      ["ACL", "SETUSER", "plain", "on", ">word", "~*", "+@all", "-@search"],
    );
    return replies === "+OK\r\n".repeat(4);
  });
  const fill = (name) => [
    ["FT.CREATE", name, "PREFIX", "1", `${name}:`, "SCHEMA", "note", "TEXT"],
    ["HSET", `${name}:1`, "note", "private"],
  ];
  await cluster.send(1, ["AUTH", "word"], ...fill("shop"), ...fill("payroll"));
  for (const [user, offered] of [
    ["shop", ["shop"]],
    ["plain", []],
  ]) {
    const { page, problems } = await open(t, cluster.url(1));
    await page.goto(`${cluster.url(1)}#search?index=payroll`);
    await page.getByLabel("User").fill(user);
    await page.getByLabel("Password").fill("word");
    await page.getByRole("button", { name: "Log in" }).click();
    for (const id of ["#indexes", "#matches"]) await shows(page, id, "Not permitted");
    assert.deepEqual(await page.locator("#query option").allTextContents(), offered);
    assert.doesNotMatch(await page.locator("#search").textContent(), /private|payroll:|NOPERM/);
    assert.deepEqual(problems, []);
  }
});

test("errors are named, and maxmemory does not change what Memory measures", async (t) => {
  const { cluster, page, problems } = await openSingle(t, "");
  const legend = (title) => chartOf(page, title).locator(".legend").textContent();
  await until("both error codes have a rate", async () => {
    await cluster.send(1, ["SET", "k", "v"], ["LPOP", "k"], ["EVALSHA", "0".repeat(40), "0"]);
    return /^NOSCRIPT [1-9].*WRONGTYPE [1-9]/.test(await legend("Errors per second"));
  });
  const megabytes = async () => Number((await legend("Memory")).match(/^n1 ([\d.]+) MB/)?.[1]);
  const before = await megabytes();
  await shows(page, "#nodes", "process");
  await cluster.send(1, ["CONFIG", "SET", "maxmemory", "100mb"]);
  await shows(page, "#nodes tr:has-text('of 105 MB')", "data, of maxmemory");
  assert.ok((await megabytes()) > 0.7 * before, `${await legend("Memory")} after ${before} MB`);
  await chartOf(page, "Copies of keys").getByText("each replica").waitFor();
  assert.deepEqual(problems, []);
});

test("each period shows its part of a day, and old repairs are not shown as recent", async (t) => {
  const { page, problems } = await openSingle(t, "");
  // A node that has run for a day: busy until two hours ago, when it also repaired 5,900 keys.
  const [dayMs, busyMs, opened] = [86400e3, 79200e3, Date.now()];
  const counters = (real, uptimeMs) => ({
    ...real,
    calls: Math.min(uptimeMs, busyMs),
    metrics: {
      ...real.metrics,
      uptime_seconds: uptimeMs / 1000,
      exchange_keys_differing_total: uptimeMs < busyMs ? 0 : 5900,
    },
  });
  await page.route("**/api/commands", async (route) => {
    const { commands } = route.request().postDataJSON();
    const report = commands[0]?.[1];
    if (report !== "STATS" && report !== "HISTORY") return route.fallback();
    const response = await route.fetch({ postData: { commands: [["KV.REPORT", "STATS"]] } });
    const [real, uptimeMs] = [(await response.json())[0].value.n1, dayMs + Date.now() - opened];
    const ages = Array.from({ length: 288 }, (_, at) => dayMs - at * 300e3);
    const past = ages.map((age) => ({ ...counters(real, uptimeMs - age), "age-ms": age }));
    const n1 = report === "STATS" ? counters(real, uptimeMs) : past;
    return route.fulfill({ json: [{ value: { n1 } }] });
  });
  await page.reload();
  const commands = chartOf(page, "Commands per second");
  await commands.getByText("10 min ago").waitFor();
  for (const [name, hasLoad] of [
    ["1 h", false],
    ["24 h", true],
  ]) {
    await page.getByRole("button", { name, exact: true }).click();
    await commands.getByText(`${name} ago`).waitFor();
    assert.equal(await page.getByRole("button", { pressed: true }).textContent(), name);
    assert.equal(await commands.getByText("1k", { exact: true }).count(), Number(hasLoad), name);
  }
  await photograph(page, "day");
  await page.getByRole("link", { name: "Data" }).click();
  await shows(page, "#repair td:has-text('5.9k since its start')", /^0 in the last 10 min/);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  assert.deepEqual(problems, []);
});

test("the colours of twelve nodes are far apart, in light and dark", async (t) => {
  const { page } = await openSingle(t, "");
  for (const colorScheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    const colours = await page.evaluate(async () => {
      const { nodeTone } = await import("./ring.js");
      return Array.from({ length: 12 }, (_, at) => {
        const probe = document.body.appendChild(document.createElement("i"));
        probe.className = nodeTone(`n${at + 1}`);
        probe.style.color = "oklab(from var(--tone) l a b)";
        return getComputedStyle(probe).color.slice("oklab(".length, -1).split(" ").map(Number);
      });
    });
    for (const [at, one] of colours.entries()) {
      for (const [before, other] of colours.slice(0, at).entries()) {
        const distance = Math.hypot(...one.map((part, axis) => part - other[axis]));
        assert.ok(distance > 0.11, `n${before + 1} and n${at + 1}, ${colorScheme}: ${distance}`);
      }
    }
  }
});

test("events name a damaged log, a flush, a restore and a disk at its limit", async (t) => {
  const cluster = await Cluster.start(3, ["--layout=spread"]);
  t.after(() => cluster.stop());
  const { page, problems } = await open(t, cluster.url(1));
  const fill = (size) => {
    const value = () => randomBytes(size).toString("base64");
    return cluster.send(1, ...Array.from({ length: 100 }, (_, at) => ["SET", `k${at}`, value()]));
  };
  await cluster.send(3, ["SET", "k", "to be damaged"], ["WAITAOF", "1", "2", "0"]);
  await fill(100);
  await cluster.kill(3, "SIGTERM");
  for (const path of globSync(`${cluster.home}/n3/log/**/*.*`)) {
    const content = readFileSync(path, "latin1");
    if (content.includes("to be damaged")) {
      writeFileSync(path, content.replace("to be damaged", "is now broken"), "latin1");
    }
  }
  cluster.launch(3);
  await shows(page, "#events", /^n3 has found the file log\/.* damaged/);
  await until("all keys are flushed", async () =>
    (await cluster.send(2, ["FLUSHALL"])).startsWith("+OK"),
  );
  await shows(page, "#events", "FLUSHALL was run");
  await cluster.send(2, ["KV.RESTORE", "k", "v", "RAW"]);
  await shows(page, "#events", "A restore or an import has begun");
  for (const id of [1, 2, 3]) await cluster.send(id, ["CONFIG", "SET", "maxdisk", "4mb"]);
  await fill(60000);
  await shows(page, "#events", "n1 has reached maxdisk");
  for (const id of [1, 2, 3]) await cluster.send(id, ["CONFIG", "SET", "maxdisk", "0"]);
  await shows(page, "#events", "The disk of n1 takes writes again");
  await shows(page, "#events", "has stopped writing keys");
  await photograph(page, "events");
  assert.deepEqual(problems, []);
});
