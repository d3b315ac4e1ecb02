// Express's sessions in Redis (connect-redis): two users log in, one logs out, the store is emptied.

import { PORT, attempt, check, finish, listen, require } from "./job.mjs";

// Its package exports nothing to `require`.
const { RedisStore } = require("./node_modules/connect-redis/dist/connect-redis.js");
const express = require("express");
const session = require("express-session");
const { createClient } = require("redis");

const client = listen(createClient({ url: `redis://127.0.0.1:${PORT}` }), "client");
await client.connect();
const store = new RedisStore({ client, ttl: 60 });
const app = express();
app.use(session({ store, secret: "of the job", resave: false, saveUninitialized: false }));
app.get("/login/:name", (request, response) => {
  request.session.user = request.params.name;
  response.send("ok");
});
app.get("/me", (request, response) => response.send(request.session.user ?? "-"));
app.get("/logout", (request, response) => request.session.destroy(() => response.send("ok")));
const server = app.listen(0, "127.0.0.1");
await new Promise((ready) => server.on("listening", ready));
const site = `http://127.0.0.1:${server.address().port}`;

async function login(name) {
  const response = await fetch(`${site}/login/${name}`);
  return response.headers.get("set-cookie")?.split(";")[0];
}
const get = async (path, cookie) => (await fetch(site + path, { headers: { cookie } })).text();

const [ann, bob] = [await login("ann"), await login("bob")];
check("users", [await get("/me", ann), await get("/me", bob)], ["ann", "bob"]);
await attempt("stored", async () => [await store.length(), (await store.all()).length], [2, 2]);
await get("/logout", ann);
check("after logout", [await get("/me", ann), await get("/me", bob)], ["-", "bob"]);
await attempt("cleared", async () => {
  await store.clear();
  return store.length();
}, 0);
finish();
