import assert from "node:assert/strict";
import { test } from "node:test";

import { Cluster, newName, next } from "./cluster.ts";

const { db } = await Cluster.shared(1);

test("a drain that times out has returned its jobs when it fails", async () => {
  const stream = db.keyspace().stream(newName());
  await stream.create({ work: true });
  await stream.publish("x");
  const worker = await stream.consume("c", { tries: 1 });
  await next(worker);
  await assert.rejects(worker.drain({ timeoutMs: 1 }), /in progress/);
  assert.equal(await Promise.race([worker.close(), Promise.resolve("still closing")]), undefined);
  assert.equal((await stream.countJobs("c")).waiting, 1n);
});
