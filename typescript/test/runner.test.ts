import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Worker } from "node:worker_threads";

import { AtollError, type Job, NeverRetry, RetryLater, type Stream, type Transaction } from "atoll-client";

import { ATOLL, Cluster, newName, next, run, until } from "./cluster.ts";
import { Proxy } from "./proxy.ts";
import { RoundTrips } from "./round-trips.ts";

const { cluster, db } = await Cluster.shared(1);
const [node = ""] = cluster.endpoints;
const quiet = { onError: () => undefined };

async function newQueue(...bodies: string[]): Promise<Stream> {
  const stream = db.keyspace().stream(newName());
  await stream.create({ work: true });
  await Promise.all(bodies.map((body) => stream.publish(body, { key: "k" })));
  return stream;
}

function gate() {
  const { promise, resolve } = Promise.withResolvers<undefined>();
  return { opened: promise, open: () => resolve(undefined) };
}

const aborted = (job: Job) => job.signal.aborted || once(job.signal, "abort");
const isEmpty = async (stream: Stream) => (await stream.info()).messages === 0n;
const failuresOf = async (stream: Stream) => (await stream.info()).consumers[0]?.failures;

async function lastErrors(stream: Stream, count: number) {
  await until(async () => (await stream.countJobs("workers")).dead === BigInt(count));
  return (await stream.listJobs("workers", "dead")).jobs.map((it) => it.lastError);
}

test("a runner has up to its concurrency of handlers, and acknowledges their jobs", async () => {
  const stream = await newQueue(..."abcdefgh");
  const { opened, open } = gate();
  const begun: string[] = [];
  await using _runner = await stream.work((job) => (begun.push(String(job.body)), opened), { concurrency: 3 });
  await until(() => begun.length === 3);
  assert.equal((await stream.countJobs("workers")).waiting, 5n);
  open();
  await until(() => isEmpty(stream));
  assert.deepEqual(begun, [..."abcdefgh"]);
});

test("an exception fails its job with all its causes, and is reported", async () => {
  const circular = new Error("outer");
  circular.cause = new Error("inner", { cause: circular });
  const refused = new AggregateError(["::1", "127.0.0.1"].map((it) => new Error(`connect ECONNREFUSED ${it}`)));
  const thrown = [
    new Error("not sent", { cause: refused }),
    circular,
    new Error("x".repeat(5000), { cause: "why" }),
    17,
  ];
  const stream = await newQueue("0", "1", "2", "3");
  const reported: unknown[] = [];
  const onError = (error: unknown, job?: Job) => reported.push([error, job?.id]);
  await using _runner = await stream.work((job) => Promise.reject(thrown[Number(job.body)]), { tries: 1, onError });
  assert.deepEqual(await lastErrors(stream, 4), [
    "Error: not sent; cause: AggregateError; cause: Error: connect ECONNREFUSED ::1; cause: Error: connect ECONNREFUSED 127.0.0.1",
    "Error: outer; cause: Error: inner",
    `Error: ${"x".repeat(505)}; cause: why`,
    "17",
  ]);
  const [, streamId] = (await stream.info()).end.split("@");
  assert.deepEqual(
    reported,
    thrown.map((it, index) => [it, `${index + 1}@${streamId}`]),
  );
});

test("a handler can say that its job is never to be retried, or is to come again later", async () => {
  const stream = await newQueue("never", "later", "soon");
  const dueAt = new Date(Date.now() + 300 * 86_400_000);
  const soon: number[] = [];
  const handler = (job: Job) => {
    if (String(job.body) === "never") throw new NeverRetry("no such user", { cause: new Error("404") });
    if (String(job.body) === "later") throw new RetryLater(dueAt);
    if (soon.push(job.failures) < 3) throw new RetryLater(1);
  };
  await using _runner = await stream.work(handler, quiet);
  assert.deepEqual(await lastErrors(stream, 1), ["NeverRetry: no such user; cause: Error: 404"]);
  await until(async () => (await stream.info()).messages === 1n);
  assert.deepEqual(soon, [0, 0, 0]);
  assert.deepEqual(
    (await stream.listJobs("workers", "delayed")).jobs.map((it) => it.dueAt),
    [dueAt],
  );
  assert.throws(() => new RetryLater(NaN), { code: "invalid_argument" });
});

