import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { AtollError, type Client, type Keyspace } from "atoll-client";

import { type Attempt, type SharedCall, SKIPPED } from "../dist/cjs/call-stream.js";
import { Endpoint } from "../dist/cjs/endpoint.js";
import { Place } from "../dist/cjs/key-order.js";
import { ATOLL, Cluster, newName, next, run, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { openStream, RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;
const COUNT = 60;
/** A case that a slow attempt has disturbed runs again, up to this number of times. */
const ROUNDS_MAX = 20;
const numbers = Array.from({ length: COUNT }, (_, index) => index + 1);

/** Begins a call every 25 ms by the client's clock, while the first has no response. Returns the round trips. */
async function steadily<T>(context: TestContext, call: (number: number) => Promise<T>, tripsMax = 4) {
  using trips = new RoundTrips();
  const gate = Promise.withResolvers<undefined>();
  trips.gate = gate.promise;
  const now = performance.now.bind(performance);
  let skipped = 0;
  const clock = context.mock.method(performance, "now", () => now() + skipped);
  const calls = numbers.map((number) => ((skipped += 25), call(number)));
  clock.mock.restore();
  gate.resolve(undefined);
  const results = await Promise.all(calls);
  // A slow attempt is repeated, which is a further round trip.
  assert.ok(trips.count <= tripsMax, `${COUNT} calls took ${trips.count} round trips`);
  return results;
}

/** A worker's calls keep the stream of calls open, however slow the machine is. */
async function keepStream(db: Client) {
  const stream = db.keyspace().stream(newName());
  await stream.create({ work: true });
  await openStream(() => db.keyspace().get("warm"));
  const worker = await stream.consume("idle");
  await openStream(() => db.keyspace().get("warm"));
  return worker;
}

const guarded = async (keys: Keyspace) => keys.guardedBy(await keys.lock(newName()));

test("steady increments and publishes on one key go together, also without a stream of calls", async (context) => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const counts = numbers.map(BigInt);
  for (const keys of [db.keyspace(), await guarded(db.keyspace())]) {
    const name = newName();
    assert.deepEqual(await steadily(context, () => keys.increment(`${name}/views`)), counts);
    const limit = { max: COUNT - 10, ttlMs: 600_000 };
    const limited = () => keys.increment(`${name}/calls`, 1, limit).catch((error) => error.cause);
    assert.deepEqual(
      await steadily(context, limited),
      counts.map((it) => (it > limit.max ? "out_of_bounds" : it)),
    );
    const amountOf = (number: number) => (number % 3 === 0 ? -number : number);
    let sum = 0;
    const sums = numbers.map((it) => BigInt((sum += amountOf(it))));
    assert.deepEqual(await steadily(context, (it) => keys.increment(`${name}/sum`, amountOf(it))), sums);

    const stream = keys.stream(name);
    await stream.create({ work: true });
    const signal = () => new AbortController().signal;
    await steadily(context, (it) => stream.publish(String(it), { subject: "orders.created", signal: signal() }));
    await steadily(context, (it) => stream.publishJobAt(String(it), new Date(0), { key: "k" }));
    const bodies = (await Array.fromAsync(stream.read())).map((it) => Number(it.body));
    assert.deepEqual(bodies, [...numbers, ...numbers]);
  }
  assert.equal(proxy.openStreams.size, 0);
});

test("waiting puts of one key share a commit, and each has its own revision and event", async (context) => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const keys = await db.createKeyspace(newName());
  await using watch = await direct.keyspace(keys.name).watch("key");
  const revisions = await steadily(context, (it) => keys.put("key", String(it)));
  for (const [index, revision] of revisions.entries()) {
    const event = await next(watch);
    assert.deepEqual([Number(event.value), event.revision], [index + 1, revision]);
  }
  await steadily(context, (it) => keys.put("brief", String(it), { ttlMs: 1 }));
  await until(async () => (await keys.get("brief")) === undefined);
});

