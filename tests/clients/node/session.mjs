// Plays tests/clients/session.json by node-redis or ioredis:
// session.mjs node-redis|ioredis plain|cluster HOST:PORT

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const TAGS = ["{a}", "{b}", "{c}", "{d}", "{e}", "{f}", "{g}", "{h}"];

const [library, kind, address] = process.argv.slice(2);
const [host, port] = address.split(":");
// The libraries are installed outside the source tree.
const require = createRequire(process.env.KVORUM_NODE_MODULES + "/");

// A reply as numbers' digits, text, null and arrays.
function meaning(value) {
  if (value === null || value === undefined) return null;
  if (Array.isArray(value)) return value.map(meaning);
  if (value instanceof Map) return [...value].flat().map(meaning);
  if (Buffer.isBuffer(value)) return value.toString();
  if (value instanceof Error) throw value;
  if (typeof value === "object") return Object.entries(value).flat().map(meaning);
  return typeof value === "boolean" ? value : String(value);
}

function fits(got, want, tag) {
  if (want === null) return got === null || got === false;
  if (Array.isArray(want)) {
    return Array.isArray(got) && got.length === want.length
      && want.every((one, i) => fits(got[i], one, tag));
  }
  if (typeof want === "object") {
    if (want.any) return true;
    if (want.set) {
      const keys = want.set.map((key) => key.replaceAll("{t}", tag)).sort();
      return JSON.stringify([...got].sort()) === JSON.stringify(keys);
    }
    return "min" in want && Number(got) >= want.min && Number(got) <= want.max;
  }
  if (got === true) return want === "OK" || want === 1;
  if (got === false) return want === 0;
  return got === String(want);
}

async function play(send) {
  const session = JSON.parse(readFileSync(new URL("../session.json", import.meta.url)));
  let count = 0;
  for (const tag of TAGS) {
    // The last command tidies up; it also does so after a run that broke off.
    await send(session.at(-1).command.map((word) => word.replaceAll("{t}", tag)));
    for (const row of session) {
      if (kind === "cluster" && row.only === "plain") continue;
      const command = row.command.map((word) => word.replaceAll("{t}", tag));
      let got, isRight;
      try {
        got = meaning(await send(command));
        isRight = fits(got, row.reply, tag);
      } catch (error) {
        got = error;
        isRight = Boolean(row.reply?.error) && error.message.includes(row.reply.error);
      }
      assert(isRight, `${JSON.stringify(command)}: ${got}, expected ${JSON.stringify(row.reply)}`);
      count += 1;
    }
  }
  return count;
}

// The word that tells a cluster client where to send a command.
function key(command) {
  return command.find((word, i) => i > 0 && word.startsWith("{"));
}

/** @type {(json: import("redis").RedisClientType["json"]) => Promise<number>} */
async function documents(json) {
  const [key, other] = ["{nr}order", "{nr}other"];
  const order = { name: "Zoë", items: [{ price: 5 }, { price: 20.5 }] };
  assert.equal(await json.set(key, "$", order), "OK");
  assert.equal(await json.set(key, "$", {}, { NX: true }), null);
  assert.deepEqual(await json.get(key), order);
  assert.deepEqual(await json.get(key, { path: "$.items[?(@.price > 10)]" }), [{ price: 20.5 }]);
  assert.deepEqual(await json.numIncrBy(key, "$..price", 1), [6, 21.5]);
  assert.deepEqual(await json.arrAppend(key, "$.items", { price: 1 }), [3]);
  assert.deepEqual(await json.arrPop(key, { path: "$.items", index: 0 }), [{ price: 6 }]);
  assert.deepEqual(await json.type(key, { path: "$.name" }), ["string"]);
  assert.equal(await json.merge(key, "$", { items: null }), "OK");
  assert.equal(await json.mSet([{ key: other, path: "$", value: [1] }]), "OK");
  assert.deepEqual(await json.mGet([key, other], "$"), [[{ name: "Zoë" }], [[1]]]);
  assert.equal((await json.del(key)) + (await json.del(other)), 2);
  return 13;
}

/** @type {(client: import("redis").RedisClientType) => Promise<number>} */
async function search(client) {
  const { ft } = client;
  const [items, orders] = ["nr-items", "nr-orders"];
  const point = (x) => Buffer.from(Float32Array.of(x, 0).buffer);
  const schema = {
    title: "TEXT",
    colour: "TAG",
    price: { type: "NUMERIC", SORTABLE: true },
    place: { type: "VECTOR", ALGORITHM: "HNSW", TYPE: "FLOAT32", DIM: 2, DISTANCE_METRIC: "L2" },
  };
  assert.equal(await ft.create(items, schema, { PREFIX: "nr-item:" }), "OK");
  // Without a hash tag, the documents are in many slots.
  for (let i = 0; i < 20; i++) {
    const item = { title: `reading lamp ${i}`, colour: ["red", "blue"][i % 2], price: i };
    await client.hSet(`nr-item:${i}`, { ...item, place: point(i) });
  }
  assert([...(await ft._list())].includes(items));
  assert.equal(Number((await ft.info(items)).num_docs), 20);

  const page = await ft.search(items, "lamps @colour:{red} @price:[4 +inf]", {
    SORTBY: { BY: "price", DIRECTION: "DESC" },
    RETURN: "price",
    LIMIT: { from: 1, size: 2 },
  });
  const pairs = ({ documents }, field) => documents.map(({ id, value }) => [id, value[field]]);
  assert.equal(page.total, 8);
  assert.deepEqual(pairs(page, "price"), [["nr-item:16", "16"], ["nr-item:14", "14"]]);
  const nearest = await ft.search(items, "@colour:{blue}=>[KNN 2 @place $to AS distance]", {
    PARAMS: { to: point(7.5) },
    SORTBY: "distance",
    RETURN: "distance",
  });
  assert.deepEqual(pairs(nearest, "distance"), [["nr-item:7", "0.25"], ["nr-item:9", "2.25"]]);
  const sum = { type: "SUM", property: "@price", AS: "sum" };
  const { results } = await ft.aggregate(items, "*", {
    STEPS: [
      { type: "GROUPBY", properties: "@colour", REDUCE: sum },
      { type: "SORTBY", BY: "@sum" },
    ],
  });
  assert.deepEqual(results.map((row) => [row.colour, row.sum]), [["red", "90"], ["blue", "100"]]);
  assert.deepEqual([...(await ft.tagVals(items, "colour"))].sort(), ["blue", "red"]);

  await client.json.set("nr-order:1", "$", { name: "Zoë", tags: ["gift", "paid"] });
  const tags = { "$.tags[*]": { type: "TAG", AS: "tag" } };
  assert.equal(await ft.create(orders, tags, { ON: "JSON", PREFIX: "nr-order:" }), "OK");
  assert.deepEqual(pairs(await ft.search(orders, "@tag:{paid}"), "name"), [["nr-order:1", "Zoë"]]);
  assert.equal(await ft.dropIndex(orders), "OK");
  assert.equal(await client.del("nr-order:1"), 1);
  assert.equal(await ft.dropIndex(items, { DD: true }), "OK");
  assert.equal(await client.exists("nr-item:7"), 0);
  return 34;
}