test("a refused postponement is reported, and fails its job", async () => {
  const stream = await newQueue("17");
  const codes: unknown[] = [];
  const onError = (error: unknown) => codes.push((error as AtollError).code);
  await using _runner = await stream.work(() => Promise.reject(new RetryLater(1e12)), { tries: 1, onError });
  assert.deepEqual(await lastErrors(stream, 1), ["RetryLater: for 1000000000000 ms"]);
  assert.deepEqual(codes, ["invalid_argument"]);
});

test("the writes of a handler in a transaction happen once, and not at all if it throws", async () => {
  const stream = await newQueue(...Array.from({ length: 20 }, (_, index) => String(index)));
  const key = newName();
  await using _runner = await stream.workInTransaction(
    async (tx, job) => {
      tx.put("default", key, String(Number((await tx.get("default", key)) ?? 0) + 1));
      if (String(job.body) === "7") throw new NeverRetry("seven");
    },
    { concurrency: 4, ...quiet },
  );
  await until(() => isEmpty(stream));
  assert.equal(String(await db.keyspace().get(key)), "19");
});

test("a handler is told when its hold has passed, and counts until it ends", async () => {
  const stream = await newQueue("slow", "next");
  const { opened, open } = gate();
  const jobs: Job[] = [];
  await using _runner = await stream.work((job) => (jobs.push(job), opened), { holdMs: 100, tries: 1, ...quiet });
  assert.equal((await lastErrors(stream, 1)).length, 1);
  await until(() => jobs[0]?.signal.aborted);
  assert.match(jobs[0]?.signal.reason.message, /job 1@\w+ is lost: its hold of 100 ms has passed/);
  assert.equal(jobs.length, 1);
  open();
  await until(() => jobs.length === 2);
});

test("a handler is told when its stream is deleted, and the runner goes on with a new one", async () => {
  const stream = await newQueue("old");
  const bodies: string[] = [];
  const errors: string[] = [];
  const handler = (job: Job) => bodies.push(String(job.body)) === 1 && aborted(job);
  await using _runner = await stream.work(handler, { ttlMs: 4000, onError: (error) => errors.push(String(error)) });
  await until(() => bodies.length > 0);
  await run(ATOLL, ["stream", "delete", String(stream.name.stream), "--yes", "--endpoints", node]);
  await until(() => errors.some((it) => /job 1@\w+ is lost: .*not found/.test(it)));
  await stream.create({ work: true });
  await stream.publish("new");
  await until(() => bodies.includes("new"));
});

test("a runner outlasts an outage, reports it, and tells its handler that the job is lost", async () => {
  const stream = await newQueue("17");
  using proxy = await Proxy.start(node);
  await using cut = await cluster.connect({ endpoints: proxy.address });
  const jobs: Job[] = [];
  let outages = 0;
  const onError = (_: unknown, job?: Job) => (outages += job ? 0 : 1);
  const own = cut.keyspace().stream(stream.name.stream);
  await using _runner = await own.work((job) => jobs.push(job) === 1 && aborted(job), {
    ttlMs: 2000,
    tries: 0,
    onError,
  });
  await until(() => jobs.length > 0);
  proxy.isFrozen = true;
  await until(async () => outages > 0 && jobs[0]?.signal.aborted && (await failuresOf(stream)));
  proxy.isFrozen = false;
  await until(() => isEmpty(stream));
  assert.ok(jobs.length > 1);
});