test("a series of puts whose response is lost is applied once", async () => {
  await using db = await cluster.connect();
  const keys = await db.createKeyspace(newName());
  using trips = new RoundTrips();
  const isFirstSeries = (it: Attempt) => it.path.endsWith("PutSeries") && !it.isRepeat;
  trips.replace = (attempt) => (isFirstSeries(attempt) ? Promise.reject(BROKEN) : undefined);
  const revisions = await Promise.all(numbers.map((it) => keys.put("key", String(it))));
  assert.ok(trips.attempts.some(isFirstSeries));
  const entry = await keys.entry("key");
  assert.deepEqual([entry?.version, entry?.revision], [BigInt(COUNT), revisions.at(-1)]);
});

test("puts that exceed a rate quota are paced, so they shut no other client out", async () => {
  const keys = await direct.createKeyspace(newName());
  await run(ATOLL, ["keyspace", "quota", keys.name, "--rate", "20", "--endpoints", node]);
  using trips = new RoundTrips();
  const outcomes: unknown[] = [];
  trips.replace = ({ path }, response) => {
    if (!path.endsWith("PutSeries")) return undefined;
    response.then(
      () => outcomes.push("ok"),
      (error) => outcomes.push(error.code),
    );
    return response;
  };
  await Promise.all(numbers.map((it) => keys.put("key", String(it))));
  assert.deepEqual(outcomes, ["too_large"]);
  assert.equal((await keys.entry("key"))?.version, BigInt(COUNT));
});

test("a value that is too large fails alone, and the other puts of its series take effect in their order", async (context) => {
  const keys = await direct.createKeyspace(newName());
  await using watch = await keys.watch("key");
  const { call } = Endpoint.prototype;
  const refused: string[] = [];
  // This is the refusal of `value_bytes_max`.
  context.mock.method(Endpoint.prototype, "call", function (this: Endpoint, attempt: Attempt, request: Buffer) {
    if (!request.includes("a large value")) return call.call(this, attempt, request);
    refused.push(attempt.path);
    return Promise.reject(AtollError.from({ code: "too_large", message: "the value is too large" }));
  });
  const puts = ["1", "2", "a large value", "3"].map((it) => keys.put("key", it));
  const outcomes = (await Promise.allSettled(puts)).map((it) => (it.status === "fulfilled" ? "ok" : it.reason.code));
  assert.deepEqual(outcomes, ["ok", "ok", "too_large", "ok"]);
  assert.deepEqual(refused, ["/atoll.v1.Kv/PutSeries", "/atoll.v1.Kv/Put"]);
  for (const number of [1, 2, 3]) assert.equal(Number((await next(watch)).value), number);
});

test("steady calls of any kinds on one key go together, and each takes effect in its order", async (context) => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = db.keyspace();
  await keys.put("strict", "");
  await using watch = await keys.watch("steady");
  await steadily(context, (it) => keys.put("steady", String(it)));
  for (const number of numbers) assert.equal(Number((await next(watch)).value), number);
  await openStream(() => keys.get("warm"));
  const mixed = [
    () => keys.put("mixed", "5").then(() => "put"),
    () => keys.get("mixed").then(String),
    () => keys.increment("mixed", 2, { max: 8 }),
    () => keys.increment("mixed", 3, { max: 8 }).catch((error) => error.cause),
    () => keys.entry("mixed").then((it) => it?.version),
    () => keys.delete("mixed"),
  ];
  const expected = ["put", "5", 7n, "out_of_bounds", 2n, true];
  const results = await steadily<unknown>(context, (it) => mixed[(it - 1) % 6]?.() ?? assert.fail());
  assert.deepEqual(
    results,
    numbers.map((it) => expected[(it - 1) % 6]),
  );
});

test("in a stream of calls, a burst of publishes or increments is still a batch", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = db.keyspace();
  const stream = keys.stream(newName());
  await stream.create();
  using trips = new RoundTrips();
  await Promise.all(numbers.map((it) => stream.publish(String(it), { key: "k" })));
  await Promise.all(numbers.map(() => keys.increment("burst")));
  assert.ok(trips.attempts.every((it) => !it.after));
  assert.equal(trips.attempts.filter((it) => it.path.endsWith("Publish") && !it.isRepeat).length, 2);
});

