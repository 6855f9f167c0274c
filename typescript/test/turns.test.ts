import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as compute } from "node:timers/promises";

import type { Keyspace, Transaction } from "atoll-client";

import { GetRequest, GetResponse, TransactRequest } from "../dist/cjs/generated/atoll/v1/atoll.js";
import { Cluster, newName, PATIENCE_MS, until } from "./cluster.ts";
import { RoundTrips } from "./round-trips.ts";

const { cluster, db } = await Cluster.shared(1);
const newKeyspace = () => db.createKeyspace(newName(), { splitKeys: ["m"] });
const numberOf = (value: Buffer | undefined) => Number(value?.toString() ?? 0);
const patient = { timeoutMs: PATIENCE_MS };

async function addOne(tx: Transaction, keys: Keyspace, key: string): Promise<void> {
  tx.put(keys.name, key, String(numberOf(await tx.get(keys.name, key)) + 1));
}

test("more callers than a client has calls in flight take turns on one key", async () => {
  const [callers, each] = [300, 4];
  const keys = await newKeyspace();
  await using other = await cluster.connect();
  let runs = 0;
  const attempt = async (tx: Transaction) => {
    runs++;
    // The key without conflicts comes first, and must not take the place in a queue.
    await Promise.all([tx.get(keys.name, "b"), addOne(tx, keys, "a")]);
  };
  const caller = async (_: unknown, index: number) => {
    for (let done = 0; done < each; done++) await (index % 10 === 0 ? other : db).transaction(attempt, patient);
  };
  await Promise.all(Array.from({ length: callers }, caller));
  assert.equal(numberOf(await keys.get("a")), callers * each);
  // Without turns, each commit fails most of the other callers.
  assert.ok(runs < 2 * callers * each, `${runs} runs for ${callers * each} commits`);
});

test("a transaction that hangs in its turn lets the others go on", async () => {
  const keys = await newKeyspace();
  const [hasTurn, mayEnd] = [Promise.withResolvers<undefined>(), Promise.withResolvers<undefined>()];
  let runs = 0;
  const hanging = db.transaction(async (tx) => {
    await addOne(tx, keys, "a");
    // After this conflict, the second run opens the queue and gets the turn.
    if (runs++ === 0) return void (await keys.put("a", "10"));
    hasTurn.resolve(undefined);
    return mayEnd.promise;
  }, patient);
  await hasTurn.promise;
  await db.transaction((tx) => addOne(tx, keys, "a"), patient);
  mayEnd.resolve(undefined);
  await hanging;
  assert.equal(numberOf(await keys.get("a")), 12);
});

test("a transaction whose turn never comes reads the key before its timeout", async () => {
  const keys = await newKeyspace();
  await keys.put("a", "1");
  const queued = Buffer.from(GetResponse.encode(GetResponse.create({ queued: true })).finish());
  const ofTransaction = new Set<unknown>();
  using trips = new RoundTrips();
  trips.intercept = (attempt, request) =>
    /Get$|AwaitTurn$/.test(attempt.path) && GetRequest.decode(request).txn && ofTransaction.add(attempt);
  trips.replace = (attempt) => (ofTransaction.has(attempt) ? Promise.resolve(queued) : undefined);
  assert.equal(numberOf(await db.transaction((tx) => tx.get(keys.name, "a"), { timeoutMs: 3000 })), 1);
  assert.ok(trips.attempts.some((it) => it.path.endsWith("AwaitTurn")));
});

test("callers whose calls an outage has delayed do not claim to be slow", async (context) => {
  const keys = await newKeyspace();
  const now = performance.now.bind(performance);
  let skippedMs = 0;
  context.mock.method(performance, "now", () => now() + skippedMs);
  const worked: number[] = [];
  using trips = new RoundTrips();
  trips.intercept = (attempt, request) => {
    if (attempt.path.endsWith("Transact")) worked.push(Number(TransactRequest.decode(request).workedMs));
    if (/Get$|Transact$/.test(attempt.path)) skippedMs += 10 * PATIENCE_MS;
  };
  await db.transaction(
    async (tx) => {
      await addOne(tx, keys, "a");
      if (worked.length === 0) await keys.put("a", "10");
      else skippedMs += PATIENCE_MS;
    },
    { timeoutMs: 1000 * PATIENCE_MS },
  );
  assert.deepEqual(
    worked.map((ms) => Math.floor(ms / PATIENCE_MS)),
    [0, 1],
  );
});

test("the wait for a turn does not count against the hold of a job", async () => {
  const [jobs, holdMs] = [50, 3000];
  const keys = await newKeyspace();
  const queue = keys.stream("jobs");
  await queue.create({ work: true });
  await Promise.all(Array.from({ length: jobs }, () => queue.publish("job")));
  const errors: unknown[] = [];
  const handler = async (tx: Transaction) => {
    await addOne(tx, keys, "a");
    // Together, the handlers compute for longer than the hold.
    await compute(holdMs / 30);
  };
  const runner = await queue.workInTransaction(handler, {
    concurrency: jobs,
    holdMs,
    onError: (it) => errors.push(it),
  });
  await until(async () => numberOf(await keys.get("a")) === jobs);
  await runner.stop();
  assert.deepEqual(errors, []);
});
