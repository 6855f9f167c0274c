import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as compute } from "node:timers/promises";

import { ConflictError, TimeoutError, type Transaction } from "atoll-client";

import { ATOLL, Cluster, keysOf, newName, next, PATIENCE_MS, run, until } from "./cluster.ts";

const { cluster, db } = await Cluster.shared(1);
const newKeyspace = () => db.createKeyspace(newName(), { splitKeys: ["m"] });
const numberOf = (value: Buffer | undefined) => Number(value?.toString() ?? 0);

async function untilWaiting(lock: string, waiters: number): Promise<void> {
  const show = ["lock", lock, "--show", "--output=json", "--endpoints", cluster.endpoints.join()];
  await until(async () => new RegExp(`"waiting": ?${waiters}\\b`).test((await run(ATOLL, show)).stdout));
}

test("reads see the transaction's own writes", async () => {
  const keys = await newKeyspace();
  await Promise.all(["a", "b", "n", "z"].map((key) => keys.put(key, "old")));
  const ended = await db.transaction(async (tx) => {
    tx.delete(keys, "a");
    tx.put(keys, "b", "new");
    tx.put(keys.name, "o", "", { ttlMs: 600_000 });
    assert.equal(await tx.get(keys, "a"), undefined);
    assert.equal((await tx.get(keys, "b"))?.toString(), "new");
    assert.deepEqual(keysOf(await tx.scan(keys, {}, { limit: 2 })), ["b", "n"]);
    assert.deepEqual(keysOf(await tx.scan(keys, {}, { descending: true })), ["z", "o", "n", "b"]);
    return tx;
  });
  assert.deepEqual([await keys.get("a"), await keys.get("o")], [undefined, Buffer.alloc(0)]);
  assert.throws(() => ended.put(keys, "late", ""), { code: "closed" });
});

test("a change of a value that was read does not show in the next read", async () => {
  await db.keyspace().put("copied", "old");
  const again = await db.transaction(async (tx) => {
    (await tx.get("default", "copied"))?.fill(0);
    return tx.get("default", "copied");
  });
  assert.equal(again?.toString(), "old");
});

test("a read that the function has not awaited is part of the transaction", async () => {
  const keys = await newKeyspace();
  await db.transaction((tx) => {
    tx.put(keys, "a", "");
    void tx.get(keys, "n").then(async () => tx.put(keys, "z", String((await tx.scan(keys)).length)));
  });
  assert.equal((await keys.get("z"))?.toString(), "1");
});

test("a change of a scanned key does not change what the commit compares", async () => {
  const keys = await newKeyspace();
  await keys.put("n", "");
  let tries = 0;
  await db.transaction(async (tx) => {
    const [last] = await tx.scan(keys, {}, { descending: true, limit: 1 });
    last?.key.write("o");
    if (++tries === 1) await keys.delete("n").then(() => keys.put("a", ""));
    assert.ok(tries <= 2, "the transaction conflicts with itself");
    tx.put("default", "scanned", "");
  });
  assert.equal(tries, 2);
});

test("concurrent transfers between shards lose no update", async () => {
  const keys = await newKeyspace();
  const transfer = async (tx: Transaction) => {
    tx.put(keys, "a", String(numberOf(await tx.get(keys, "a")) - 1));
    tx.put(keys, "z", String(numberOf(await tx.get(keys, "z")) + 1));
  };
  await Promise.all(Array.from({ length: 16 }, () => db.transaction(transfer)));
  assert.deepEqual([numberOf(await keys.get("a")), numberOf(await keys.get("z"))], [-16, 16]);
});

test("a scan conflicts with the changes of the keys that it has covered, and with no others", async () => {
  const keys = await newKeyspace();
  await Promise.all(["b", "n", "x"].map((key) => keys.put(key, "")));
  const triesWith = async (change: () => Promise<unknown>, options = {}) => {
    let tries = 0;
    await db.transaction(async (tx) => {
      await tx.scan(keys, {}, options);
      if (++tries === 1) await change();
      tx.put("default", "scanned", "");
    });
    return tries;
  };
  assert.equal(await triesWith(() => keys.put("o", "")), 2);
  assert.equal(await triesWith(() => keys.delete("o")), 2);
  assert.equal(await triesWith(() => keys.put("n", ""), { limit: 2 }), 2);
  assert.equal(await triesWith(() => keys.put("x", ""), { limit: 2 }), 1);
  assert.equal(await triesWith(() => keys.put("n", ""), { limit: 2, descending: true }), 2);
  assert.equal(await triesWith(() => keys.put("b", ""), { limit: 2, descending: true }), 1);
});

test("a result or an exception counts only if the reads fit together", async () => {
  const keys = await newKeyspace();
  for (const throws of [false, true]) {
    let tries = 0;
    const difference = await db.transaction(async (tx) => {
      const first = numberOf(await tx.get(keys, "a"));
      if (++tries === 1) await Promise.all(["a", "z"].map((key) => keys.put(key, String(first + 1))));
      const second = numberOf(await tx.get(keys, "z"));
      if (throws) assert.equal(first, second);
      return first - second;
    });
    assert.deepEqual([difference, tries], [0, 2]);
  }
  const failing = (tx: Transaction) => {
    tx.put(keys, "unwritten", "");
    throw new RangeError();
  };
  await assert.rejects(db.transaction(failing), RangeError);
  assert.equal(await keys.get("unwritten"), undefined);
});