test("messages without a key share a request, unless their stream has partitions", async () => {
  for (const partitions of [undefined, 2]) {
    const stream = direct.keyspace().stream(newName());
    await stream.create({ partitions });
    await stream.publish("first", { id: "first" });
    using trips = new RoundTrips();
    const ids = ["a", "first", "a", "b"];
    const results = await Promise.all(ids.map((id) => stream.publish(id, { id })));
    assert.equal(results.filter((it) => it.duplicate).length, 2);
    const requests = trips.attempts.filter((it) => it.path.endsWith("Publish") && !it.isRepeat);
    assert.equal(requests.length, partitions ? ids.length : 1);
    // One that is refused does not take the others with it.
    const mixed = numbers.map((it) => stream.publish("", it === 2 ? { delayMs: 1e13 } : {}));
    assert.deepEqual(
      (await Promise.allSettled(mixed)).map((it) => it.status),
      numbers.map((it) => (it === 2 ? "rejected" : "fulfilled")),
    );
    assert.ok(trips.count < COUNT / 2, `${COUNT} messages took ${trips.count} round trips`);
  }
});

test("steady calls on a leaderless key go together, and each has the result that it would have alone", async (context) => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = await db.createKeyspace(newName(), { protocol: "leaderless" });
  const mixed = [
    (key: string) => keys.delete(key),
    (key: string) => keys.delete(key),
    (key: string) => keys.entry(key).then((it) => it && { ...it, key: it.key.toString() === key }),
    (key: string, value: string) => keys.put(key, value, { ttlMs: 600_000 }),
    (key: string, value: string) => keys.put(key, value),
    (key: string) => keys.entry(key).then((it) => it && { ...it, key: it.key.toString() === key }),
  ];
  const call = (key: string, number: number) => mixed[number % 6]?.(key, String(number)) ?? assert.fail();
  const alone = [];
  for (const number of numbers) alone.push(await call("alone", number));
  assert.deepEqual(await steadily<unknown>(context, (it) => call("together", it), 8), alone);
  await steadily(context, (it) => keys.put("beat", String(it), { ttlMs: 600_000 }), 6);
  assert.deepEqual([await keys.get("together"), Number(await keys.get("beat"))], [undefined, COUNT]);
  using trips = new RoundTrips();
  const refusal = AtollError.from({ code: "invalid_argument", message: "this put is refused" });
  trips.intercept = (_, request) => request.includes("refused") && Promise.reject(refusal);
  const calls = [keys.put("k", "1"), keys.put("k", "2"), keys.get("k").then(String), keys.put("k", "refused")];
  const outcomes = calls.map((it) => it.catch((error) => error.code));
  assert.deepEqual(await Promise.all(outcomes), [0n, 0n, "2", "invalid_argument"]);
});

test("a waiting get of a leaderless key succeeds if the put before it resolves a conflict", async () => {
  const keys = await direct.createKeyspace(newName(), { protocol: "leaderless", shards: 1 });
  for (const handle of [keys, direct.keyspace(keys.name, { copies: "quorum" })]) {
    await handle.put("cart", "apple");
    const calls = [handle.putAfter("", "cart", "pear"), handle.put("cart", "fig"), handle.get("cart")];
    assert.equal(String((await Promise.all(calls))[2]), "fig");
  }
});

test("a leaderless delete between puts removes the counter and the set of its key", async () => {
  const keys = await direct.createKeyspace(newName(), { protocol: "leaderless", shards: 1 });
  const atoll = (line: string) => run(ATOLL, [...line.split(" "), "--keyspace", keys.name, "--endpoints", node]);
  await atoll("counter add cart 5");
  await atoll("set insert cart private");
  const calls = [keys.put("cart", "1"), keys.put("cart", "2"), keys.delete("cart"), keys.put("cart", "3")];
  assert.deepEqual(await Promise.all(calls), [0n, 0n, true, 0n]);
  assert.equal(String(await keys.get("cart")), "3");
  assert.doesNotMatch((await atoll("counter list")).stdout + (await atoll("set list")).stdout, /cart/);
});

test("no waiting delete of a leaderless key succeeds unless a delete has reached the cluster", async () => {
  const keys = await direct.createKeyspace(newName(), { protocol: "leaderless", shards: 1 });
  using trips = new RoundTrips();
  const failure = AtollError.from({ code: "internal", message: "no delete succeeds", happened: "maybe" });
  trips.intercept = ({ path }) => path.endsWith("Delete") && Promise.reject(failure);
  const put = (value: string) => keys.put("key", value).catch(() => undefined);
  const failingDelete = () => assert.rejects(keys.delete("key"), { code: "internal" });
  await Promise.all([put("1"), put("2"), failingDelete(), put("the largest"), failingDelete(), put("3")]);
});

