// Bee-Queue: 20 jobs, some for later, one retried, and their results.

import { HAS_TAGS, Ledger, OTHER_PORT, SECONDS, at, check, finish, listen, paced, require,
  until } from "./job.mjs";

const BeeQueue = require("bee-queue");

const common = { prefix: HAS_TAGS ? "{bee}" : "bq", activateDelayedJobs: true };
const queue = listen(new BeeQueue("work", { ...common, redis: at(), isWorker: false }), "queue");
const worker = listen(new BeeQueue("work", { ...common, redis: at(OTHER_PORT) }), "worker");
const ledger = new Ledger();
const results = new Map();
let tries = 0;

worker.process(2, async (job) => {
  if (job.data.number === 3 && tries++ === 0) throw new Error("first time");
  ledger.note(job.data.number);
  return job.data.number * 2;
});
queue.on("job succeeded", (id, result) => results.set(id, result));
for await (const number of paced(20)) {
  const job = queue.createJob({ number }).retries(5);
  if (number % 5 === 0) job.delayUntil(Date.now() + 400);
  await ledger.send(number, () => job.save());
}
await until(() => ledger.isDone());
ledger.check({ mayRepeat: true });
if (!SECONDS) {
  await until(() => results.size === 20, 3);
  const wanted = Array.from({ length: 20 }, (_, number) => number * 2);
  check("results", [...results.values()].sort((one, other) => one - other), wanted);
}
finish();
