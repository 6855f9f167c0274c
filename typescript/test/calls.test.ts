// The stream of calls: what a node does with it, and when the package uses it.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer, type Socket } from "node:net";
import { pipeline } from "node:stream";
import { test } from "node:test";

import { status } from "@grpc/grpc-js";
import { AtollError } from "atoll-client";

import {
  Failure,
  Failure_Happened,
  GetRequest,
  IncrementRequest,
  PutRequest,
} from "../dist/cjs/generated/atoll/v1/atoll.js";
import { StreamFetchRequest, StreamFetchResponse } from "../dist/cjs/generated/atoll/v1/streams.js";
import { ATOLL, Cluster, newName, next, PATIENCE_MS, run, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { type RawCall, RawCalls } from "./raw-calls.ts";
import { openStream, RoundTrips } from "./round-trips.ts";

const { cluster, db: direct } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;

const put = (key: string, keyspace = ""): RawCall => ({
  method: "Kv/Put",
  request: PutRequest.encode(PutRequest.create({ keyspace, key: Buffer.from(key) })),
});

/** A call of a new worker that waits for hours. */
async function longFetch(calls: RawCalls, db = direct): Promise<() => Promise<RawCall>> {
  const stream = newName();
  await db.keyspace().stream(stream).create({ work: true });
  const join = { stream: Buffer.from(stream), consumer: Buffer.from("c"), ttlMs: 86_400_000n };
  const request = (worker: string) => StreamFetchRequest.encode(StreamFetchRequest.fromPartial({ join, worker }));
  // Each call gets its own worker, because a worker's second call ends the wait of its first.
  return async () => {
    const { worker } = StreamFetchResponse.decode(await calls.callAlone("Streams/Fetch", request("")));
    return { method: "Streams/Fetch", request: request(worker) };
  };
}

test("a call follows one that has succeeded or was refused for good, and is skipped after any other", async () => {
  using calls = new RawCalls(node);
  const beyondBound = IncrementRequest.encode(IncrementRequest.create({ key: Buffer.from("n"), max: 0n }));
  const chain = [put("a"), { method: "Kv/Increment", request: beyondBound }, put("b"), put("c", "nowhere"), put("d")];
  const outcomes = await calls.outcomes([...chain.map((it, index) => ({ ...it, after: BigInt(index) })), put("e")]);
  assert.deepEqual(outcomes, ["ok", "precondition_failed", "ok", "not_found", "skipped", "ok"]);
  assert.equal(await direct.keyspace().get("d"), undefined);
});

test("a call that waits delays no other, and ends with its timeout or its cancel", async () => {
  using calls = new RawCalls(node);
  const fetch = await longFetch(calls);
  const waiting = calls.outcomes([await fetch()]);
  assert.deepEqual(await calls.outcomes([put("a")]), ["ok"]);
  assert.match(String(await calls.outcomes([{ ...(await fetch()), timeoutMs: 100 }])), /^(ok|deadline_exceeded)$/);
  calls.cancel(1n);
  assert.deepEqual(await waiting, ["indeterminate"]);
});

test("a call does not begin if its timeout has passed behind another", async () => {
  using calls = new RawCalls(node);
  const join = { stream: Buffer.from(newName()), consumer: Buffer.from("c") };
  await direct.keyspace().stream(join.stream).create({ work: true });
  const request = (worker: string) =>
    StreamFetchRequest.encode(StreamFetchRequest.fromPartial({ join, worker, waitMs: 50n }));
  const { worker } = StreamFetchResponse.decode(await calls.callAlone("Streams/Fetch", request("")));
  const chain = [
    { method: "Streams/Fetch", request: request(worker) },
    { ...put("late"), after: 1n, timeoutMs: 10 },
  ];
  assert.deepEqual(await calls.outcomes(chain), ["ok", "skipped"]);
});

test("calls that follow another are skipped at once if the node has no memory for them", async () => {
  await using own = await Cluster.start(1);
  await using db = await own.connect();
  using calls = new RawCalls(own.endpoints.join());
  const fetch = await longFetch(calls, db);
  const value = Buffer.alloc(1_000_000);
  const large = { method: "Kv/Put", request: PutRequest.encode(PutRequest.create({ key: Buffer.from("a"), value })) };
  const encoded = large.request.finish();
  for (let after = 1n; !calls.replies.some((it) => it.skipped); after += 3n) {
    assert.ok(after < 1500n, "the node has taken 500 MB");
    calls.outcomes([await fetch(), { ...large, request: large.request.raw(encoded), after }]).catch(() => undefined);
    await calls.outcomes([put("a")]);
  }
});

test("a connection has a limited number of streams", async () => {
  await using own = await Cluster.start(1);
  // The clients of one process share their connection.
  const streams = Array.from({ length: 17 }, () => new RawCalls(own.endpoints.join()));
  const outcomes = await Promise.allSettled(streams.map((it) => it.outcomes([put("a")])));
  const refusals = outcomes.flatMap((it) => (it.status === "rejected" ? [it.reason.details] : []));
  assert.match(refusals.join(), /^stream refused: too many are open on this connection, limit 16[^,]*$/);
  streams.forEach((it) => it[Symbol.dispose]());
});

test("a bad call fails alone, and a bad request ends its stream", async () => {
  using calls = new RawCalls(node);
  const garbled = { method: "Kv/Get", request: GetRequest.encode(GetRequest.create()).uint32(0xff) };
  const outcomes = await calls.outcomes([garbled, { method: "Kv/Nothing" }, { method: "\n".repeat(5000) }, put("a")]);
  assert.deepEqual(outcomes, ["internal", "unsupported", "unsupported", "ok"]);
  const requests: [RawCall[], RegExp][] = [
    [Array.from({ length: 1025 }, () => put("a")), /1025 calls, limit 1024/],
    [[put("a"), { ...put("a"), id: 1n }], /the id 1 is 0 or in use/],
    [[{ ...put("a"), after: 7n }], /call 1 can't follow call 7/],
    [[put("a".repeat(1 << 20))], /too large/],
  ];
  for (const [request, details] of requests) {
    using refused = new RawCalls(node);
    await assert.rejects(refused.outcomes(request), { details });
  }
  calls.cancel(...Array.from({ length: 1025 }, () => 1n));
  assert.match((await calls.ended).details, /1025 cancels, limit 1024/);
});

test("the calls of a stream count against quotas, and have records", async () => {
  const { name } = await direct.createKeyspace(newName());
  await run(ATOLL, ["keyspace", "quota", name, "--rate=1", "--endpoints", node]);
  using calls = new RawCalls(node);
  const flood = () => Array.from({ length: 200 }, () => ({ ...put("a", name), timeoutMs: 200 }));
  await until(async () => (await calls.outcomes(flood())).includes("overloaded"));
  const metrics = await (await fetch(`http://${node}/metrics`)).text();
  assert.match(metrics, /^atoll_.*Kv\.Put/m);
});

test("a node that stops answers the calls that have begun, and then ends their stream", async () => {
  const own = await Cluster.start(1);
  await using db = await own.connect();
  using calls = new RawCalls(own.endpoints.join());
  const fetch = await longFetch(calls, db);
  const waiting = calls.outcomes([await fetch()]);
  await calls.outcomes([put("a")]);
  await own[Symbol.asyncDispose]();
  assert.deepEqual(await waiting, ["shutting_down"]);
  const { code, metadata } = await calls.ended;
  assert.equal(code, status.UNAVAILABLE);
  // A gRPC library may drop the last replies.
  assert.equal(Failure.decode(metadata.get("atoll-failure-bin")[0] as Buffer).happened, Failure_Happened.MAYBE);
});

test("a write whose reply is lost with its stream is applied once, and reported as maybe after a refusal", async () => {
  const cases = ["default", "nowhere"].flatMap((keyspace) =>
    [false, true].map((endsAsStopping) => ({ keyspace, endsAsStopping })),
  );
  for (const { keyspace, endsAsStopping } of cases) {
    using proxy = await Proxy.start(node);
    proxy.endsAsStopping = endsAsStopping;
    proxy.passesCalls = true;
    await using db = await cluster.connect({ endpoints: proxy.address });
    const key = newName();
    const increment = () =>
      db
        .keyspace(keyspace)
        .increment(key)
        .catch((error) => error.happened);
    for (let count = 1n; proxy.dropped === 0; count++) {
      proxy.dropsReplies = () => false;
      await openStream(() => db.keyspace().get("warm"));
      proxy.dropsReplies = () => true;
      const result = await increment();
      assert.equal(result, keyspace === "default" ? count : proxy.dropped > 0 ? "maybe" : "no");
    }
  }
});

test("calls in a stream leave a frozen node", async () => {
  using proxy = await Proxy.start(node);
  proxy.passesCalls = true;
  await using db = await cluster.connect({ endpoints: [proxy.address, node] });
  await openStream(() => db.keyspace().get("warm"));
  proxy.isFrozen = true;
  const keys = db.keyspace();
  await Promise.all(["1", "2", "3"].map((it) => keys.put("frozen", it)));
  assert.deepEqual([String(await keys.get("frozen")), (await keys.entry("frozen"))?.version], ["3", 3n]);
});

test("behind a proxy that can't stream, each call goes alone", async () => {
  using proxy = await Proxy.start(node);
  proxy.passesCalls = true;
  proxy.buffered.add("Calls/Open");
  await using db = await cluster.connect({ endpoints: proxy.address });
  using trips = new RoundTrips();
  const calls = () => Promise.all(Array.from({ length: 10 }, () => db.keyspace().get("a")));
  await until(() => calls().then(() => proxy.counts.has("Calls/Open")));
  await calls();
  assert.ok(trips.attempts.every((it) => !it.shared));
});

test("an open stream does not keep a process alive", async () => {
  const program = `const db = await (await import("atoll-client")).connect("${node}");
    for (let n = 0; n < 300; n++) await db.keyspace().get("a");`;
  await run(process.execPath, ["--input-type=module", "--eval", program], { timeout: PATIENCE_MS });
});

test("an ack and the call for the next job are sent together", async () => {
  const keys = await direct.createKeyspace(newName());
  const stream = keys.stream("jobs");
  await stream.create({ work: true });
  const jobs = 50;
  for (const style of ["consume", "work"]) {
    await Promise.all(Array.from({ length: jobs }, () => stream.publish("")));
    await using db = await cluster.connect();
    const own = db.keyspace(keys.name).stream("jobs");
    using trips = new RoundTrips();
    if (style === "work") {
      let left = jobs;
      const runner = await own.work(() => void (--left === 0 && runner.stop()), { consumer: "c" });
      await runner.wait();
    } else {
      await using worker = await own.consume("c");
      for (let left = jobs; left > 0; left--) await (await next(worker)).ack();
    }
    // The reply to an ack may come before or after the next job, but each ack has a call for a job beside it.
    const paths = trips.attempts.map((it) => it.path.replace(/.*\//, "")).join();
    assert.ok(paths.split("Transact,Fetch").length >= jobs / 2, paths);
  }
});

test("a node reports a job to its shard even if the worker makes no further call", async () => {
  const stream = direct.keyspace().stream(newName());
  await stream.create({ work: true });
  await stream.publish("17");
  using calls = new RawCalls(node);
  const join = { stream: stream.name.stream, consumer: Buffer.from("c"), ttlMs: 86_400_000n, holdMs: 1n };
  const fetch = async (worker: string) => {
    const request = StreamFetchRequest.fromPartial({ join, worker, reportLater: true });
    return StreamFetchResponse.decode(await calls.callAlone("Streams/Fetch", StreamFetchRequest.encode(request)));
  };
  const { deliveries, unreported } = await fetch((await fetch("")).worker);
  assert.deepEqual([deliveries.length, unreported], [1, true]);
  // A hold begins only with the report.
  await until(async () => (await stream.info()).consumers[0]?.failures);
});

for (const old of ["refuses", "is silent"]) {
  test(`a client finds a node under a new address, if the old one ${old}`, async (context) => {
    const sockets: Socket[] = [];
    const forward = (caller: Socket) => {
      sockets.push(caller);
      pipeline(caller, createConnection(Number(node.split(":")[1]), "127.0.0.1"), caller, () => undefined);
    };
    const before = createServer(forward).listen(0, "127.0.0.2");
    await once(before, "listening");
    const { port } = before.address() as AddressInfo;
    const after = createServer(forward).listen(port, "127.0.0.3");
    context.after(() => [sockets.forEach((it) => it.destroy()), before.close(), after.close()]);
    let address = "127.0.0.2";
    let lookups = 0;
    context.mock.method(dns.promises, "lookup", async () => (lookups++, [{ address, family: 4 }]));
    // grpc-js by itself takes 30 s.
    await using db = await cluster.connect({ endpoints: `db.invalid:${port}`, timeoutMs: 25_000 });
    if (old === "refuses") {
      before.close();
      sockets.forEach((it) => it.destroy());
    } else {
      sockets.forEach((it) => it.unpipe().pause());
    }
    const seen = lookups;
    const put = db.keyspace().put("moved", "");
    if (old === "refuses") await until(() => lookups > seen);
    address = "127.0.0.3";
    await put;
  });
}

test("a client reaches a node whose name takes long to resolve", async (context) => {
  const port = node.split(":")[1];
  // The lookup outlasts the time after which the client replaces a silent channel.
  const answer = Promise.withResolvers<undefined>();
  const lookup = context.mock.method(dns.promises, "lookup", async () => {
    await answer.promise;
    return [{ address: "127.0.0.1", family: 4 }];
  });
  using trips = new RoundTrips();
  const began = performance.now();
  trips.intercept = () => {
    if (performance.now() - began > 3000) answer.resolve(undefined);
    return Promise.resolve();
  };
  await using db = await cluster.connect({ endpoints: `db.invalid:${port}` });
  await db.keyspace().put("slow name", "");
  assert.equal(lookup.mock.callCount(), 1);
});

test("a stream outlasts the failures of some of its calls", async () => {
  await using db = await cluster.connect();
  const keys = db.keyspace();
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  await using _worker = await stream.consume("idle");
  await openStream(() => keys.get("warm"));
  using trips = new RoundTrips();
  const failure = AtollError.from({ code: "no_leader", message: "no leader", retry: "now" });
  // The put fails once, after another call has succeeded.
  trips.intercept = async (attempt) => {
    if (!attempt.path.endsWith("Put")) return;
    trips.intercept = undefined;
    await keys.get("healthy");
    throw failure;
  };
  await keys.put("unavailable", "");
  await keys.get("healthy");
  const used = trips.attempts.filter((it) => !it.path.endsWith("Fetch")).map((it) => it.shared?.stream);
  assert.ok(used[0]);
  assert.deepEqual(
    used.map((it) => it === used[0]),
    [true, true, false, true],
  );
});

test("a lock counts a suspend of its machine", async (context) => {
  await using held = await direct.keyspace().lock(newName(), { ttlMs: 600_000 });
  const lost = once(held.signal, "abort");
  const now = Date.now;
  // Only the wall clock runs during a suspend.
  context.mock.method(Date, "now", () => now() + 600_000);
  await lost;
  assert.equal(held.validFor, 0);
});
