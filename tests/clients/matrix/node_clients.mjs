// ioredis and node-redis behind the methods that checks.py calls, through node_clients.py.

import { once } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const [host, masterName, deadlineSeconds] = process.argv.slice(2);
// The libraries are installed outside the source tree.
const require = createRequire(`${process.env.KVORUM_NODE_MODULES}/`);
const Redis = require("ioredis");
const { createClient, createCluster, createSentinel } = require("redis");

const mapAll = (items, request) => Promise.all(items.map(request));

async function collect(pages) {
  const keys = [];
  for await (const page of pages) keys.push(...page);
  return keys;
}

async function connectIoredis(mode, nodes, onError) {
  const client = {
    plain: () => new Redis(nodes[0]),
    sentinel: () => new Redis({ sentinels: nodes, name: masterName }),
    cluster: () => new Redis.Cluster(nodes),
    "cluster-replicas": () => new Redis.Cluster(nodes, { scaleReads: "slave" }),
  }[mode]();
  client.on("error", (error) => onError(error.lastNodeError ?? error));
  await once(client, "ready");
  const masters = () => (client.isCluster ? client.nodes("master") : [client]);
  return {
    masters: () => masters().map((master) => master.options.port),
    async pipeline(commands) {
      // A cluster pipeline must stay on one node, so there each key has its own.
      const groupOf = ([, key]) => (client.isCluster ? key : "");
      const replies = new Map();
      await mapAll([...new Set(commands.map(groupOf))], async (group) => {
        const own = commands.filter((command) => groupOf(command) === group);
        replies.set(group, await client.pipeline(own).exec());
      });
      return commands.map((command) => {
        const [error, reply] = replies.get(groupOf(command)).shift();
        if (error) throw error;
        return reply;
      });
    },
    set: (key, value) => client.set(key, value),
    get: (key) => client.get(key),
    mset: (values) => client.mset(values),
    mget: (keys) => client.mget(keys),
    delete: (keys) => client.del(keys),
    async scan(count) {
      return (await mapAll(masters(), (master) => collect(master.scanStream({ count })))).flat();
    },
    async count() {
      const counts = await mapAll(masters(), (master) => master.dbsize());
      return counts.reduce((sum, count) => sum + count);
    },
    script(lua, keys) {
      client.defineCommand("runScript", { numberOfKeys: 1, lua });
      return mapAll(keys, (key) => client.runScript(key));
    },
    function_load: (source) => mapAll(masters(), (master) => master.function("LOAD", source)),
    function_delete: (name) => mapAll(masters(), (master) => master.function("DELETE", name)),
    fcall: (name, keys) => mapAll(keys, (key) => client.fcall(name, 1, key)),
  };
}

async function connectNodeRedis(mode, nodes, onError) {
  const rootNodes = nodes.map((socket) => ({ socket }));
  const client = {
    plain: () => createClient(rootNodes[0]),
    sentinel: () => createSentinel({ name: masterName, sentinelRootNodes: nodes }),
    cluster: () => createCluster({ rootNodes }),
    "cluster-replicas": () => createCluster({ rootNodes, useReplicas: true }),
  }[mode]();
  await client.on("error", onError).connect();
  return {
    masters: () => client.masters.map((master) => master.port),
    // The commands of one tick are pipelined.
    pipeline: (commands) => mapAll(commands, ([name, ...args]) => client[name](...args)),
    set: (key, value) => client.set(key, value),
    get: (key) => client.get(key),
    mset: (values) => client.mSet(values),
    mget: (keys) => client.mGet(keys),
    delete: (keys) => client.del(keys),
    // The cluster client has no iterator, but its cursor moves from master to master.
    async scan(count) {
      const keys = [];
      let cursor = "0";
      do {
        const page = await client.scan(cursor, { COUNT: count });
        keys.push(...page.keys);
        cursor = page.cursor;
      } while (cursor !== "0");
      return keys;
    },
    count: () => client.dbSize(),
    async script(source, keys) {
      const sha = await client.scriptLoad(source);
      return mapAll(keys, (key) => client.evalSha(sha, { keys: [key] }));
    },
    function_load: (source) => client.functionLoad(source),
    function_delete: (name) => client.functionDelete(name),
    fcall: (name, keys) => mapAll(keys, (key) => client.fCall(name, { keys: [key] })),
  };
}

const libraries = { ioredis: connectIoredis, "node-redis": connectNodeRedis };
const clients = new Map();
// The libraries give the cause of a failed connection in an event, not in the error they throw.
const errorEvents = new Map();

async function call(library, mode, method, args) {
  const name = `${library} ${mode}`;
  if (method !== "connect") return clients.get(name)[method](...args);
  const nodes = args[0].map((port) => ({ host, port }));
  clients.set(name, await libraries[library](mode, nodes, (error) => errorEvents.set(name, error)));
}

async function failAtDeadline() {
  await setTimeout(deadlineSeconds * 1000, null, { ref: false });
  throw new Error(`no reply within ${deadlineSeconds} s`);
}

for await (const line of createInterface({ input: process.stdin })) {
  const [library, mode, method, args] = JSON.parse(line);
  try {
    const value = await Promise.race([call(library, mode, method, args), failAtDeadline()]);
    console.log(JSON.stringify({ value }));
  } catch (error) {
    const event = errorEvents.get(`${library} ${mode}`);
    console.log(JSON.stringify({ error: event ? `${error} (last event: ${event})` : `${error}` }));
  }
}
process.exit();