test("waiting calls on a leaderless key get the refusals that they would get one by one", async (context) => {
  const keys = await direct.createKeyspace(newName(), { protocol: "leaderless", shards: 1 });
  // These are the refusals of `value_bytes_max`, and of a user who may only write.
  const refusals: [string, (path: string, request: Buffer) => boolean][] = [
    ["nothing", () => false],
    ["too_large", (_, request) => request.includes("a large value")],
    ["permission_denied", (path) => path.endsWith("Get")],
  ];
  const steps = [
    (key: string, place: number) => keys.put(key, String(place)),
    (key: string) => keys.put(key, "a large value"),
    (key: string) => keys.get(key).then(String),
    (key: string) => keys.delete(key),
  ];
  const { call } = Endpoint.prototype;
  for (const [code, refuses] of refusals) {
    const repeats: Buffer[] = [];
    const refusing = context.mock.method(
      Endpoint.prototype,
      "call",
      function (this: Endpoint, attempt: Attempt, request: Buffer) {
        if (attempt.isRepeat) repeats.push(request);
        const isRefused = refuses(attempt.path, request);
        return isRefused
          ? Promise.reject(AtollError.from({ code, message: "refused" }))
          : call.call(this, attempt, request);
      },
    );
    // Each number stands for a put, and for a series of four steps that wait for it.
    const series = Array.from({ length: 4 ** 4 }, (_, number) => `0${number.toString(4).padStart(4, "0")}`);
    const begin = (key: string, digit: string, place: number) =>
      steps[Number(digit)]?.(key, place).catch((error) => error.code);
    // A leaderless delete has no id, so its repeat may have another result. Such a series runs again on new keys.
    const disturbed = new Set<string>();
    const compare = async (digits: string) => {
      for (let round = 0; round < ROUNDS_MAX; round++) {
        const name = `${code}/${digits}/${round}/`;
        const alone = [];
        for (const [place, digit] of [...digits].entries()) alone.push(await begin(`alone/${name}`, digit, place));
        const together = await Promise.all([...digits].map((digit, place) => begin(`together/${name}`, digit, place)));
        if (!repeats.some((it) => it.includes(name))) {
          assert.deepEqual(together, alone, `the steps ${digits} gave ${together}, and one by one ${alone}`);
          return;
        }
        disturbed.add(`alone/${name}`).add(`together/${name}`);
      }
      assert.fail(`the steps ${digits} had a repeat in each of ${ROUNDS_MAX} rounds`);
    };
    for (let at = 0; at < series.length; at += 16) await Promise.all(series.slice(at, at + 16).map(compare));
    refusing.mock.restore();
    const stored = async (prefix: string) => {
      const entries = (await Array.fromAsync(keys.scan({ prefix }))).filter((it) => !disturbed.has(String(it.key)));
      return entries.map((it) => `${it.key.subarray(prefix.length)} ${it.value}`).sort();
    };
    assert.deepEqual(await stored(`together/${code}/`), await stored(`alone/${code}/`));
  }
});

test("a full leaderless keyspace refuses each waiting put, and takes the delete behind them", async () => {
  const keys = await direct.createKeyspace(newName(), { protocol: "leaderless", shards: 1 });
  await keys.put("filler", LARGE);
  await run(ATOLL, ["keyspace", "quota", keys.name, "--bytes=1", "--endpoints", node]);
  const put = () => keys.put("probe", "", { timeoutMs: 500 }).catch((error) => error.code);
  await until(async () => (await put()) === "disk_full");
  const puts = ["1", "2", "3"].map((it) => keys.put("key", it, { timeoutMs: 500 }));
  const refusals = puts.map((it) => assert.rejects(it, AtollError));
  assert.equal(await keys.delete("key"), false);
  await Promise.all(refusals);
});

