import assert from "node:assert/strict";
import { test } from "node:test";

import { AlreadyExistsError, connect, InvalidArgumentError, NotFoundError } from "atoll-client";

import { ATOLL, Cluster, keysOf, newName, next, run, until } from "./cluster.ts";

const { cluster, db } = await Cluster.shared(1);
const newKeyspace = () => db.createKeyspace(newName(), { splitKeys: ["m"] });

test("keys are written, read and deleted", async () => {
  const keys = await newKeyspace();
  const revision = await keys.put("grüße", new Uint8Array([0, 255]));
  assert.deepEqual(await keys.get("grüße"), Buffer.of(0, 255));
  assert.equal((await keys.entry("grüße"))?.revision, revision);
  assert.deepEqual([await keys.delete("grüße"), await keys.delete("grüße")], [true, false]);
  assert.equal(await keys.get("grüße"), undefined);
  await keys.put("brief", "", { ttlMs: 1 });
  await until(async () => (await keys.get("brief")) === undefined);
});

test("scans and deletes of ranges cross shards", async () => {
  const keys = await newKeyspace();
  await Promise.all(["a", "b/1", "b/2", "n", "z"].map((key) => keys.put(key, key)));
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan({ prefix: "b/" }))), ["b/1", "b/2"]);
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan({ start: "b/2" }, { limit: 2 }))), ["b/2", "n"]);
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan({ end: "z" }, { descending: true }))), [
    "n",
    "b/2",
    "b/1",
    "a",
  ]);
  await keys.deleteRange({ start: "b", end: "z" });
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan())), ["a", "z"]);
  await keys.deleteRange({ start: "" });
  assert.deepEqual(await Array.fromAsync(keys.scan()), []);
  await keys.put(Buffer.of(1, 255, 7), "");
  assert.equal((await Array.fromAsync(keys.scan({ prefix: Buffer.of(1, 255) }))).length, 1);
});

test("a scan shows one moment over its pages and shards", async () => {
  const keys = await newKeyspace();
  const names = [...Array.from({ length: 1200 }, (_, index) => `a/${1000 + index}`), "z"];
  await Promise.all(names.map((name) => keys.put(name, "0")));
  const ranges = [{}, { prefix: "a/" }];
  for (const [turn, range] of ranges.entries()) {
    const values = new Set<string>();
    for await (const { key, value } of keys.scan(range)) {
      values.add(String(value));
      if (String(key) === names[0]) await Promise.all(names.map((name) => keys.put(name, String(turn + 1))));
    }
    assert.deepEqual([...values], [String(turn)]);
  }
});

test("200 values of 50 kB are scanned and watched, and one of 7 MiB is read", async () => {
  const keys = await newKeyspace();
  await using watch = await keys.watch({});
  const names = Array.from({ length: 200 }, (_, index) => `doc/${1000 + index}`);
  await Promise.all(names.map((name) => keys.put(name, Buffer.alloc(50_000, name))));
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan())), names);
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan({}, { descending: true }))), names.toReversed());
  assert.deepEqual(keysOf(await db.transaction((tx) => tx.scan(keys))), names);
  const events = await Promise.all(names.map(() => next(watch)));
  assert.deepEqual(keysOf(events).sort(), names);
  const large = Buffer.alloc(7 << 20, "large");
  await keys.put("large", large);
  assert.ok((await keys.get("large"))?.equals(large));
  assert.ok((await next(watch)).value?.equals(large));
  await assert.rejects(keys.put("huge", Buffer.alloc(40 << 20)), { code: "too_large", happened: "no" });
});

test("more concurrent writes than a shard keeps replies for are each applied once", async () => {
  const keys = db.keyspace();
  await Promise.all(Array.from({ length: 1500 }, () => keys.put("many", "")));
  assert.equal((await keys.entry("many"))?.version, 1500n);
});

test("a leaderless keyspace takes puts and deletes", async () => {
  const keys = await db.createKeyspace(newName(), { protocol: "leaderless", shards: 2 });
  await keys.put("a", "1");
  assert.deepEqual(keysOf(await Array.fromAsync(keys.scan())), ["a"]);
  assert.equal(await keys.delete("a"), true);
});

