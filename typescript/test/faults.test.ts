import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { AtollError, type Client, connect, type Transaction } from "atoll-client";

import { AcquireRequest, ClusterStatusResponse } from "../dist/cjs/generated/atoll/v1/atoll.js";
import { ATOLL, Cluster, newName, next, run, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;

async function newStream(db: Client) {
  const stream = db.keyspace().stream(newName());
  await stream.create({ work: true });
  return stream;
}

test("a cluster from before the previous release is refused", async () => {
  using proxy = await Proxy.start(node);
  const connectTo = (format: number) => {
    const status = ClusterStatusResponse.create({ nodes: [{ format }] });
    proxy.answers.set("Admin/ListKeyspaces", new Uint8Array());
    proxy.answers.set("Admin/ClusterStatus", ClusterStatusResponse.encode(status).finish());
    return connect(proxy.address);
  };
  await assert.rejects(connectTo(6), { code: "unsupported", message: /has format 6.*upgrade the cluster/ });
  await (await connectTo(7)).close();
});

test("a runner that needs more than the previous release is refused with advice", async () => {
  using proxy = await Proxy.start(node);
  const status = ClusterStatusResponse.create({ nodes: [{ format: 7 }] });
  proxy.answers.set("Admin/ClusterStatus", ClusterStatusResponse.encode(status).finish());
  using trips = new RoundTrips();
  trips.intercept = (attempt) => {
    // A node of that release names no cluster, and finds no stream in a call for several queues.
    attempt.onCluster = undefined;
    if (attempt.path.endsWith("Fetch")) throw AtollError.from({ code: "not_found", message: "no such stream" });
  };
  await using db = await connect(proxy.address);
  const queues = [db.keyspace().stream("a"), db.keyspace().stream("b")];
  const nothing = () => undefined;
  await assert.rejects(db.work(queues, nothing), { code: "unsupported", message: /several queues.*upgrade/ });
  await assert.rejects(db.work(queues, nothing, { onDead: nothing }), { message: /run atoll cluster upgrade/ });
});

test("a client stays with the cluster that it met first", async () => {
  await using own = await Cluster.start(1);
  await using db = await own.connect({ endpoints: [...own.endpoints, node] });
  const key = newName();
  await db.keyspace().put(key, "own");
  await own[Symbol.asyncDispose]();
  await assert.rejects(db.keyspace().put(key, "other", { timeoutMs: 2000 }));
  assert.equal(await direct.keyspace().get(key), undefined);
});

test("a program starts without a majority, and uses a leaderless keyspace", async () => {
  await using own = await Cluster.start(3);
  await using earlier = await own.connect();
  await earlier.createKeyspace("carts", { protocol: "leaderless", shards: 1 });
  await earlier.keyspace("carts", { copies: "all" }).put("ann", "apple");
  await own.stop(2);
  await own.stop(3);
  await using db = await own.connect({ endpoints: own.endpoints[0] });
  assert.equal(String(await db.keyspace("carts").get("ann")), "apple");
  assert.deepEqual(await db.keyspace("carts").putCopies("ann", "pear"), { copies: 1, replicas: 3, hasQuorum: false });
});

test("no write is applied twice when every other answer is lost", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const counts = new Map<string, number>();
  proxy.drops = (method) => {
    counts.set(method, (counts.get(method) ?? 0) + 1);
    return (counts.get(method) ?? 0) % 2 === 1;
  };
  const keys = await db.createKeyspace(newName(), { splitKeys: ["m"] });
  await keys.put("a", "");
  assert.equal((await keys.entry("a"))?.version, 1n);
  assert.equal(await keys.delete("a"), true);
  const stream = await newStream(db);
  assert.equal((await stream.publish("first")).duplicate, false);
  await using held = await keys.lock("lock");
  await db.transaction(async (tx) => {
    tx.guardedBy(held);
    tx.put(keys, "z", `${(await tx.get(keys, "z")) ?? ""}x`);
    tx.publish(stream, "second");
  });
  assert.equal((await keys.get("z"))?.toString(), "x");
  assert.equal((await Array.fromAsync(stream.read())).length, 2);
  await using worker = await stream.consume("c", { ttlMs: 4000, tries: 0 });
  await (await next(worker)).ack();
  await (await next(worker)).ack();
  assert.equal((await stream.info()).messages, 0n);
  assert.ok(proxy.dropped >= 10);
});