test("a call that follows others is not slow while they get their replies", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = db.keyspace();
  await keys.put("strict", "");
  await openStream(() => keys.get("warm"));
  using trips = new RoundTrips();
  // The response to the delete is held for longer than an attempt may take, with replies in its chain.
  trips.intercept = async ({ after }) => {
    const endsAt = performance.now() + 2500;
    if (after) await until(() => ((after.chain.repliedAt = performance.now() + 1000), performance.now() > endsAt));
  };
  await Promise.all([keys.put("chain", "1"), keys.delete("chain")]);
  const writes = trips.attempts.filter((it) => /Put$|Delete$/.test(it.path));
  assert.deepEqual(
    writes.map((it) => Boolean(it.after)),
    [false, true],
  );
});

test("reads in a batch end with their timeout while an earlier write is repeated", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = db.keyspace();
  await keys.put("strict", "");
  await openStream(() => keys.get("warm"));
  using trips = new RoundTrips();
  const failure = AtollError.from({ code: "no_leader", message: "no leader", retry: "now" });
  const first = keys.put("reads", "1");
  await setImmediate();
  trips.intercept = ({ path }) => {
    if (path.endsWith("Get")) throw SKIPPED;
    if (path.endsWith("Put")) throw failure;
  };
  const second = keys.put("reads", "2", { timeoutMs: Infinity });
  const reads = [1, 2].map(() => keys.get("reads", { timeoutMs: 500 }));
  await Promise.all(reads.map((it) => assert.rejects(it, { code: "deadline_exceeded", happened: "no" })));
  trips.intercept = undefined;
  await Promise.all([first, second]);
});

test("steady jobs of one name go together, and the last one stays", async (context) => {
  await using db = await cluster.connect();
  await keepStream(db);
  const stream = db.keyspace().stream(newName());
  await stream.create({ work: true });
  await steadily(context, (it) => stream.publishJob(String(it), { name: "debounced", delayMs: 600_000 }));
  const left = await Array.fromAsync(stream.read());
  assert.deepEqual(
    left.map((it) => [it.jobName, Number(it.body)]),
    [["debounced", COUNT]],
  );
  const own = (await guarded(db.keyspace())).stream(stream.name.stream);
  const results = Promise.all([own.cancelNamedJob("debounced"), own.publishJob("", { name: "debounced" })]);
  const [, streamId] = (await stream.info()).end.split("@");
  assert.deepEqual(await results, [
    { outcome: "done", id: `60@${streamId}` },
    { id: `61@${streamId}`, duplicate: false },
  ]);
});

test("calls that follow each other keep their results when their replies are lost", async () => {
  using proxy = await Proxy.start(node);
  proxy.passesCalls = true;
  await using db = await cluster.connect({ endpoints: proxy.address });
  await keepStream(db);
  const keys = db.keyspace();
  let responses = 0;
  proxy.dropsReplies = () => proxy.dropped === 0 && ++responses > 5;
  const calls = numbers.flatMap((it) => [keys.put("lost", String(it)).then(() => it), keys.get("lost").then(Number)]);
  assert.deepEqual(
    await Promise.all(calls),
    numbers.flatMap((it) => [it, it]),
  );
  assert.equal((await keys.entry("lost"))?.version, BigInt(COUNT));
});

/** A shard stores no reply of this size. */
const LARGE = "x".repeat(2000);
const BROKEN = AtollError.from({ code: "indeterminate", message: "broken", happened: "maybe", retry: "now" });

/**
 * Begins calls on "key" while a put of `LARGE` is in progress, so that they share the next message. When the node has
 * answered one of them, `lose` takes the place of that response. No later put gets its response before `meanwhile` has ended.
 * A slow put makes the client leave its stream. The calls then share no message, and the case runs again.
 */
