// Watches and scans that begin in the stream of calls, and the batches of subjects.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";

import { BinaryWriter } from "@bufbuild/protobuf/wire";
import * as grpc from "@grpc/grpc-js";
import type { Keyspace } from "atoll-client";

import { type Attempt, CallStream } from "../dist/cjs/call-stream.js";
import { Endpoint } from "../dist/cjs/endpoint.js";
import { WatchRequest, WatchResponse } from "../dist/cjs/generated/atoll/v1/atoll.js";
import { SubjectsRequest } from "../dist/cjs/generated/atoll/v1/subjects.js";
import { Cluster, newName, next, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { RawCalls } from "./raw-calls.ts";
import { openStream, RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;
const numbers = Array.from({ length: 20 }, (_, index) => String(index));

/** Returns a watch that has begun in the stream of calls. */
async function sharedWatch(context: TestContext, keys: Keyspace, prefix: string) {
  const begin = context.mock.method(Endpoint.prototype, "beginWatch");
  for (;;) {
    await openStream(() => keys.get("warm"));
    const watch = await keys.watch({ prefix });
    if (begin.mock.calls.at(-1)?.result) return watch;
    await watch.close();
  }
}

test("a node ends a watch in a stream of calls with its second response, its timeout or its cancel", async () => {
  using calls = new RawCalls(node);
  const key = newName();
  const watch = (start: string) => ({
    method: "Kv/Watch",
    request: WatchRequest.encode(WatchRequest.create({ start: Buffer.from(start) })),
  });
  await calls.outcomes([watch(key), watch("quiet")]);
  await direct.keyspace().put(key, "1");
  await until(() => calls.replies.length === 3);
  const replies = calls.replies.filter((it) => it.id === 1n);
  assert.deepEqual(
    replies.map((it) => [it.hasMore, WatchResponse.decode(it.response as Buffer).events.length]),
    [
      [true, 0],
      [false, 1],
    ],
  );
  calls.cancel(2n);
  await calls.outcomes([{ ...watch("quiet"), timeoutMs: 300 }]);
  const end = (id: bigint) => calls.replies.find((it) => it.id === id && !it.hasMore);
  await until(() => end(2n)?.failure && end(3n)?.failure);
  assert.equal(end(3n)?.failure?.codeName, "deadline_exceeded");
});

test("a watch for one event needs no call of its own", async (context) => {
  await using db = await cluster.connect();
  const keys = db.keyspace();
  const ownCalls = context.mock.method(Endpoint.prototype, "stream");
  // On a slow machine, a watch may last long enough for such a call.
  await until(async () => {
    const key = newName();
    const watch = await sharedWatch(context, keys, key);
    ownCalls.mock.resetCalls();
    const put = keys.put(key, "1");
    assert.equal(String((await next(watch)).value), "1");
    await Promise.all([watch.close(), put]);
    return ownCalls.mock.callCount() === 0;
  });
});

for (const splitKeys of [[], ["k/m"]]) {
  test(`a watch that nobody reads moves to its own call, and has each event of ${splitKeys.length + 1} shards once`, async (context) => {
    await using db = await cluster.connect();
    const keys = await db.createKeyspace(newName(), { splitKeys });
    await using watch = await sharedWatch(context, keys, "k/");
    const start = watch.position;
    const ownCalls = context.mock.method(Endpoint.prototype, "stream");
    await Promise.all(numbers.map((it) => keys.put("k/a", it)));
    await until(() => ownCalls.mock.callCount() > 0);
    assert.equal(watch.position, start);
    await keys.put("k/a", "last");
    for (const value of [...numbers, "last"]) assert.equal(String((await next(watch)).value), value);
  });
}

test("a watch loses no event with the stream of calls", async (context) => {
  using proxy = await Proxy.start(node);
  proxy.passesCalls = true;
  await using db = await cluster.connect({ endpoints: proxy.address });
  const key = newName();
  await using watch = await sharedWatch(context, db.keyspace(), key);
  proxy.dropsReplies = () => true;
  for (const value of numbers) await direct.keyspace().put(key, value);
  for (const value of numbers) assert.equal(String((await next(watch)).value), value);
});

test("a watch goes alone if the node refuses it in the stream of calls, as that of 0.5.0 does", async (context) => {
  await using db = await cluster.connect();
  const { call } = CallStream.prototype;
  context.mock.method(CallStream.prototype, "call", function (this: CallStream, attempt: Attempt, request: Buffer) {
    const isWatch = attempt.path.endsWith("Watch");
    return call.call(this, isWatch ? { ...attempt, path: "/atoll.v1.Kv/Scan" } : attempt, request);
  });
  const key = newName();
  await using watch = await sharedWatch(context, db.keyspace(), key);
  await db.keyspace().put(key, "1");
  assert.equal(String((await next(watch)).value), "1");
});

test("only the first page of a scan goes into the stream of calls, and that page is small", async () => {
  await using db = await cluster.connect();
  const keys = await db.createKeyspace(newName());
  await Promise.all(numbers.map((it) => keys.put(it, Buffer.alloc(100_000))));
  await until(async () => {
    await openStream(() => keys.get("warm"));
    using trips = new RoundTrips();
    assert.equal((await Array.fromAsync(keys.scan())).length, numbers.length);
    const [first, ...later] = trips.attempts.filter((it) => !it.isRepeat);
    assert.ok(later.length > 0 && later.every((it) => !it.shared));
    return first?.shared;
  });
});

test("a value keeps no large response in memory", async () => {
  const keys = await direct.createKeyspace(newName());
  await Promise.all(numbers.map((it) => keys.put(it, Buffer.alloc(10_000))));
  for await (const { value } of keys.scan()) assert.ok(value.buffer.byteLength < 2 * Buffer.poolSize);
});

for (const isOld of [false, true]) {
  test(`messages of any size keep their order ${isOld ? "with a node of 0.5.0" : "in batches"}`, async (context) => {
    using proxy = await Proxy.start(node);
    if (isOld) proxy.hiddenHeaders.add("atoll-batches");
    await using db = await cluster.connect({ endpoints: proxy.address });
    const subject = newName();
    const subscription = await db.subscribe(subject);
    const encode = context.mock.method(SubjectsRequest, "encode");
    const bodies = Array.from({ length: 300 }, (_, index) => String(index).padEnd(index === 150 ? 500_000 : 2000));
    await Promise.all(bodies.map((it) => db.publish(subject, it)));
    for (const body of bodies) assert.equal(String((await next(subscription)).body), body);
    const batches = encode.mock.calls.filter((it) => it.arguments[0].batch).length;
    assert.ok(isOld ? batches === 0 : batches > 0 && batches < bodies.length, `${batches} batches`);
  });
}

test("a node refuses a batch that is malformed, too large, or inside another", async (context) => {
  const client = new grpc.Client(node, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
  context.after(() => client.close());
  const same = (message: Buffer) => message;
  const encode = (request: SubjectsRequest) => Buffer.from(SubjectsRequest.encode(request).finish());
  const batchOf = (request: SubjectsRequest) => Buffer.from(new BinaryWriter().bytes(encode(request)).finish());
  const publish = (bytes: number) =>
    SubjectsRequest.fromPartial({ publish: { subject: "a", payload: Buffer.alloc(bytes) } });
  const codeOf = (batch: Buffer) =>
    new Promise((resolve) => {
      const call = client.makeBidiStreamRequest("/atoll.v1.Subjects/Open", same, same);
      call.on("error", () => undefined).on("status", ({ code }) => resolve(code));
      call.resume().end(encode({ batch }));
    });
  assert.equal(await codeOf(batchOf(publish(1))), grpc.status.OK);
  for (const batch of [
    Buffer.of(9, 1),
    Buffer.of(0),
    batchOf(publish(256 << 10)),
    batchOf({ batch: batchOf(publish(1)) }),
  ]) {
    assert.equal(await codeOf(batch), grpc.status.INVALID_ARGUMENT);
  }
});