test("a stop waits for the handlers, and after the grace period gives their jobs back without a failure", async () => {
  const stream = await newQueue("quick", "slow", "unbegun");
  const { opened, open } = gate();
  const jobs: Job[] = [];
  const runner = await stream.work((job) => (jobs.push(job) === 1 ? opened : aborted(job)), { concurrency: 2 });
  await until(() => jobs.length === 2);
  const stopped = runner.stop({ graceMs: Infinity });
  open();
  await until(async () => (await stream.info()).messages === 2n);
  await Promise.all([runner.stop({ graceMs: 0 }), stopped, runner.wait()]);
  assert.deepEqual(
    jobs.map((it) => it.signal.reason?.code),
    [undefined, "closed"],
  );
  const [consumer] = (await stream.info()).consumers;
  assert.deepEqual([consumer?.waiting, consumer?.failures, consumer?.workers], [2n, 0n, 0n]);
});

test("a job that arrives during a stop goes to another worker, and has not failed", async () => {
  const stream = await newQueue("slow");
  const { opened, open } = gate();
  const bodies: string[] = [];
  using trips = new RoundTrips();
  const runner = await stream.work((job) => (bodies.push(String(job.body)), opened), { concurrency: 2, tries: 1 });
  await until(() => bodies.length > 0);
  const held = gate();
  trips.intercept = ({ path }) => path.endsWith("Fetch") && held.opened;
  const seen = trips.attempts.length;
  await until(() => trips.attempts.slice(seen).some((it) => it.path.endsWith("Fetch")));
  await stream.publish("late");
  await until(async () => (await stream.countJobs("workers")).in_progress === 2n);
  const stopped = runner.stop({ graceMs: Infinity });
  held.open();
  await using idle = await stream.consume("workers");
  const job = await next(idle);
  assert.deepEqual([String(job.body), job.failures, bodies], ["late", 0, ["slow"]]);
  open();
  await stopped;
});

test("a job that only seemed to be lost comes again without a failure", async () => {
  const stream = await newQueue("17");
  const failures: number[] = [];
  const handler = (job: Job) => failures.push(job.failures) === 1 && aborted(job);
  await using _runner = await stream.work(handler, { tries: 1, ...quiet });
  await until(() => failures.length > 0);
  using trips = new RoundTrips();
  trips.intercept = ({ path }) => {
    if (!path.endsWith("Fetch")) return;
    trips.intercept = undefined;
    throw AtollError.from({ code: "not_found", message: "one partition has lost the worker" });
  };
  await until(() => isEmpty(stream));
  assert.deepEqual(failures, [0, 0]);
});

test("a handler that was told to stop commits nothing", async () => {
  const stream = await newQueue("17");
  const key = newName();
  const reported = gate();
  const handler = async (tx: Transaction, job: Job) => {
    tx.put("default", key, "");
    await aborted(job);
  };
  const runner = await stream.workInTransaction(handler, { holdMs: 50, tries: 1, onError: reported.open });
  await reported.opened;
  await runner.stop();
  await stream.publish("18");
  const begun = gate();
  const stopping = await stream.workInTransaction((tx, job) => (begun.open(), handler(tx, job)), { holdMs: 600_000 });
  await begun.opened;
  await stopping.stop({ graceMs: 0 });
  assert.deepEqual([await db.keyspace().get(key), await isEmpty(stream)], [undefined, false]);
});

test("an onError that never ends delays no job", async () => {
  const stream = await newQueue("a", "b");
  const options = { tries: 1, onError: () => gate().opened };
  await using _runner = await stream.work(() => Promise.reject(new Error("no")), options);
  await lastErrors(stream, 2);
});

test("an ack that is not answered keeps no job of another queue from beginning", async () => {
  const [down, healthy] = [await newQueue("down"), await newQueue("healthy")];
  const outage = gate();
  using trips = new RoundTrips();
  trips.intercept = ({ path }, request) =>
    path.endsWith("Transact") && request.includes(down.name.stream) && outage.opened;
  await using _runner = await db.work([down, healthy], () => undefined);
  await until(() => isEmpty(healthy));
  outage.open();
});

