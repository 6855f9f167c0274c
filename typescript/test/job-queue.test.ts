import assert from "node:assert/strict";
import { test } from "node:test";

import { InvalidArgumentError, NotFoundError } from "atoll-client";

import { Cluster, newName, next } from "./cluster.js";

const { db } = await Cluster.shared(1);
const keys = db.keyspace();

test("an increment has bounds, and is a step of a transaction", async () => {
  const [stock, sold] = [newName(), newName()];
  assert.equal(await keys.increment(stock, 2n ** 62n), 2n ** 62n);
  assert.equal(await keys.increment(stock, 1n - 2n ** 62n, { ttlMs: 60_000 }), 1n);
  const sell = () =>
    db.transaction((tx) => {
      tx.increment(keys, stock, -1, { min: 0 });
      tx.increment(keys, sold);
      tx.increment(keys, sold, 2);
    });
  await sell();
  await assert.rejects(sell(), { cause: "out_of_bounds" });
  assert.equal(String(await keys.get(sold)), "3");
  const readOwn = db.transaction((tx) => {
    tx.increment(keys, sold);
    return tx.get(keys, sold);
  });
  await assert.rejects(readOwn, InvalidArgumentError);
  await assert.rejects(keys.increment(sold, 0.5), InvalidArgumentError);
});

test("a schedule feeds a consumer that is limited, paused and resumed", async () => {
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  await stream.limit("c", { inProgress: 5, rate: 1, perMs: 3_600_000 });
  const schedule = await stream.setSchedule("tick", "body", { everyMs: 1000, missed: "all" });
  assert.equal(Number(schedule.next[2]) - Number(schedule.next[0]), 2000);
  await using worker = await stream.consume("c");
  const job = await next(worker);
  assert.equal(job.headers["atoll-schedule"], "tick");
  await job.ack();
  assert.equal((await stream.controls()).consumers[0]?.waitReason, "rate_limit");

  const until = new Date(Date.now() + 3_600_000);
  await stream.pause("c", { until });
  await stream.limit("c", { rate: 0 });
  const paused = { name: "c", paused: true, pausedUntil: until, inProgress: 5n, rate: undefined, waitReason: "paused" };
  assert.deepEqual((await stream.controls()).consumers, [paused]);
  await stream.resume("c");
  const dues = [job, await next(worker)].map((it) => Date.parse(it.headers["atoll-due"] ?? ""));
  assert.equal(Number(dues[1]) - Number(dues[0]), 1000);

  await assert.rejects(stream.setSchedule("tick", "", { cron: "daily" }), InvalidArgumentError);
  await assert.rejects(stream.limit("c", { rate: 0.5 }), InvalidArgumentError);
  await assert.rejects(stream.pause("misspelled"), NotFoundError);
  await stream.deleteSchedule("tick");
  assert.deepEqual((await stream.controls()).schedules, []);
});