test("a write without an answer is reported as maybe, also after a later refusal", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  proxy.drops = () => true;
  await assert.rejects(db.keyspace().put("a", "", { timeoutMs: 300 }), { happened: "maybe" });
  await assert.rejects(db.keyspace().get("a", { timeoutMs: 300 }), { happened: "no" });
  // A late answer to one of those calls must not be the one that is dropped.
  using fresh = await Proxy.start(node);
  await using other = await cluster.connect({ endpoints: fresh.address });
  fresh.drops = () => fresh.dropped === 0;
  await assert.rejects(other.keyspace("nowhere").put("a", ""), { code: "not_found", happened: "maybe" });
});

test("a refused guard settles the earlier attempts of a transaction, but not those of a put", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const held = await direct.keyspace().lock(newName());
  await held.release();
  const keys = db.keyspace().guardedBy(held);
  proxy.drops = () => proxy.dropped === 0;
  await assert.rejects(keys.put("a", ""), { cause: "lock_lost", happened: "maybe" });
  proxy.dropped = 0;
  const refused = db.transaction((tx) => tx.put(keys, "a", ""));
  await assert.rejects(refused, { cause: "lock_lost", happened: "no" });
});

test("a guarded publish whose answer is lost returns its offset", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  await using held = await direct.keyspace().lock(newName());
  const stream = db.keyspace().guardedBy(held).stream(newName());
  await stream.create();
  proxy.drops = () => proxy.dropped === 0;
  assert.equal((await stream.publish("once")).offset, 1n);
  assert.equal((await stream.info()).messages, 1n);
});

test("a call that gives up its turn lets no later call overtake a retry", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const keys = db.keyspace();
  proxy.drops = (method) => method === "Kv/Delete";
  const first = keys.delete("turn");
  const second = keys.put("turn", "second", { timeoutMs: 1 });
  const third = keys.put("turn", "third");
  await assert.rejects(second, { code: "deadline_exceeded", happened: "no" });
  await keys.put("another", "");
  assert.equal(await direct.keyspace().get("turn"), undefined);
  proxy.drops = () => false;
  await Promise.all([first, third]);
});

test("leaving a worker's loop does not fail a message whose ack is in progress", async (context) => {
  const stream = await newStream(direct);
  await stream.publish("17");
  const worker = await stream.consume("c");
  const job = await next(worker);
  const nak = context.mock.method(job, "nak");
  await Promise.all([job.ack(), worker.return()]);
  assert.equal(nak.mock.callCount(), 0);
});

test("a message whose transaction is aborted between two tries is not kept for good", async (context) => {
  const stream = await newStream(direct);
  await stream.publish("17");
  await using worker = await stream.consume("c", { ttlMs: 2000 });
  const job = await next(worker);
  const controller = new AbortController();
  const spoiled = async (tx: Transaction) => {
    await tx.get("default", "spoiled");
    await direct.keyspace().put("spoiled", "");
    tx.ack(job);
    // The pause before the next try is the next use of a random number.
    context.mock.method(Math, "random", () => (controller.abort(), 0), { times: 1 });
  };
  await assert.rejects(direct.transaction(spoiled, { signal: controller.signal }), { name: "AbortError" });
  await until(async () => (await stream.info()).consumers[0]?.failures);
});

test("a forgotten client id is replaced, unless an earlier attempt may have been applied", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const keys = db.keyspace();
  let calls = 0;
  proxy.expires = () => ++calls === 1;
  await keys.put("expired", "");
  proxy.drops = () => true;
  proxy.expires = () => proxy.dropped > 0;
  await assert.rejects(keys.put("expired", ""), { code: "session_expired", happened: "maybe" });
  assert.equal((await direct.keyspace().entry("expired"))?.version, 2n);
});