test("a job that can't begin, because an ack has not been answered, goes to another worker", async () => {
  const stream = await newQueue("first", "second");
  const answer = gate();
  const bodies: string[] = [];
  using trips = new RoundTrips();
  trips.intercept = ({ path }) => path.endsWith("Transact") && answer.opened;
  await using _runner = await stream.work((job) => bodies.push(String(job.body)), { tries: 1, ttlMs: 600_000 });
  await until(() => trips.attempts.filter((it) => it.path.endsWith("Transact")).length > 1);
  await using idle = await stream.consume("workers");
  const job = await next(idle);
  assert.deepEqual([String(job.body), job.failures, bodies], ["second", 0, ["first"]]);
  answer.open();
});

test("NeverRetry and RetryLater survive a worker thread, and a message from it", async () => {
  const stream = await newQueue(..."012345");
  const source = `const { NeverRetry, RetryLater } = require("atoll-client");
    const { workerData, parentPort } = require("node:worker_threads");
    const error = [new NeverRetry("no picture"), new RetryLater(3.6e6), new RetryLater(new Date(Date.now() + 3.6e6))][workerData % 3];
    if (workerData < 3) throw error;
    parentPort.postMessage(error);`;
  const handler = async (job: Job) => {
    const [error] = await once(new Worker(source, { eval: true, workerData: Number(job.body) }), "message");
    throw error;
  };
  await using _runner = await stream.work(handler, { concurrency: 6, backoff: { firstMs: 600_000 }, ...quiet });
  assert.deepEqual(await lastErrors(stream, 2), ["NeverRetry: no picture", "NeverRetry: no picture"]);
  await until(async () => (await stream.countJobs("workers")).delayed === 4n);
});

test("a runner that breaks gives its jobs back, and its wait rejects", async () => {
  const stream = await newQueue("17");
  const jobs: Job[] = [];
  const runner = await stream.work((job) => (jobs.push(job), aborted(job)), { tries: 1, ...quiet });
  await until(() => jobs.length > 0);
  using trips = new RoundTrips();
  trips.intercept = ({ path }) => path.endsWith("Fetch") && Promise.reject(new TypeError("a defect"));
  await assert.rejects(runner.wait(), { message: "a defect" });
  assert.deepEqual([(await stream.countJobs("workers")).waiting, await failuresOf(stream)], [1n, 0n]);
});

test("a deleted queue is reported, and the runner goes on with the others", async () => {
  const [deleted, other] = [await newQueue("old"), await newQueue()];
  const errors: string[] = [];
  const jobs: Job[] = [];
  const onError = (error: unknown, job?: Job) => errors.push(`${job?.body} ${(error as AtollError).code}`);
  await using _runner = await db.work([deleted, other], (job) => jobs.push(job) === 1 && aborted(job), { onError });
  await until(() => jobs.length > 0);
  await run(ATOLL, ["stream", "delete", String(deleted.name.stream), "--yes", "--endpoints", node]);
  await until(() => errors.includes("old precondition_failed") && errors.includes("undefined not_found"));
  await other.publish("new");
  await until(() => isEmpty(other));
});

test("a signal ends the start of a runner during an outage", async () => {
  const stream = await newQueue();
  using proxy = await Proxy.start(node);
  await using cut = await cluster.connect({ endpoints: proxy.address });
  proxy.isFrozen = true;
  const ender = new AbortController();
  const own = cut.keyspace().stream(stream.name.stream);
  const starting = own.work(() => undefined, { signal: ender.signal, timeoutMs: Infinity });
  ender.abort();
  await assert.rejects(starting, { name: "AbortError" });
});

