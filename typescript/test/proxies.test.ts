// What lies between a client and its nodes: proxies with limits, and firewalls that forget.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer, type Socket } from "node:net";
import { pipeline } from "node:stream";
import { describe, test } from "node:test";

import { Cluster, newName, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { openStream, RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;

/** A client with an open stream of calls through a proxy. */
async function behindProxy() {
  const stack = new AsyncDisposableStack();
  const proxy = stack.use(await Proxy.start(node));
  proxy.passesCalls = true;
  const db = stack.use(await cluster.connect({ endpoints: proxy.address }));
  const keys = db.keyspace();
  await openStream(() => keys.get("warm"));
  return { proxy, db, keys, [Symbol.asyncDispose]: () => stack.disposeAsync() };
}

test("no stream exceeds 1 MiB, and the calls on a key keep their order from one stream to the next", async () => {
  await using client = await behindProxy();
  const { proxy, keys } = client;
  proxy.requestBytesMax = 1 << 20;
  const key = newName();
  const values = Array.from({ length: 300 }, (_, index) => String(index).padEnd(10_000));
  const reads = values.map((it) => Promise.all([keys.put(key, it), keys.get(key)]).then(([, value]) => String(value)));
  assert.deepEqual(await Promise.all(reads), values);
  assert.equal((await keys.entry(key))?.version, BigInt(values.length));
  assert.equal(proxy.cut, 0);
  await until(() => proxy.openStreams.size === 0);
});

test("a stream takes no calls after GOAWAY", async () => {
  await using client = await behindProxy();
  const { proxy, keys } = client;
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  using trips = new RoundTrips();
  // Its fetches keep a stream from becoming idle.
  await using _worker = await stream.consume("idle");
  let old: unknown;
  await until(() => keys.get("warm").then(() => (old = trips.attempts.at(-1)?.shared?.stream)));
  proxy.reload();
  // The proxy's answer to the first call comes behind its GOAWAY.
  await keys.get("first");
  await keys.get("second");
  assert.notEqual(trips.attempts.at(-1)?.shared?.stream, old);
});

test("large calls go alone once a stream has had to wait for its window, and small ones stay", async () => {
  await using client = await behindProxy();
  const { keys } = client;
  using trips = new RoundTrips();
  const value = Buffer.alloc(50_000);
  const isShared = (method: string) => trips.attempts.some((it) => it.path.endsWith(method) && it.shared);
  let rounds = 0;
  do {
    assert.ok(rounds++ < 20, "the large calls have stayed in the stream");
    await until(() => keys.get("warm").then(() => trips.attempts.at(-1)?.shared));
    trips.attempts.length = 0;
    // Together they are larger than the window, and too small to make a new stream due.
    await Promise.all([keys.get("small"), ...["a", "b", "c", "d", "e", "f"].map((it) => keys.put(it, value))]);
  } while (isShared("Put") || !isShared("Get"));
});

// These wait for the client's own timers, so they wait together.
describe("after some seconds", { concurrency: true }, () => {
  test("a stream in steady use is replaced, and its calls lose no reply", async () => {
    await using client = await behindProxy();
    const { proxy, keys } = client;
    const stream = keys.stream(newName());
    await stream.create({ work: true });
    await using _worker = await stream.consume("idle");
    const key = newName();
    let count = 0n;
    const increment = async () => assert.equal(await keys.increment(key), ++count);
    await until(() => increment().then(() => proxy.openStreams.size === 1));
    const [old] = proxy.openStreams;
    await until(() => increment().then(() => old?.closed));
  });

  test("a client replaces a connection to an IP address that a firewall has forgotten", async (context) => {
    const sockets: Socket[] = [];
    const firewall = createServer((caller) => {
      sockets.push(caller);
      pipeline(caller, createConnection(Number(node.split(":")[1]), "127.0.0.1"), caller, () => undefined);
    }).listen(0, "127.0.0.1");
    context.after(() => [sockets.forEach((it) => it.destroy()), firewall.close()]);
    await once(firewall, "listening");
    const { port } = firewall.address() as AddressInfo;
    // grpc-js by itself takes 30 s.
    await using db = await cluster.connect({ endpoints: `127.0.0.1:${port}`, timeoutMs: 25_000 });
    sockets.forEach((it) => it.unpipe().pause());
    await db.keyspace().put("forgotten", "new");
    assert.equal(String(await direct.keyspace().get("forgotten")), "new");
  });
});