test("a write that waits for its answer is not overtaken by 1,024 others of its client id", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  await direct.keyspace().put("slow", "");
  proxy.drops = (method) => method === "Kv/Delete";
  const deleted = db.keyspace().delete("slow");
  await Promise.all(Array.from({ length: 1100 }, () => db.keyspace().put("fast", "")));
  proxy.drops = () => false;
  assert.equal(await deleted, true);
});

test("calls, watches, readers and subscriptions leave a frozen node", async () => {
  using proxy = await Proxy.start(node);
  const clients = await Promise.all([1, 2].map(() => cluster.connect({ endpoints: [proxy.address, node] })));
  await using caller = clients[0] as Client;
  await using listener = clients[1] as Client;
  const name = newName();
  const stream = direct.keyspace().stream(name);
  await stream.create();
  let losses = 0;
  const subscription = await listener.subscribe("news", { onLost: () => losses++ });
  const watch = await listener.keyspace().watch("frozen");
  const reader = listener.keyspace().stream(name).read({ follow: true });
  await Promise.all([caller.keyspace().put("frozen", "before"), stream.publish("before")]);
  await Promise.all([next(watch), next(reader)]);
  proxy.isFrozen = true;
  const [event, message] = await Promise.all([
    next(watch),
    next(reader),
    caller.keyspace().put("frozen", "after"),
    stream.publish("after"),
  ]);
  assert.deepEqual([event.value?.toString(), message.body.toString()], ["after", "after"]);
  await until(() => losses > 0);
  await direct.publish("news", "after");
  assert.equal((await next(subscription)).body.toString(), "after");
});

test("a holder that reaches no node gives up its lock before another gets it", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const held = await db.keyspace().lock("cut", { ttlMs: 2000 });
  const lost = held.signal.aborted || once(held.signal, "abort");
  proxy.isFrozen = true;
  await using successor = await direct.keyspace().lock("cut");
  assert.equal(held.validFor, 0);
  await lost;
  assert.ok(successor.token > held.token);
  proxy.isFrozen = false;
});

test("a waiter whose session ends joins the queue again", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const atoll = (line: string) => run(ATOLL, `${line} --endpoints ${node}`.split(" "));
  const first = await direct.keyspace().lock("queue");
  const waiting = db.keyspace().lock("queue");
  await until(async () => /"waiting": ?1\b/.test((await atoll("lock queue --show --output=json")).stdout));
  const { session } = AcquireRequest.decode(proxy.requests.get("Coordination/Acquire") as Buffer);
  await atoll(`lease revoke ${session}`);
  await first.release();
  await using second = await waiting;
  assert.ok(second.token > first.token);
});

test("a message whose ack has failed is not kept for good", async () => {
  const stream = await newStream(direct);
  await stream.publish("17");
  await using worker = await stream.consume("c", { ttlMs: 2000 });
  await assert.rejects((await next(worker)).ack({ signal: AbortSignal.abort() }));
  assert.ok((await next(worker)).failures > 0);
});

test("a worker keeps its message, and a holder its lock, while their node is killed", async () => {
  await using three = await Cluster.start(3);
  await using db = await three.connect();
  const stream = await newStream(db);
  await stream.publish("17");
  const ttlMs = 10_000;
  await using held = await db.keyspace().lock("kept", { ttlMs });
  await using worker = await stream.consume("c", { ttlMs });
  const job = await next(worker);
  await three.stop(1);
  // A worker that did not continue at another node would expire before this key.
  await db.keyspace().put("later", "", { ttlMs: ttlMs + 2000 });
  await until(async () => !(await db.keyspace().get("later")));
  assert.ok(held.validFor > 0);
  await job.ack();
  const [consumer] = (await stream.info()).consumers;
  assert.deepEqual([consumer?.failures, consumer?.workers], [0n, 1n]);

  const unreachable = connect({ endpoints: three.endpoints.slice(0, 1), timeoutMs: 200 });
  await assert.rejects(unreachable, (error: AtollError) => error.happened === "no" && error.retry === "now");
});

