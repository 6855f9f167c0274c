import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import { InvalidArgumentError, RetryLater, TimeoutError } from "atoll-client";

import { Cluster, newName, next, until } from "./cluster.ts";
import { RoundTrips } from "./round-trips.ts";

const { cluster, db } = await Cluster.shared(1);
const keys = db.keyspace();
const duration = (text: string) => Temporal.Duration.from(text);
const HOUR = duration("PT1H");
const FUTURE = Temporal.Now.instant().add({ hours: 24 }).round("second");

async function newQueue(...bodies: string[]) {
  const queue = keys.stream(newName());
  await queue.create({ work: true });
  for (const body of bodies) await queue.publish(body);
  return queue;
}

async function newDelivery(stack: AsyncDisposableStack) {
  const queue = await newQueue("a");
  return next(stack.use(await queue.consume("c")));
}

/** Each makes a call with a duration, and closes what the call returns. */
const DURATION_CALLS: Record<string, (value: Temporal.Duration, stack: AsyncDisposableStack) => Promise<unknown>> = {
  "put, ttlMs": (ttlMs) => keys.put(newName(), "a", { ttlMs }),
  "increment, ttlMs": (ttlMs) => keys.increment(newName(), 1, { ttlMs }),
  "tx.put, ttlMs": (ttlMs) => db.transaction((tx) => tx.put(keys, newName(), "a", { ttlMs })),
  "tx.increment, ttlMs": (ttlMs) => db.transaction((tx) => tx.increment(keys, newName(), 1, { ttlMs })),
  "lease, ttlMs": async (ttlMs, stack) => stack.use(await keys.lease({ ttlMs })),
  "lock, ttlMs": async (ttlMs, stack) => stack.use(await keys.lock(newName(), { ttlMs })),
  "lock, lockDelayMs": async (lockDelayMs, stack) => stack.use(await keys.lock(newName(), { lockDelayMs })),
  "campaign, ttlMs": async (ttlMs, stack) => {
    // The shared client has a spare session with this TTL from its lock, and would ask for none.
    const election = stack
      .use(await cluster.connect())
      .keyspace()
      .election(newName());
    stack.use(await election.campaign("a", { ttlMs }));
  },
  "create, maxAgeMs": (maxAgeMs) => keys.stream(newName()).create({ maxAgeMs }),
  "publish, delayMs": async (delayMs) => (await newQueue()).publish("a", { delayMs }),
  "publishJob, delayMs": async (delayMs) => (await newQueue()).publishJob("a", { delayMs, name: "n" }),
  "tx.publish, delayMs": async (delayMs) => {
    const queue = await newQueue();
    await db.transaction((tx) => tx.publish(queue, "a", { delayMs }));
  },
  "pause, forMs": async (forMs, stack) => {
    const queue = await newQueue();
    stack.use(await queue.consume("c"));
    await queue.pause("c", { forMs });
  },
  "limit, perMs": async (perMs) => (await newQueue()).limit("c", { rate: 1, perMs }),
  "setSchedule, everyMs": async (everyMs) => (await newQueue()).setSchedule("s", "a", { everyMs }),
  "setSchedule, graceMs": async (graceMs) => (await newQueue()).setSchedule("s", "a", { cron: "0 9 * * *", graceMs }),
  "consume, ttlMs": async (ttlMs, stack) => stack.use(await (await newQueue()).consume("c", { ttlMs })),
  "consume, holdMs": async (holdMs, stack) => stack.use(await (await newQueue()).consume("c", { holdMs })),
  "work, ttlMs": async (ttlMs, stack) => stack.use(await (await newQueue()).work(() => {}, { ttlMs })),
  "work, holdMs": async (holdMs, stack) => stack.use(await (await newQueue()).work(() => {}, { holdMs })),
  "nak, delayMs": async (delayMs, stack) => (await newDelivery(stack)).nak({ delayMs }),
  postpone: async (delay, stack) => (await newDelivery(stack)).postpone(delay),
};

/** As above, for the durations that stay in the client. */
const LIMITED_CALLS: typeof DURATION_CALLS = {
  "connect, timeoutMs": async (timeoutMs, stack) => stack.use(await cluster.connect({ timeoutMs })),
  "get, timeoutMs": (timeoutMs) => keys.get("a", { timeoutMs }),
  "scan, timeoutMs": (timeoutMs) => Array.fromAsync(keys.scan({}, { timeoutMs })),
  "watch, timeoutMs": async (timeoutMs, stack) => stack.use(await keys.watch("a", { timeoutMs })),
  "transaction, timeoutMs": (timeoutMs) => db.transaction((tx) => tx.get(keys, "a"), { timeoutMs }),
  "publish, timeoutMs": async (timeoutMs) => (await newQueue()).publish("a", { timeoutMs }),
  "subscribe, timeoutMs": async (timeoutMs, stack) => stack.use(await db.subscribe("a", { timeoutMs })),
  "ack, timeoutMs": async (timeoutMs, stack) => (await newDelivery(stack)).ack({ timeoutMs }),
  "drain, timeoutMs": async (timeoutMs, stack) => stack.use(await (await newQueue()).consume("c")).drain({ timeoutMs }),
  "lock, timeoutMs": async (timeoutMs, stack) => stack.use(await keys.lock(newName(), { timeoutMs })),
  "lock, waitMs": async (waitMs, stack) => stack.use(await keys.lock(newName(), { waitMs })),
  "stop, graceMs": async (graceMs, stack) => stack.use(await (await newQueue()).work(() => {})).stop({ graceMs }),
};

