// redlock: who holds a lock holds it alone; a lock on two resources is prolonged.

import { HAS_TAGS, OTHER_PORT, PORT, SECONDS, at, attempt, check, finish, listen, paced, require,
  sleep } from "./job.mjs";

const Redis = require("ioredis");
const Redlock = require("redlock");

const options = { retryCount: 500, retryDelay: 20, retryJitter: 10 };
const locksOf = (port) => listen(new Redlock([listen(new Redis(at(port)), "client")], options), "redlock");
// While nodes are killed somebody holds the lock nearly all the time. One whose release got lost ends by
// itself.
const [rounds, held, ends] = SECONDS ? [40, 40, 5000] : [10, 3, 10000];
let total = 0, turns = 0, inside = 0, crowded = 0;

async function race(locks) {
  for await (const _ of paced(rounds)) {
    try {
      const lock = await locks.lock("lock:race", ends);
      if (++inside > 1) crowded++;
      const seen = total;
      await sleep(held);
      total = seen + 1;
      turns++;
      inside--;
      await lock.unlock();
    } catch (error) {
      if (!SECONDS) throw error;
      console.log(`a lock was not taken or not released: ${error.message}`);
    }
  }
}

await Promise.all([PORT, OTHER_PORT, PORT, OTHER_PORT].map((port) => race(locksOf(port))));
check("held by two", crowded, 0);
check("lost additions", turns - total, 0);
// A turn is lost with the call that failed, no more.
check("enough turns", turns >= (SECONDS ? 80 : 40), true);
await attempt("two resources, prolonged", async () => {
  const client = new Redis(at());
  const resources = HAS_TAGS ? ["{r}a", "{r}b"] : ["lock:a", "lock:b"];
  const lock = await (await locksOf(PORT).lock(resources, 1000)).extend(9000);
  const left = await client.pttl(resources[1]);
  await lock.unlock();
  return [left > 5000, await client.exists(resources[0])];
}, [true, 0]);
finish();