async function withoutResponses(
  keys: Keyspace,
  begin: () => Promise<unknown>[],
  lose: (attempt: Attempt, response: Promise<Buffer>) => Promise<Buffer>,
  meanwhile?: () => Promise<unknown>,
) {
  for (let round = 0; round < ROUNDS_MAX; round++) {
    await keys.put("strict", "");
    await openStream(() => keys.get("warm"));
    using trips = new RoundTrips();
    const earlier = keys.put("key", LARGE);
    await setImmediate();
    const calls = begin();
    const firstAttempts = () =>
      trips.attempts.filter((it) => it.path.startsWith("/atoll.v1.Kv/") && !it.isRepeat).slice(1, 1 + calls.length);
    const isChained = () =>
      firstAttempts()
        .slice(1)
        .filter((it) => it.after).length ===
      calls.length - 1;
    trips.replace = (attempt, response) =>
      isChained() && firstAttempts().includes(attempt) ? lose(attempt, response) : undefined;
    const ended = earlier.then(() => setImmediate()).then(() => isChained() && meanwhile?.());
    trips.intercept = ({ path }, request) => path.endsWith("Put") && !request.includes(LARGE) && ended;
    const results = await Promise.all(calls.map((it) => it.catch((error) => error)));
    await ended;
    if (isChained()) return { results, paths: trips.attempts.map((it) => it.path) };
  }
  return assert.fail(`the calls have shared no message in ${ROUNDS_MAX} rounds`);
}

for (const [fate, lose] of [
  ["is lost", () => Promise.reject(BROKEN)],
  ["never comes", () => new Promise<never>(() => undefined)],
] as const) {
  test(`a get between writes finds the value at its place if its response ${fate}, and has no command id`, async () => {
    await using db = await cluster.connect();
    await keepStream(db);
    const keys = await db.createKeyspace(newName());
    const get = () => keys.get("key").then(String);
    const refused = () => keys.increment("key", 5, { max: 8 }).catch((error) => error.cause);
    const steps: [() => Promise<unknown>, unknown][] = [
      [get, LARGE],
      [() => keys.delete("key"), true],
      [get, "undefined"],
      [() => keys.delete("key"), false],
      [() => keys.increment("key", 5), 5n],
      [get, "5"],
      [refused, "out_of_bounds"],
      [() => keys.put("key", "7").then(() => "put"), "put"],
      [get, "7"],
      [refused, "out_of_bounds"],
      [get, "7"],
    ];
    const { results, paths } = await withoutResponses(keys, () => steps.map(([call]) => call()), lose);
    assert.deepEqual(
      results,
      steps.map(([, expected]) => expected),
    );
    assert.ok(!paths.includes("/atoll.v1.Kv/Txn"));
  });
}

test("a get without its response fails for the moment if the value at its place can't be read", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = await db.createKeyspace(newName());
  const ender = new AbortController();
  const atoll = (line: string) => run(ATOLL, [...line.split(" "), "--keyspace", keys.name, "--endpoints", node]);
  const hindrances: [RegExp, () => unknown, AbortSignal?][] = [
    [/has left the history/, () => atoll("put other 1").then(() => atoll("compact"))],
    [/revision of a later write on its key is unknown/, () => ender.abort(), ender.signal],
  ];
  for (const [message, hinder, signal] of hindrances) {
    const calls = () => [keys.get("key"), keys.put("key", "new", { signal })];
    const meanwhile = () => until(async () => (await atoll("get key")).stdout.startsWith("new")).then(hinder);
    const { results } = await withoutResponses(keys, calls, () => Promise.reject(BROKEN), meanwhile);
    assert.throws(
      () => {
        throw results[0];
      },
      { code: "unreachable", happened: "no", retry: "now", message },
    );
  }
});

test("a get without its response does not see a later put that is sent again as a leaderless one", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = await db.createKeyspace(newName());
  const refusal = AtollError.from({ code: "unsupported", cause: "leaderless", message: "no command ids" });
  const lose = ({ path }: Attempt) => Promise.reject(path.endsWith("Put") ? refusal : BROKEN);
  const { results } = await withoutResponses(keys, () => [keys.get("key"), keys.put("key", "new")], lose);
  assert.match(String(results[0]), /revision of a later write on its key is unknown/);
});

test("no write follows the unsent attempt of a get that is being repeated", () => {
  const queue = { last: undefined, calls: 0, bytes: 0, accepted: { valueBytes: 0 } };
  const turn = { key: "key", item: undefined, bytes: 0, send: () => [] };
  const limits = { deadline: Infinity, timeoutMs: Infinity, signal: undefined };
  const unsent = { depth: 1, stream: { accepts: () => true } } as unknown as SharedCall;
  const get = new Place(queue, { ...turn, isRead: true }, limits);
  get.offer(unsent);
  const put = new Place(queue, turn, limits);
  assert.equal(put.attemptToFollow(0), unsent);
  assert.equal(get.giveWay(), false);
  assert.equal(put.attemptToFollow(0), undefined);
});

