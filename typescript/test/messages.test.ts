import assert from "node:assert/strict";
import { test } from "node:test";

import { InvalidArgumentError, NotFoundError, type StreamOptions, TimeoutError } from "atoll-client";

import { Cluster, newName, next, until } from "./cluster.ts";

const { db } = await Cluster.shared(1);
const bodiesOf = (messages: { body: Buffer }[]) => messages.map(({ body }) => body.toString());

async function newStream(options: StreamOptions = { work: true }) {
  const stream = db.keyspace().stream(newName());
  await stream.create(options);
  return stream;
}

test("messages are published once per id, and read from a position", async () => {
  const stream = await newStream({});
  await stream.publish("a", { id: "1", headers: { trace: "t" } });
  assert.deepEqual(await stream.publish("a", { id: "1" }), { offset: 1n, partition: undefined, duplicate: true });
  await using reader = stream.read({ follow: true });
  assert.deepEqual((await next(reader)).headers, { trace: "t" });
  await stream.publish("b");
  assert.deepEqual(bodiesOf(await Array.fromAsync(stream.read({ from: reader.position }))), ["b"]);
  assert.equal((await next(reader)).offset, 2n);
  assert.deepEqual(await Array.fromAsync(stream.read({ from: (await stream.info()).end })), []);
  await assert.rejects(db.keyspace().stream("missing").consume("c"), { cause: "stream_not_found" });
});

test("the transfer of an empty body to another thread spoils no later message", async () => {
  const stream = await newStream({});
  await stream.publish("");
  const [{ body } = assert.fail()] = await Array.fromAsync(stream.read());
  assert.throws(() => structuredClone(body, { transfer: [body.buffer as ArrayBuffer] }), { name: "DataCloneError" });
  await stream.publish("");
  assert.deepEqual(bodiesOf(await Array.fromAsync(stream.read())), ["", ""]);
});

test("a stream with partitions is read and consumed", async () => {
  const stream = await newStream({ work: true, partitions: 3 });
  const bodies = [..."abcdefgh"];
  await Promise.all(bodies.map((body) => stream.publish(body, { key: body })));
  await using reader = stream.read();
  const first = await next(reader);
  assert.deepEqual(
    bodiesOf([first, ...(await Array.fromAsync(stream.read({ from: reader.position })))]).sort(),
    bodies,
  );
  const done = [];
  for await (const job of await stream.consume("c", { prefetch: 4 })) {
    await job.ack();
    if (done.push(job) === bodies.length) break;
  }
  assert.deepEqual(bodiesOf(done).sort(), bodies);
});

test("a transaction acknowledges a message together with its writes", async () => {
  const [stream, audit] = await Promise.all([newStream(), newStream({})]);
  await stream.publish("17");
  await using worker = await stream.consume("c");
  await (await next(worker)).nak({ delayMs: 1 });
  const job = await next(worker);
  assert.equal(job.failures, 1);
  const finish = () =>
    db.transaction((tx) => {
      tx.publish(audit, job.body);
      tx.ack(job);
    });
  await finish();
  await assert.rejects(finish(), { cause: "message_lost", happened: "no", step: "parts[0].then[1]" });
  assert.deepEqual(bodiesOf(await Array.fromAsync(audit.read())), ["17"]);
  await stream.publish("18");
  assert.equal((await next(worker)).body.toString(), "18");
});

test("closing a worker returns its message, and an exception in its loop fails it", async () => {
  const stream = await newStream();
  await stream.publish("17");
  const first = await stream.consume("c");
  await next(first);
  await first.close();
  await assert.rejects(async () => {
    for await (const job of await stream.consume("c")) throw new RangeError(`${job.failures} failures`);
  }, /0 failures/);
  await using last = await stream.consume("c");
  assert.equal((await next(last)).failures, 1);
});

test("a worker that is closed while it asks for messages does not join again", async () => {
  const stream = await newStream();
  for (let round = 0; round < 20; round++) {
    await stream.publish("17");
    for await (const job of await stream.consume("c", { ttlMs: 600_000 })) {
      await job.ack();
      // The worker's next call is at another stage in each round.
      for (let call = 0; call < round % 4; call++) await stream.info();
      break;
    }
    // A write gives a late call the time to join.
    await db.keyspace().put("closed", "");
    assert.equal((await stream.info()).consumers[0]?.workers, 0n);
  }
});

test("a message that the program skips comes again after its hold time", async () => {
  const stream = await newStream();
  await stream.publish("17");
  await using worker = await stream.consume("c", { holdMs: 1000 });
  await next(worker);
  assert.ok((await next(worker)).failures > 0);
});

test("subscribers get messages in order, and answer requests", async () => {
  await using orders = await db.subscribe("orders.*");
  const bodies = Array.from({ length: 500 }, (_, index) => String(index).padEnd(1000));
  await Promise.all(bodies.map((body) => db.publish("orders.new", body)));
  assert.deepEqual(bodiesOf(await Promise.all(bodies.map(() => next(orders)))), bodies);
  const response = db.request("orders.count", "", { headers: { trace: "t" } });
  const request = await next(orders);
  await request.respond(request.headers.trace ?? "");
  assert.equal((await response).body.toString(), "t");
  await assert.rejects(db.request("orders.count", "", { timeoutMs: 50 }), TimeoutError);
  await assert.rejects(db.request("nobody", ""), NotFoundError);
});

test("an invalid message does not end the subscriptions", async () => {
  await using subscription = await db.subscribe("valid", { onLost: () => assert.fail("the call has ended") });
  for (const subject of ["", "a..b", "a b", "a.*", "x".repeat(1025)]) {
    await assert.rejects(db.publish(subject, ""), InvalidArgumentError);
  }
  await assert.rejects(db.subscribe("a.>.b"), InvalidArgumentError);
  await assert.rejects(db.publish("valid", "", { headers: { "a:": "" } }), InvalidArgumentError);
  const headers = { a: "b" };
  await assert.rejects(db.publish("valid", Buffer.alloc((1 << 20) - 17), { headers }), { code: "too_large" });
  await db.publish("valid", Buffer.alloc((1 << 20) - 18), { headers });
  assert.deepEqual((await next(subscription)).headers, headers);
});

test("a subscription that is not read reports what it drops", async () => {
  let lost = 0;
  await using subscription = await db.subscribe("flood", { onLost: (count) => (lost += count ?? 0) });
  for (let sent = 0; sent < 36; sent++) await db.publish("flood", Buffer.alloc(1 << 20));
  await until(() => lost > 0);
  assert.equal((await next(subscription)).body.length, 1 << 20);
});
