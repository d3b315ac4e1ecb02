// A consumer group by hand, with ioredis: two consumers share 40 entries, and claim those of a third
// that never acknowledges.

import { Ledger, OTHER_PORT, PORT, at, check, finish, listen, paced, require, sleep,
  until } from "./job.mjs";

const Redis = require("ioredis");

const [STREAM, GROUP] = ["consumer-group:orders", "billing"];
const connect = (port, name) => listen(new Redis(at(port)), name);
const producer = connect(PORT, "producer");
const ledger = new Ledger();

async function consume(name, port) {
  const client = connect(port, name);
  for (;;) {
    try {
      const [, claimed] = await client.xautoclaim(STREAM, GROUP, name, 1000, "0");
      const read = await client.xreadgroup(
        "GROUP", GROUP, name, "COUNT", 3, "BLOCK", 200, "STREAMS", STREAM, ">");
      for (const [id, [, number]] of [...claimed, ...(read?.[0][1] ?? [])]) {
        ledger.note(Number(number));
        await client.xack(STREAM, GROUP, id);
      }
    } catch (error) {
      console.log(`${name}: ${error.message}`);
      await sleep(100);
    }
  }
}

await producer.xgroup("CREATE", STREAM, GROUP, "$", "MKSTREAM");
await ledger.send(-1, () => producer.xadd(STREAM, "*", "number", -1));
await producer.xreadgroup("GROUP", GROUP, "crashed", "STREAMS", STREAM, ">");
consume("first", PORT);
consume("second", OTHER_PORT);
for await (const number of paced(40)) {
  await ledger.send(number, () => producer.xadd(STREAM, "*", "number", number));
}
await until(() => ledger.isDone());
ledger.check({ mayRepeat: true });
const isSettled = () => producer.xpending(STREAM, GROUP).then(([count]) => count === 0, () => false);
check("all acknowledged", await until(isSettled), true);
finish();