test("a get takes its late response while a later put has not ended", async (context) => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = await db.createKeyspace(newName());
  const giveWay = context.mock.method(Place.prototype, "giveWay");
  const late = (_: Attempt, response: Promise<Buffer>) =>
    until(() => giveWay.mock.calls.some((it) => it.result)).then(() => response);
  let get: Promise<unknown>;
  const calls = () => [(get = keys.get("key").then(String)), keys.put("key", "new")];
  const { results } = await withoutResponses(keys, calls, late, () => Promise.allSettled([get]));
  assert.equal(results[0], LARGE);
});

test("a get without its response waits only for the first later write that takes effect", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = await db.createKeyspace(newName());
  let get: Promise<unknown>;
  const calls = () => [(get = keys.get("key").then(String)), keys.delete("key"), keys.put("key", "new")];
  const lose = () => Promise.reject(BROKEN);
  const { results } = await withoutResponses(keys, calls, lose, () => Promise.allSettled([get]));
  assert.deepEqual(results.slice(0, 2), [LARGE, true]);
});

test("a call that fails lets the calls that follow it go on", async () => {
  await using db = await cluster.connect();
  await keepStream(db);
  const keys = db.keyspace();
  const lease = await keys.lease();
  await lease.close();
  const codeOf = (call: Promise<unknown>) =>
    call.then(
      () => "ok",
      (error) => error.code,
    );
  const calls = [keys.put("goes on", "1"), keys.put("goes on", "2", { lease }), keys.increment("goes on")];
  assert.deepEqual(await Promise.all(calls.map(codeOf)), ["ok", "not_found", "ok"]);
  assert.equal(String(await keys.get("goes on")), "2");

  const leaderless = await db.createKeyspace(newName(), { protocol: "leaderless" });
  const results = numbers.flatMap((it) => [
    leaderless.put("k", String(it)).then(() => it),
    leaderless.get("k").then(Number),
  ]);
  assert.deepEqual(
    await Promise.all(results),
    numbers.flatMap((it) => [it, it]),
  );
});

test("the timeout of a call that waits counts from the call", async (context) => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address, timeoutMs: 600_000 });
  const keys = db.keyspace();
  const now = performance.now.bind(performance);
  let skipped = 0;
  context.mock.method(performance, "now", () => now() + skipped);
  // Each put takes 250 s by the client's clock.
  proxy.drops = () => ((skipped += 250_000), false);
  // Puts with different TTLs form no series.
  const put = (number: number) => keys.put("late", String(number), { ttlMs: number * 600_000 });
  const puts = await Promise.allSettled(numbers.slice(0, 5).map(put));
  const outcomes = puts.map((it) => (it.status === "fulfilled" ? "ok" : `${it.reason.code} ${it.reason.happened}`));
  assert.deepEqual(outcomes, ["ok", "ok", "ok", "deadline_exceeded no", "deadline_exceeded no"]);
});

test("a call in a batch ends with its own signal, and the others go on", async () => {
  const stream = direct.keyspace().stream(newName());
  await stream.create({ work: true, maxMessages: 1 });
  const ender = new AbortController();
  const first = stream.publish("1", { key: "k" });
  const aborted = stream.publish("2", { key: "k", signal: ender.signal });
  const last = stream.publish("3", { key: "k" });
  await first;
  ender.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  await stream.cancelJob("1");
  await last;
  assert.deepEqual(
    (await Array.fromAsync(stream.read())).map((it) => String(it.body)),
    ["3"],
  );
});

test("what waits for one key has a bound", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  proxy.isFrozen = true;
  const ender = new AbortController();
  const put = (key: string) => db.keyspace().put(key, Buffer.alloc(6 << 20), { signal: ender.signal });
  const waiting = Promise.allSettled(Array.from({ length: 42 }, () => put("full")));
  const message = /42 calls with \d+ bytes wait for its key, limit 100000 calls and 268435456 bytes/;
  await assert.rejects(put("full"), { code: "overloaded", happened: "no", retry: "now", message });
  ender.abort();
  assert.ok((await waiting).every((it) => it.status === "rejected" && it.reason.name === "AbortError"));
});
