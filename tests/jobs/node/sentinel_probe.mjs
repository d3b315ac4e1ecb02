// For scripts/failover.py: ioredis or node-redis, configured for Sentinel, runs until it is killed.

import { appendFileSync } from "node:fs";

import { KIND, at, listen, require, sleep } from "./job.mjs";

const sentinels = process.env.JOB_SENTINELS.split(",").map((port) => at(Number(port)));

async function connect() {
  if (KIND === "node-redis") {
    const options = { name: "mymaster", sentinelRootNodes: sentinels };
    return listen(require("redis").createSentinel(options), KIND).connect();
  }
  const Redis = require("ioredis");
  return listen(new Redis({ name: "mymaster", sentinels, role: KIND }), KIND);
}

const client = await connect();
for (;;) {
  const began = Date.now() / 1000;
  try {
    await (KIND === "slave" ? client.get("master") : client.incr(KIND));
    appendFileSync(process.env.JOB_RECORD, `${began} ${Date.now() / 1000}\n`);
  } catch (error) {
    console.log(error.message);
  }
  await sleep(50);
}
