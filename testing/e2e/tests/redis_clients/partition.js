// Runs express-session with connect-redis on both sides of a partition. Usage: node partition.js URL URL
// partition.rs describes the steps.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createInterface } = require("node:readline");
const { isDeepStrictEqual } = require("node:util");
// The package exports itself only to `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const session = require("express-session");
const { createClient } = require("redis");
const { eventually } = require("./support.js");

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function step(name) {
  console.log(name);
  await lines.next();
}

/** Starts a web server that keeps its sessions in one store. Every page shows the session's user. */
async function start(url) {
  const store = new RedisStore({ client: await createClient({ url }).connect() });
  const sessions = session({ store, secret: "test", resave: false, saveUninitialized: false });
  const server = createServer((request, response) => {
    sessions(request, response, (error) => {
      assert.ifError(error);
      const [, action, user] = request.url.split("/");
      if (action === "logout") return request.session.destroy((failure) => response.end(assert.ifError(failure)));
      if (action === "login") request.session.user = user;
      response.end(request.session.user ?? "nobody");
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");

  async function visit(path, cookie = "") {
    const response = await globalThis.fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
    // The body ends once the session is saved.
    return { user: await response.text(), cookie: response.headers.get("set-cookie")?.split(";")[0] };
  }
  return {
    store,
    visit,
    logIn: async (user) => (await visit(`/login/${user}`)).cookie,
    users: (cookies) => Promise.all(cookies.map(async (cookie) => (await visit("/", cookie)).user)),
  };
}

async function main(urls) {
  const [a, b] = await Promise.all(urls.map(start));
  const cookies = [await a.logIn("early"), await a.logIn("renamed"), await a.logIn("leaving")];
  const sees = (site, users) => eventually(`the users are ${users}`, async () => isDeepStrictEqual(await site.users(cookies), users));
  await sees(b, ["early", "renamed", "leaving"]);
  await step("ready");

  await b.visit("/login/eve", cookies[1]);
  await b.visit("/logout", cookies[2]);
  cookies.push(await a.logIn("ada"), await b.logIn("bob"));
  // Each visit extends its session. The later extensions on one side must undo neither the change nor the logout on the other.
  assert.deepEqual(await b.users(cookies), ["early", "eve", "nobody", "nobody", "bob"]);
  assert.deepEqual(await a.users(cookies), ["early", "renamed", "leaving", "ada", "nobody"]);
  await step("written");

  for (const site of [a, b]) {
    await sees(site, ["early", "eve", "nobody", "ada", "bob"]);
    assert.equal(await site.store.length(), 4);
  }
  await step("merged");
}

main(process.argv.slice(2)).then(() => process.exit());
