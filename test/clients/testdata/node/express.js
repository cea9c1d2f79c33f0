// Tests express-rate-limit with rate-limit-redis, and express-session with connect-redis.
import assert from "node:assert/strict";
import { once } from "node:events";
import test from "node:test";
import { RedisStore as SessionStore } from "connect-redis";
import express from "express";
import { rateLimit } from "express-rate-limit";
import session from "express-session";
import { RedisStore as LimitStore } from "rate-limit-redis";
import { createClient } from "redis";

// Starts one application for each cache server, and returns their URLs.
function startApps(t, configure) {
  return Promise.all(process.env.SERVERS.split(",").map(async (server) => {
    const client = await createClient({ url: `redis://${server}` }).connect();
    t.after(() => client.destroy());
    const app = express();
    configure(app, client);
    const listener = app.listen(0, "127.0.0.1");
    t.after(() => listener.close().closeAllConnections());
    await once(listener, "listening");
    return `http://127.0.0.1:${listener.address().port}`;
  }));
}

test("applications share a rate limit", async (t) => {
  const urls = await startApps(t, (app, client) => {
    const store = new LimitStore({ sendCommand: (...args) => client.sendCommand(args) });
    app.use(rateLimit({ store, limit: 5, windowMs: 3_600_000 }));
    app.get("/", (req, res) => res.end());
  });
  const responses = await Promise.all(Array.from({ length: 15 }, (_, i) => fetch(urls[i % 3])));
  assert.deepEqual(responses.map((r) => r.status).sort(), [...Array(5).fill(200), ...Array(10).fill(429)]);
});

test("applications share sessions", async (t) => {
  const urls = await startApps(t, (app, client) => {
    app.use(session({ store: new SessionStore({ client }), secret: "test", resave: false, saveUninitialized: false }));
    app.get("/login", (req, res) => res.send(req.session.user = "alice"));
    app.get("/user", (req, res) => res.send(req.session.user ?? "anonymous"));
    app.get("/logout", (req, res) => req.session.destroy(() => res.end()));
  });
  const login = await fetch(`${urls[0]}/login`);
  await login.text(); // the session is saved when the body ends
  const headers = { cookie: login.headers.get("set-cookie").split(";")[0] };
  const get = async (url) => (await fetch(url, { headers })).text();
  assert.equal(await get(`${urls[1]}/user`), "alice");
  await get(`${urls[2]}/logout`);
  assert.equal(await get(`${urls[1]}/user`), "anonymous");
});