test("a watch continues from its position, and ends with its signal", async () => {
  const keys = await newKeyspace();
  await using first = await keys.watch({});
  await keys.put("a", "1");
  assert.equal((await next(first)).type, "put");
  await first.close();
  assert.equal((await first.next()).done, true);
  await keys.delete("a");
  const controller = new AbortController();
  const second = await keys.watch({}, { position: first.position, signal: controller.signal });
  assert.equal((await next(second)).type, "delete");
  const waiting = second.next();
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
});

test("errors have a class, a code and an outcome", async () => {
  await assert.rejects(db.keyspace("nowhere").put("a", ""), (error) => {
    assert.ok(error instanceof NotFoundError);
    assert.deepEqual([error.code, error.happened, error.retry], ["not_found", "no", "never"]);
    return true;
  });
  await assert.rejects(db.keyspace("nowhere").watch("a"), NotFoundError);
  await assert.rejects(db.createKeyspace("default"), AlreadyExistsError);
  await assert.rejects(db.keyspace().get("a", { signal: AbortSignal.abort() }), { name: "AbortError" });
  await assert.rejects(connect("http://127.0.0.1:7400"), InvalidArgumentError);
});

test("arguments that could select the wrong keys are refused", async () => {
  const keys = db.keyspace();
  const wrongTypes = ["a", "", 5, [], undefined, Promise.resolve({ prefix: "a" }), { prefx: "a" }];
  const wrongBounds = [{}, { prefix: "" }, { prefix: undefined }, { start: "a", end: undefined }];
  for (const range of [...wrongTypes, ...wrongBounds, { prefix: "a", end: "b" }]) {
    await assert.rejects(keys.deleteRange(range as never), InvalidArgumentError);
  }
  await assert.rejects(keys.put("a", 17 as never), InvalidArgumentError);
  await assert.rejects(keys.put("a", "", { ttlMs: 0 }), /ttlMs is 0/);
  await assert.rejects(keys.put("a", "", { ttl: 5 } as never), /no option ttl,/);
  await assert.rejects(cluster.connect({ tlsdir: "certs" } as never), /no option tlsdir,/);
});

test("a keyspace over its rate quota delays neither another keyspace, nor acks and releases", async () => {
  const keys = await newKeyspace();
  const jobs = keys.stream("jobs");
  await jobs.create({ work: true, partitions: 2 });
  await jobs.publish("job");
  const [worker, held] = [await jobs.consume("c"), await keys.lock("l")];
  const job = await next(worker);
  const quota = ["keyspace", "quota", keys.name, "--endpoints", cluster.endpoints.join()];
  await run(ATOLL, [...quota, "--rate=1"]);
  const flood = new AbortController();
  const get = () => keys.get("a", { signal: flood.signal, timeoutMs: Infinity });
  const gets = Promise.allSettled(Array.from({ length: 2000 }, get));
  try {
    // Behind those calls, each of these would wait for half an hour.
    assert.equal(await db.keyspace().get("missing"), undefined);
    await job.ack();
    await held.release();
  } finally {
    flood.abort();
    await run(ATOLL, [...quota, "--rate=1000000"]);
  }
  await gets;
});

test("a process exits after close, which releases its lock and flushes its messages", async () => {
  await using farewell = await db.subscribe("farewell");
  const program = `
    import { connect } from "atoll-client";
    const db = await connect();
    const keys = db.keyspace();
    await keys.lock("exit", { ttlMs: 600000 });
    const waiting = keys.lock("exit").catch((error) => error.code);
    await keys.stream("exit").create();
    const feeds = [await keys.watch("a"), await keys.stream("exit").consume("c"), await db.subscribe("s")];
    feeds.push(keys.stream("exit").read({ follow: true }));
    const ends = Promise.all(feeds.map((feed) => feed.next()));
    await keys.watch("never read");
    await db.publish("farewell", "bye");
    await db.close();
    console.log(await waiting, (await ends).every((it) => it.done), await keys.get("a").catch((error) => error.code));`;
  const env = { ...process.env, ATOLL_ENDPOINTS: cluster.endpoints.join() };
  const { stdout } = await run(process.execPath, ["--input-type=module", "--eval", program], { env, timeout: 60_000 });
  assert.equal(stdout, "closed true closed\n");
  assert.equal((await next(farewell)).body.toString(), "bye");
  await (await db.keyspace().lock("exit", { waitMs: 0 })).release();
});
