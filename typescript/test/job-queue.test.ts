import assert from "node:assert/strict";
import { test } from "node:test";

import { InvalidArgumentError, NotFoundError } from "atoll-client";

import { Cluster, newName, next } from "./cluster.ts";
import { Proxy } from "./proxy.ts";

const { cluster, db } = await Cluster.shared(1);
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

for (const partitions of [undefined, 2]) {
  test(`jobs are listed, cancelled, retried and purged, with ${partitions ?? 0} partitions`, async () => {
    const stream = keys.stream(newName());
    await stream.create({ work: true, partitions });
    const tomorrow = new Date(Date.now() + 86_400_000);
    const first = await stream.publishJobAt("first", tomorrow);
    const second = await db.transaction((tx) => tx.publishAt(stream, "second", tomorrow));
    const page = await stream.listJobs("c", "delayed", { limit: 1 });
    const rest = await stream.listJobs("c", "delayed", { from: page.next });
    assert.deepEqual([...page.jobs, ...rest.jobs].map((it) => it.id).sort(), [first.id, second.jobId].sort());
    for (const expected of [true, false]) {
      assert.equal((await db.transaction((tx) => tx.cancelJob(stream, second.jobId))).isCancelled, expected);
    }

    await stream.runJobNow(first.id);
    await using worker = await stream.consume("c", { tries: 1 });
    const job = await next(worker);
    assert.equal((await stream.cancelJob(first.id)).outcome, "in_progress");
    await job.nak({ reason: new RangeError("no address", { cause: new Error("no DNS") }) });
    const [dead] = (await stream.listJobs("c", "dead")).jobs;
    assert.equal(dead?.lastError, "RangeError: no address; cause: Error: no DNS");
    await stream.runJobNow(dead.id);
    await assert.rejects(async () => {
      for await (const again of worker) {
        await db.transaction((tx) => {
          tx.ack(again);
          throw new Error("again");
        });
      }
    });
    assert.equal((await stream.listJobs("c", "dead")).jobs[0]?.lastError, "Error: again");
    assert.equal((await db.transaction((tx) => tx.publishJob(stream, "third", { id: "x" }))).duplicate, false);
    assert.equal((await db.transaction((tx) => tx.publishAt(stream, "third", tomorrow, { id: "x" }))).duplicate, true);
    assert.deepEqual(await stream.countJobs("c"), {
      waiting: 1n,
      delayed: 0n,
      in_progress: 0n,
      retrying: 0n,
      dead: 1n,
    });
    assert.deepEqual([await stream.purgeJobs(), await stream.purgeDeadJobs()], [1n, 1n]);
  });
}

test("a paused schedule runs once, and its job is cancelled, although answers are lost", async () => {
  using proxy = await Proxy.start(cluster.endpoints.join());
  await using lossy = await cluster.connect({ endpoints: proxy.address });
  const stream = lossy.keyspace().stream(newName());
  await stream.create({ work: true, partitions: 2 });
  for (const name of ["a", "b"]) await stream.setSchedule(name, "", { cron: "0 0 1 1 *" });
  await stream.pauseSchedule("b");
  const page = await stream.schedules({ limit: 1 });
  assert.equal((await stream.schedules({ after: page.next })).schedules[0]?.paused, true);
  const seen = new Set<string>();
  proxy.drops = (method) => seen.size < seen.add(method).size;
  const { id } = await stream.runSchedule("b");
  assert.deepEqual(await stream.cancelJob(id), { outcome: "done", id });
  assert.equal((await stream.info()).messages, 0n);
  await assert.rejects(stream.purgeJobs(), { happened: "maybe" });
  await stream.resumeSchedule("b");
  assert.equal((await stream.schedule("b"))?.paused, false);
  assert.equal(await stream.schedule("c"), undefined);
});
