// The console in headless Chromium, against real nodes. scripts/console.sh runs it.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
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
    await shows(page, "#key-details", "ReJSON-RL");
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
    const trace = await later.page.locator("#charts .trace").first().getAttribute("d");
    const [oldest, newest] = [/^M([\d.]+)/, /([\d.]+) [\d.]+$/].map((x) => trace.match(x)[1]);
    assert.ok(newest - oldest > 100, trace);
    const keys = Number((await cluster.send(1, ["DBSIZE"])).match(/\d+/)[0]);
    await shows(later.page, "#tiles", `Keys${Number((keys / 1000).toFixed(1))}k`);
    await shows(later.page, "#nodes", /its log: [1-9]/);
    const memory = later.page.locator("#charts section", { hasText: /^Memory/ });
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
  assert.doesNotMatch(await page.locator("body").textContent(), /private|n1/);
  await photograph(page, "login");
  await logIn("sésame");
  await shows(page, "#key-details", "private");
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("Password").waitFor();
  assert.doesNotMatch(await page.locator("body").textContent(), /private|n1/);
  assert.deepEqual(problems, []);
});

test("the key browser obeys the rights of the user", async (t) => {
  const cluster = await Cluster.start(1, ["--requirepass=word"]);
  t.after(() => cluster.stop());
  await until("the users are created", async () => {
    const replies = await cluster.send(
      1,
      ["AUTH", "word"],
      ["ACL", "SETUSER", "shop", "on", ">word", "~shop:*", "+@all"],
      ["ACL", "SETUSER", "blind", "on", ">word", "~*", "+@all", "-scan"],
      ["MSET", "shop:1", "x", "payroll:1", "y"],
    );
    return replies === "+OK\r\n".repeat(5);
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
    assert.deepEqual(await page.locator("#key-list a").allTextContents(), keys);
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