test("after one crash, the jobs of the dead process run together", async () => {
  const stream = await newQueue("1", "2", "3");
  const program = `const db = await (await import("atoll-client")).connect("${node}");
    let begun = 0;
    const handler = () => new Promise(() => ++begun === 3 && process.kill(process.pid, "SIGKILL"));
    await db.keyspace().stream("${stream.name.stream}").work(handler, { concurrency: 3, ttlMs: 2000 });`;
  await assert.rejects(run(process.execPath, ["--input-type=module", "--eval", program]), { signal: "SIGKILL" });
  const { opened, open } = gate();
  let begun = 0;
  await using _runner = await stream.work(() => (++begun === 3 ? open() : opened), { concurrency: 3, ttlMs: 600_000 });
  await until(() => isEmpty(stream));
});

test("a stop during an outage does not wait for the client's timeout", async () => {
  await using patient = await cluster.connect({ timeoutMs: 3_600_000 });
  const runner = await patient
    .keyspace()
    .stream(String((await newQueue()).name.stream))
    .work(() => {}, quiet);
  using trips = new RoundTrips();
  const outage = gate();
  trips.gate = outage.opened;
  await runner.stop({ graceMs: 0 });
  outage.open();
  assert.ok(trips.attempts.some((it) => it.path.endsWith("Leave")));
});

test("a process exits after TERM has stopped its runner", async () => {
  const stream = await newQueue("17");
  const program = `const db = await (await import("atoll-client")).connect("${node}");
    const runner = await db.keyspace().stream("${stream.name.stream}").work(async () => {
      await new Promise((resolve) => process.once("SIGTERM", resolve).kill(process.pid));
    });
    process.on("SIGTERM", () => runner.stop());
    await runner.wait();`;
  await run(process.execPath, ["--input-type=module", "--eval", program]);
  assert.ok(await isEmpty(stream));
});

test("several queues are taken in strict order, or by their weights", async () => {
  for (const [weights, expected] of [
    [undefined, /^h{12}l{12}$/],
    [[3, 1], /^((hhhl|hhlh){4})l{8}$/],
  ] as const) {
    const queues = [await newQueue(..."h".repeat(12)), await newQueue(..."l".repeat(12))];
    let order = "";
    await using _runner = await db.work(queues, (job) => (order += "hl"[queues.indexOf(job.stream)]), { weights });
    await until(() => order.length === 24);
    assert.match(order, expected);
  }
});

test("a job that waits behind a higher queue goes to an idle worker, and has not failed", async () => {
  const [high, low] = [await newQueue("high"), await newQueue("low")];
  const { opened, open } = gate();
  const bodies: string[] = [];
  await using _runner = await db.work([high, low], (job) => (bodies.push(String(job.body)), opened), { tries: 1 });
  await using idle = await low.consume("workers");
  const job = await next(idle);
  assert.deepEqual([String(job.body), job.failures, bodies], ["low", 0, ["high"]]);
  open();
});

test("a runner with a missing stream or a wrong argument does not start", async () => {
  const stream = await newQueue();
  const handler = () => undefined;
  await assert.rejects(db.work([stream, db.keyspace().stream("missing")], handler), { cause: "stream_not_found" });
  assert.equal((await stream.info()).consumers[0]?.workers, 0n);
  const wrong = [
    db.work([], handler),
    db.work([stream], handler, { weights: [1, 2] }),
    db.work([stream], handler, { weights: [0] }),
    stream.work(handler, { concurrency: 0 }),
    stream.work(handler, { prefetch: 2 } as object),
    stream.work(undefined as never),
    stream.work(async function* () {}),
    stream.work(handler, { backoff: { first: 1 } as object }),
  ];
  await Promise.all(wrong.map((it) => assert.rejects(it, { code: "invalid_argument" })));
});

test("of acks that are sent together, only that of a lost message fails", async () => {
  const stream = await newQueue("a", "b", "c");
  await using worker = await stream.consume("c", { prefetch: 3 });
  const jobs = [await next(worker), await next(worker), await next(worker)];
  await jobs[1]?.nak({ delayMs: 600_000 });
  const outcomes = jobs.map((it) => it.ack().catch((error) => `${error.cause} ${error.happened}`));
  assert.deepEqual(await Promise.all(outcomes), [undefined, "message_lost no", undefined]);
});
