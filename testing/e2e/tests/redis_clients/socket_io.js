// Tests socket.io's Redis adapter, with one socket.io server and one client for each store.
// Usage: node socket_io.js URL URL URL
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const { Redis } = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");
const { TIMEOUT_MS, eventually } = require("./support.js");

async function start(url, index) {
  const [publisher, subscriber] = [new Redis(url), new Redis(url)];
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber, { requestsTimeout: TIMEOUT_MS }) });
  server.on("connection", (socket) => {
    socket.data.index = index;
    socket.join(index % 2 ? "odd" : "even");
  });
  server.on("index", (reply) => reply(index));

  const client = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  const received = [];
  client.on("news", (message) => received.push(message));
  client.on("index", (reply) => reply(index));
  await new Promise((resolve) => client.once("connect", resolve));
  // The reply follows those to the adapter's subscriptions.
  await subscriber.ping();
  return { server, client, received };
}

async function main() {
  const nodes = await Promise.all(process.argv.slice(2).map(start));
  const { server } = nodes[0];
  const members = async (scope) => (await scope.fetchSockets()).map((socket) => socket.data.index).sort();

  // fetchSockets
  for (const node of nodes) assert.deepEqual(await members(node.server), [0, 1, 2]);
  assert.deepEqual(await members(nodes[1].server.in("even")), [0, 2]);

  // Broadcasts and rooms
  const common = [...Array(100).keys(), Buffer.from([0, 13, 10, 255])];
  for (const message of common) server.emit("news", message);
  server.to("even").emit("news", "even");
  server.except("even").emit("news", "odd");
  server.emit("news", "end");
  await eventually("the last message", () => nodes.every((node) => node.received.at(-1) === "end"));
  nodes.forEach((node, index) => assert.deepEqual(node.received, [...common, index % 2 ? "odd" : "even", "end"]));

  // Acknowledgements
  assert.deepEqual((await server.timeout(TIMEOUT_MS).emitWithAck("index")).sort(), [0, 1, 2]);
  assert.deepEqual((await server.serverSideEmitWithAck("index")).sort(), [1, 2]);

  // Joining and disconnecting remote sockets
  server.in("odd").socketsJoin("leaving");
  await eventually("the join", async () => (await members(server.in("leaving"))).length === 1);
  server.in("leaving").disconnectSockets();
  await eventually("the disconnection", () => nodes[1].client.disconnected);
  assert.deepEqual(await members(server), [0, 2]);
}

// The adapter keeps a timer for each acknowledged broadcast until its timeout.
main().then(() => process.exit(0));