async function nodeRedis() {
  const { createClient, createCluster } = require("redis");
  const url = `redis://${host}:${port}`;
  const isCluster = kind === "cluster";
  const client = isCluster ? createCluster({ rootNodes: [{ url }] }) : createClient({ url });
  client.on("error", (error) => { throw error; });
  await client.connect();
  let count = await play((command) =>
    isCluster ? client.sendCommand(key(command), false, command) : client.sendCommand(command));
  const names = Array.from({ length: 100 }, (_, i) => `nr:${i}`);
  const sets = await Promise.all(names.map((name, i) => client.set(name, `${i}`, { EX: 1000 })));
  assert(sets.every((reply) => reply === "OK"));
  const sums = await Promise.all(names.map((name) => client.incr(name)));
  assert.deepEqual(sums, names.map((_, i) => i + 1));
  const gets = await Promise.all(names.map((name) => client.get(name)));
  assert.deepEqual(gets, names.map((_, i) => `${i + 1}`));
  assert.equal(await client.get("nr:none"), null);
  const tagged = { "{nr}a": "1", "{nr}b": "2" };
  assert.equal(await client.mSet(tagged), "OK");
  assert.deepEqual(await client.mGet(["{nr}a", "{nr}none", "{nr}b"]), ["1", null, "2"]);
  count += 303;
  if (!isCluster) {
    const found = new Set();
    for await (const keys of client.scanIterator({ MATCH: "nr:*", COUNT: 10 })) {
      for (const name of [keys].flat()) found.add(name);
    }
    assert.equal(found.size, 100);
    assert.equal(await client.del(names), 100);
  } else {
    const dels = await Promise.all(names.map((name) => client.del(name)));
    assert(dels.every((reply) => reply === 1));
  }
  assert.equal(await client.del(Object.keys(tagged)), 2);
  if (!process.env.CLIENTS_WITHOUT_MODULES) {
    count += (await documents(client.json)) + (await search(client));
  }
  await client.close();
  return count + 2;
}

async function ioredis() {
  const Redis = require("ioredis");
  const isCluster = kind === "cluster";
  const client = isCluster
    ? new Redis.Cluster([{ host, port: Number(port) }])
    : new Redis(Number(port), host);
  client.on("error", (error) => { throw error; });
  let count = await play((command) => client.call(...command));
  const names = Array.from({ length: 100 }, (_, i) => `io:${i}`);
  const sets = await Promise.all(names.map((name, i) => client.set(name, i, "EX", 1000)));
  assert(sets.every((reply) => reply === "OK"));
  const sums = await Promise.all(names.map((name) => client.incr(name)));
  assert.deepEqual(sums, names.map((_, i) => i + 1));
  const gets = await Promise.all(names.map((name) => client.get(name)));
  assert.deepEqual(gets, names.map((_, i) => `${i + 1}`));
  assert.equal(await client.get("io:none"), null);
  assert.equal(await client.mset({ "{io}a": "1", "{io}b": "2" }), "OK");
  assert.deepEqual(await client.mget("{io}a", "{io}none", "{io}b"), ["1", null, "2"]);
  const piped = await client.pipeline().set("{io}a", "x").get("{io}a").incr("{io}a").exec();
  assert.deepEqual(piped.slice(0, 2), [[null, "OK"], [null, "x"]]);
  assert.match(piped[2][0].message, /not an integer/);
  count += 306;
  if (!isCluster) {
    const found = new Set();
    for await (const keys of client.scanStream({ match: "io:*", count: 10 })) {
      keys.forEach((name) => found.add(name));
    }
    assert.equal(found.size, 100);
    assert.equal(await client.del(names), 100);
  } else {
    const dels = await Promise.all(names.map((name) => client.del(name)));
    assert(dels.every((reply) => reply === 1));
  }
  assert.equal(await client.del("{io}a", "{io}b"), 2);
  await client.quit();
  return count + 3;
}

const version = require(`${library === "ioredis" ? "ioredis" : "redis"}/package.json`).version;
try {
  const count = await (library === "ioredis" ? ioredis() : nodeRedis());
  console.log(`client ${library} ${version} ${kind} ok (${count} commands)`);
  process.exit(0);
} catch (error) {
  console.error(`client ${library} ${version} ${kind}: ${error.stack}`);
  process.exit(1);
}