test("calls on one key are sent together, and each has its own result", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  const stream = await newStream(db);
  let calls = 0;
  proxy.drops = () => ++calls === 2;
  const numbers = Array.from({ length: 300 }, (_, index) => BigInt(index + 1));
  assert.deepEqual(
    await Promise.all(numbers.map(async () => (await stream.publish("", { key: "k" })).offset)),
    numbers,
  );
  assert.ok(calls < numbers.length);
  const offsets = (all: object[]) =>
    Promise.all(
      all.map((it) =>
        stream.publish("", { key: "k", ...it }).then(
          ({ offset }) => offset,
          (error) => error.code,
        ),
      ),
    );
  assert.deepEqual(await offsets([{}, { id: "a" }, { id: "a" }]), [301n, 302n, 302n]);
  assert.deepEqual(await offsets([{}, {}, { delayMs: 1e12 }, {}]), [303n, 304n, "invalid_argument", 305n]);

  const keys = db.keyspace();
  const count = () => Promise.all(numbers.map(() => keys.increment("burst")));
  assert.deepEqual(await Promise.all([count(), keys.delete("burst"), count()]), [numbers, true, numbers]);
});

test("a stream takes those messages of a batch for which it has room", async () => {
  const stream = direct.keyspace().stream(newName());
  await stream.create({ work: true, maxMessages: 3 });
  const ender = new AbortController();
  const publish = () => stream.publish("", { key: "k", signal: ender.signal });
  const fitting = [publish(), publish(), publish()];
  const refused = assert.rejects(publish());
  await Promise.all(fitting);
  ender.abort();
  await refused;
});

test("the start of a watch ends at its timeout", async () => {
  using proxy = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: proxy.address });
  proxy.isFrozen = true;
  const watch = db.keyspace().watch("a", { timeoutMs: 1 });
  await assert.rejects(watch, { code: "deadline_exceeded", happened: "no" });
});

test("calls that fail at every node move no other calls", async () => {
  using first = await Proxy.start(node);
  using second = await Proxy.start(node);
  first.lacksLeader = (method) => method === "Kv/Delete";
  second.lacksLeader = () => true;
  await using db = await cluster.connect({ endpoints: [first.address, second.address] });
  using trips = new RoundTrips();
  const ender = new AbortController();
  const stuck = assert.rejects(db.keyspace("stuck").delete("a", { signal: ender.signal }));
  while ((second.counts.get("Kv/Delete") ?? 0) < 4) await db.keyspace().put("healthy", "");
  ender.abort();
  await stuck;
  assert.equal(trips.firstEndpoints.size, 1);
});

for (const [outcome, keyspace] of Object.entries({ succeeds: "default", "is refused for good": "nowhere" })) {
  test(`all calls move to the node where a repeat ${outcome}`, async () => {
    using first = await Proxy.start(node);
    await using db = await cluster.connect({ endpoints: [first.address, node] });
    first.lacksLeader = () => true;
    using trips = new RoundTrips();
    await Promise.allSettled([db.keyspace(keyspace).get("a")]);
    await db.keyspace().put("moved", "");
    assert.equal(trips.firstEndpoints.size, 2);
  });
}

test("calls that have no time for a repeat still leave a node without a leader", async () => {
  using first = await Proxy.start(node);
  await using db = await cluster.connect({ endpoints: [first.address, node] });
  first.lacksLeader = () => true;
  // A purge gets no repeat beside a slow attempt, and this timeout leaves no time for one after a failure.
  const stream = db.keyspace().stream("none");
  const purge = () => stream.purgeJobs({ timeoutMs: 45 }).catch((error) => error.code);
  await until(async () => (await purge()) === "not_found");
});