for (const [name, call] of Object.entries(DURATION_CALLS)) {
  test(`${name} sends a Temporal.Duration as its milliseconds`, async () => {
    await using stack = new AsyncDisposableStack();
    using trips = new RoundTrips();
    const requests: Buffer[] = [];
    trips.intercept = (_, request) => requests.push(request);
    await call(duration("PT59S"), stack);
    const varintOf59000 = Buffer.of(0xf8, 0xcc, 0x03);
    assert.ok(requests.some((request) => request.includes(varintOf59000)));
  });
}

for (const [name, call] of Object.entries(LIMITED_CALLS)) {
  test(`${name} takes a Temporal.Duration`, async () => {
    await using stack = new AsyncDisposableStack();
    await call(HOUR, stack);
  });
}

test("every call refuses a duration that is negative or has no fixed length", async () => {
  for (const [name, call] of Object.entries({ ...DURATION_CALLS, ...LIMITED_CALLS })) {
    await using stack = new AsyncDisposableStack();
    await assert.rejects(call(duration("P1M"), stack), /is P1M, but months and years have no fixed length/, name);
    await assert.rejects(call(duration("-PT0.000000001S"), stack), InvalidArgumentError, name);
  }
  assert.throws(() => new RetryLater(duration("P1Y")), /months and years/);
});

test("a duration counts a day as 24 hours, and is rounded up to a millisecond", () => {
  const msOf = (value: Temporal.Duration) => new RetryLater(value).until;
  assert.equal(msOf(duration("P1W2DT3H4M5.006S")), Date.UTC(1970, 0, 10, 3, 4, 5, 6));
  assert.equal(msOf(duration("PT0S")), 0);
  assert.equal(msOf(duration("PT0.000000001S")), 1);
  assert.equal(msOf(duration("P1000DT0.000000001S")), 86_400_000_001);
  assert.equal(msOf(Temporal.Duration.from({ microseconds: 100, nanoseconds: 1_900_000 })), 2);
});

test("the shortest duration is not taken for none", async () => {
  const key = newName();
  const shortest = duration("PT0.000000001S");
  await keys.put(key, "a", { ttlMs: shortest });
  await until(async () => !(await keys.get(key)));
  await assert.rejects(keys.put(key, "a", { ttlMs: duration("PT0S") }), InvalidArgumentError);
  await using _held = await keys.lock(key);
  await assert.rejects(keys.lock(key, { waitMs: shortest }), TimeoutError);
});

test("every call that takes a time takes an instant, and rounds it up", async () => {
  const instant = FUTURE.add({ nanoseconds: 1 });
  const expected = new Date(FUTURE.epochMilliseconds + 1);
  const queue = await newQueue("postpone", "tx.postpone", "RetryLater");
  {
    await using worker = await queue.consume("c", { prefetch: 2 });
    const [first, second] = [await next(worker), await next(worker)];
    await first.postpone(instant);
    await db.transaction((tx) => tx.postpone(second, instant));
  }
  const runner = await queue.work(
    () => {
      void runner.stop();
      throw new RetryLater(instant);
    },
    { consumer: "c" },
  );
  await runner.wait();
  await queue.publishJobAt("publishJobAt", instant);
  await db.transaction((tx) => tx.publishAt(queue, "tx.publishAt", instant));
  const pages = await Promise.all([queue.listJobs("c", "delayed"), queue.listJobs("c", "retrying")]);
  const times = pages.flatMap((page) => page.jobs).map((job) => job.dueAt);
  assert.deepEqual(times, Array(5).fill(expected));
  await queue.pause("c", { until: instant });
  assert.deepEqual((await queue.controls()).consumers[0]?.pausedUntil, expected);
});

test("a time is no duration, and a duration is no time", async () => {
  const queue = await newQueue();
  const noDuration = /ttlMs has the type Temporal.Instant, but must be a number or a Temporal.Duration/;
  await assert.rejects(keys.put("a", "a", { ttlMs: FUTURE as never }), noDuration);
  const noTime = /has the type Temporal.Duration, but must be a Date or a Temporal.Instant/;
  await assert.rejects(queue.publishJobAt("a", HOUR as never), noTime);
  await assert.rejects(queue.pause("c", { until: HOUR as never }), noTime);
  await assert.rejects(queue.pause("c", { until: 0 as never }), InvalidArgumentError);
  await assert.rejects(queue.create({ maxBytes: HOUR as never }), /but must be a number$/);
  assert.throws(() => new RetryLater(Temporal.PlainDate.from("2100-01-01") as never), /Temporal.PlainDate/);
});

test("values of another context, as in Jest, are recognized", () => {
  const untilOf = (code: string) => new RetryLater(runInNewContext(code)).until;
  assert.equal(untilOf("Temporal.Duration.from({ seconds: 2 })"), 2000);
  assert.deepEqual(untilOf("Temporal.Instant.fromEpochMilliseconds(17)"), new Date(17));
  assert.deepEqual(untilOf("new Date(17)"), new Date(17));
});

test("acks with equal durations as their timeouts share a transaction", async () => {
  const queue = await newQueue("a", "b");
  await using worker = await queue.consume("c", { prefetch: 2 });
  const deliveries = [await next(worker), await next(worker)];
  using trips = new RoundTrips();
  await Promise.all(deliveries.map((delivery) => delivery.ack({ timeoutMs: duration("PT1H") })));
  assert.equal(trips.attempts.filter(({ path }) => path.endsWith("Transact")).length, 1);
});
