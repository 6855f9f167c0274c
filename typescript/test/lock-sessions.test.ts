// When a lock uses the session of an earlier one, and when it must not.

import assert from "node:assert/strict";
import { test } from "node:test";

import { AtollError, type Keyspace, type LockOptions } from "atoll-client";

import { AcquireRequest } from "../dist/cjs/generated/atoll/v1/atoll.js";
import { ATOLL, Cluster, newName, run, until } from "./cluster.ts";
import { openStream, RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
/** No session is due for a renewal during a test. */
const LONG = { ttlMs: 600_000 };

const atoll = async (line: string) => (await run(ATOLL, `${line} --endpoints ${cluster.endpoints}`.split(" "))).stdout;
const exists = (lease: bigint) => atoll(`lease show ${lease}`).then(Boolean, () => false);

/** Takes and releases a lock. Returns its session, and the methods that it has called. */
async function cycle(keys: Keyspace, name: string, options: LockOptions = LONG) {
  using trips = new RoundTrips();
  let session = 0n;
  trips.intercept = ({ path }, request) => path.endsWith("Acquire") && ({ session } = AcquireRequest.decode(request));
  await (await keys.lock(name, options)).release();
  const attempts = trips.attempts.filter((it) => !it.isRepeat);
  return { session, attempts, methods: attempts.map((it) => it.path.replace(/.*\//, "")).join() };
}

test("a lock that follows another needs two calls, and both go into the stream", async () => {
  await using db = await cluster.connect();
  const keys = db.keyspace();
  await openStream(() => keys.get("warm"));
  await until(async () => {
    const { methods, attempts } = await cycle(keys, newName());
    return methods === "Acquire,Release" && attempts.every((it) => it.shared);
  });
});

test("locks that are held together, or that have other terms, have sessions of their own", async () => {
  await using db = await cluster.connect();
  const keys = db.keyspace();
  const { session } = await cycle(keys, "a");
  assert.notEqual((await cycle(keys, "a", { ttlMs: 500_000 })).session, session);
  assert.notEqual((await cycle(keys, "a", { ...LONG, lockDelayMs: 1 })).session, session);
  await using held = await keys.lock("a", LONG);
  assert.notEqual((await cycle(keys, "b")).session, held.id);
  await assert.rejects(keys.lock("a", { ...LONG, waitMs: 0 }), { code: "deadline_exceeded" });
  assert.ok(held.validFor > 0);
});

test("a spare session is revoked after a while, and when its client closes", async () => {
  const db = await cluster.connect();
  const held = await db.keyspace().lock("shown", LONG);
  assert.ok(await exists(held.id));
  const first = await cycle(db.keyspace(), "a");
  await until(async () => !(await exists(first.session)));
  const second = await cycle(db.keyspace(), "a");
  await db.close();
  await until(async () => !(await exists(second.session)));
});

test("the keys of a lock's lease end with its release, and it takes none afterwards", async () => {
  await using db = await cluster.connect();
  const keys = db.keyspace();
  const withKey = await keys.lock("a", LONG);
  await keys.put("attached", "", { lease: withKey });
  await withKey.release();
  assert.equal(await keys.get("attached"), undefined);
  const plain = await keys.lock("a", LONG);
  await plain.release();
  for (const lease of [withKey, plain]) {
    await assert.rejects(keys.put("attached", "", { lease }), { code: "not_found", cause: "lease_not_found" });
  }
});

test("a session ends with its lock if an attempt to acquire that may still be on its way", async () => {
  await using db = await cluster.connect();
  let session = 0n;
  {
    using trips = new RoundTrips();
    trips.intercept = ({ path, isRepeat }, request) => {
      if (!path.endsWith("Acquire") || isRepeat) return;
      ({ session } = AcquireRequest.decode(request));
      throw AtollError.from({ code: "indeterminate", message: "broken", happened: "maybe", retry: "now" });
    };
    await (await db.keyspace().lock("repeated", LONG)).release();
    assert.ok(trips.attempts.some((it) => it.path.endsWith("RevokeLease")));
  }
  assert.notEqual((await cycle(db.keyspace(), "repeated")).session, session);
});

test("a session that is due for its renewal serves no further lock, also after a suspend", async (context) => {
  await using db = await cluster.connect();
  const { session } = await cycle(db.keyspace(), "a");
  const now = Date.now;
  context.mock.method(Date, "now", () => now() + LONG.ttlMs / 2);
  assert.notEqual((await cycle(db.keyspace(), "a")).session, session);
});

test("a free lock is granted without a wait if its spare session is gone", async () => {
  await using db = await cluster.connect();
  const { session } = await cycle(db.keyspace(), "a");
  await atoll(`lease revoke ${session}`).catch(() => undefined);
  assert.notEqual((await cycle(db.keyspace(), "a", { ...LONG, waitMs: 0 })).session, session);
});

test("a client learns which shard each of its sessions belongs to", async () => {
  const { name } = await direct.createKeyspace(newName(), { splitKeys: ["m"] });
  await using db = await cluster.connect();
  const keys = db.keyspace(name);
  await until(async () => {
    const cycles = [await cycle(keys, `a${newName()}`), await cycle(keys, `z${newName()}`)];
    return cycles.every((it) => it.methods === "Acquire,Release");
  });
});

test("an outage ends the request for a lock, also with a spare session", async () => {
  await using db = await cluster.connect({ timeoutMs: 3000 });
  await cycle(db.keyspace(), "a");
  using trips = new RoundTrips();
  trips.intercept = ({ path }) => {
    if (path.endsWith("RevokeLease")) return;
    throw AtollError.from({ code: "no_leader", message: "no leader", retry: "after", retryAfterMs: 60_000 });
  };
  await assert.rejects(db.keyspace().lock("a", LONG), { code: "no_leader", happened: "no" });
});