test("a slow transaction gets its turn beside a steady writer", async () => {
  const keys = await newKeyspace();
  let isDone = false;
  let writes = 0;
  const writer = (async () => {
    while (!isDone) await keys.put("hot", String(++writes));
  })();
  await db
    .transaction(async (tx) => {
      const seen = numberOf(await tx.get(keys, "hot"));
      // The writer changes the key meanwhile, unless the cluster makes the writer wait.
      const [before, patienceEnds] = [writes, performance.now() + 300];
      await until(() => writes > before + 1 || performance.now() > patienceEnds);
      tx.put(keys, "hot", String(seen + 1));
      tx.put(keys, "done", "yes");
    })
    .finally(() => (isDone = true));
  await writer;
  assert.equal((await keys.entry("done"))?.version, 1n);
});

test("no new try begins after the timeout", async (context) => {
  const keys = await newKeyspace();
  const now = performance.now.bind(performance);
  let tries = 0;
  context.mock.method(performance, "now", () => now() + (tries < 2 ? 0 : PATIENCE_MS));
  const spoiled = async (tx: Transaction) => {
    await tx.get(keys, "a");
    await keys.put("a", "");
    tx.put(keys, "b", "");
    tries++;
  };
  await assert.rejects(db.transaction(spoiled), ConflictError);
  assert.deepEqual([tries, await keys.get("b")], [2, undefined]);
});

test("a slow transaction commits among quick writes", async () => {
  const keys = await newKeyspace();
  let isDone = false;
  const writing = until(async () => keys.put("a", "quick").then(() => isDone));
  await db.transaction(async (tx) => {
    await tx.get(keys, "a");
    await compute(1200);
    tx.put(keys, "z", "slow");
  });
  isDone = true;
  await writing;
  assert.equal((await keys.get("z"))?.toString(), "slow");
});

for (const ending of ["timeout", "abort"]) {
  test(`a slow transaction frees its keys after its ${ending}`, async () => {
    const keys = await newKeyspace();
    const controller = new AbortController();
    let tries = 0;
    const spoiled = async (tx: Transaction) => {
      if (++tries === 3) controller.abort();
      await tx.get(keys, "a");
      // The commit of this try reserves the keys for four seconds.
      if (tries === 2) await compute(3000);
      await keys.put("a", "other");
      tx.put(keys, "z", "slow");
    };
    const options = ending === "abort" ? { signal: controller.signal } : { timeoutMs: 3000 };
    await assert.rejects(db.transaction(spoiled, options), ending === "abort" ? { name: "AbortError" } : ConflictError);
    await Promise.all(["a", "z"].map((key) => keys.put(key, "free", { timeoutMs: 3000 })));
  });
}

test("a lock passes on in order, and fences its former holder", async () => {
  const keys = db.keyspace();
  const first = await keys.lock("report");
  assert.ok(first.validFor > 0);
  await assert.rejects(keys.lock("report", { waitMs: 0 }), TimeoutError);
  await assert.rejects(keys.lock("report", { waitMs: 100 }), { code: "deadline_exceeded", happened: "no" });
  const controller = new AbortController();
  const abandoned = keys.lock("report", { signal: controller.signal, ttlMs: 600_000 });
  await untilWaiting("report", 1);
  const waiting = keys.lock("report");
  await untilWaiting("report", 2);
  controller.abort();
  await assert.rejects(abandoned, { name: "AbortError" });
  await keys.guardedBy(first).put("a", "first");
  await first.release();
  await using second = await waiting;
  assert.ok(second.token > first.token);
  assert.deepEqual([first.validFor, first.signal.aborted], [0, true]);
  const refusal = { name: "PreconditionFailedError", cause: "lock_lost", happened: "no" };
  await assert.rejects(keys.guardedBy(first).put("a", "late"), refusal);
  const late = db.transaction((tx) => tx.put(keys.guardedBy(first), "a", "late"));
  await assert.rejects(late, { ...refusal, step: "parts[0].guards[0]" });
});

test("a guard is refused in a new keyspace of the same name", async () => {
  const old = await newKeyspace();
  await using former = await old.lock("a");
  await run(ATOLL, ["keyspace", "drop", old.name, "--yes", "--endpoints", cluster.endpoints.join()]);
  const keys = await db.createKeyspace(old.name, { splitKeys: ["m"] });
  await using holder = await keys.lock("a");
  await assert.rejects(keys.guardedBy(former).put("z", "late"), { cause: "lock_lost" });
  await keys.guardedBy(holder).put("z", "in time");
});

test("a holder learns that its lease has ended, and can still release", async () => {
  const keys = await newKeyspace();
  await using lease = await keys.lease({ ttlMs: 8000 });
  await keys.put("z", "up", { lease });
  const lost = once(lease.signal, "abort");
  await run(ATOLL, ["lease", "revoke", String(lease.id), "-k", keys.name, "--endpoints", cluster.endpoints.join()]);
  await lost;
  assert.deepEqual([lease.validFor, await keys.get("z")], [0, undefined]);
});

test("shared holders coexist", async () => {
  await using one = await db.keyspace().lock("shared", { shared: true });
  await using other = await db.keyspace().lock("shared", { shared: true, waitMs: 0 });
  assert.notEqual(one.token, other.token);
});

test("observers follow an election", async () => {
  const election = db.keyspace().election("scheduler");
  await using leaders = election.observe();
  assert.equal(await next(leaders), undefined);
  const leader = await election.campaign("a");
  assert.deepEqual(await next(leaders), { value: Buffer.from("a"), token: leader.token });
  await leader.proclaim("b");
  assert.equal((await next(leaders))?.value.toString(), "b");
  assert.equal((await election.leader())?.value.toString(), "b");
  await leader.release();
  assert.equal(await next(leaders), undefined);
});
