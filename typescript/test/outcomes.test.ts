// What only this package has, and whole services. scenarios/contract has the cases that all libraries share.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { mkdtempDisposableSync, readdirSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { AtollError, type CallOptions, dev, type Job, type Transaction } from "atoll-client";

import { ATOLL, Cluster, newName, next, run, until } from "./cluster.ts";
import { documentService } from "./document-service.ts";
import { newProject, typeCheck } from "./project.ts";
import { Proxy } from "./proxy.ts";
import { RoundTrips } from "./round-trips.ts";

const { cluster, db } = await Cluster.shared(3);
const keys = db.keyspace();
const quiet = { onError: () => undefined };

test("a JSON stream takes values, and a body that does not parse dies at once", async () => {
  const parse = (value: unknown) => (typeof value === "number" ? value : assert.fail("no number"));
  const name = newName();
  const stream = keys.jsonStream(name, { parse });
  await stream.create({ work: true });
  await stream.publish(1);
  await db.transaction((tx) => tx.publishJob(stream, 2));
  for (const body of ["{", '"text"']) await keys.stream(name).publish(body);
  await stream.publishJob(3, { name: "last", keepMs: 600_000 });
  await assert.rejects(stream.publish(undefined as never), { code: "invalid_argument" });
  await assert.rejects(stream.publishJoin("j", [4, 5n as never], stream, 6), { code: "invalid_argument" });
  const seen: number[] = [];
  const errors: string[] = [];
  const onDead = (_: Transaction, job: Job<number>, error: string) => errors.push(`${job.body} ${error}`);
  await using _runner = await stream.work((job) => seen.push(job.data), { onDead, ...quiet });
  assert.deepEqual([await stream.jobResult("last"), seen], [3, [1, 2, 3]]);
  assert.match(errors.join("\n"), /^\{ NeverRetry: the body is not valid.*SyntaxError.*\n"text" .*no number$/);
});

test("the types of a JSON stream reach its publishers, handlers and results", async () => {
  const program = `import { connect, type Job, type Stream } from "atoll-client";
    const db = await connect();
    const typed = db.keyspace().jsonStream<{ page: number }, string>("a");
    const plain: Stream = db.keyspace().stream("b");
    const result: string = await typed.jobResult("n");
    await db.work([typed], async (job) => job.data.page.toFixed(), { onDead: (tx, job) => tx.publish(typed, job.data) });
    await db.work([plain], (job: Job) => job.body, { onError: (_, job?: Job) => job });
    await plain.publishJoin("j", ["a", Buffer.of(1)], typed, { page: 1 });
    await db.transaction((tx) => tx.cancelNamedJob(typed, "n"));
    // @ts-expect-error The body has another type.
    await db.transaction((tx) => tx.publish(typed, "text"));
    // @ts-expect-error The last body has another type.
    await plain.publishJoin("j", [], typed, "text");
    // @ts-expect-error The result has another type.
    await typed.work((job) => job.data.page);
    // @ts-expect-error The result has another type.
    await db.workInTransaction([typed], (_, job) => job.data.page);
    // @ts-expect-error A plain stream takes no objects.
    await plain.publish({ page: 1 });`;
  using project = newProject({ "typed.ts": program });
  await typeCheck(project.path, "--skipLibCheck --lib esnext typed.ts");
});

test("a job dies without the writes of an onDead that hangs, whose signal then aborts", async () => {
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  await stream.publishJob("", { name: "n", keepMs: 600_000 });
  const key = newName();
  const signals: [boolean, AbortSignal][] = [];
  const hang = (tx: Transaction, job: Job) => {
    signals.push([job.signal.aborted, job.signal]);
    tx.put(keys, key, "");
    return new Promise(() => undefined);
  };
  const runner = await stream.workInTransaction(hang, { holdMs: 50, tries: 1, onDead: hang, ...quiet });
  await assert.rejects(stream.jobResult("n"), { name: "JobFailedError", message: /its hold of 50 ms has passed/ });
  await runner.stop({ graceMs: 0 });
  const states = signals.map(([before, signal]) => `${before} ${signal.aborted}`);
  assert.deepEqual([states, await keys.get(key)], [["false true", "false true"], undefined]);
});

test("an onDead or an outcome that meets an outage is repeated without the handler", async () => {
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  for (const name of ["good", "bad"]) await stream.publishJob(name, { name, keepMs: 600_000 });
  const outage = AtollError.from({ code: "no_leader", message: "no leader" });
  using trips = new RoundTrips();
  const calls: string[] = [];
  const handler = (job: Job) => {
    calls.push(String(job.body));
    if (job.jobName === "bad") throw new Error("bad");
    trips.intercept = (_, request) => {
      if (!request.includes("good/result")) return;
      trips.intercept = undefined;
      throw outage;
    };
  };
  const onDead = () => calls.push("hook") === 3 && Promise.reject(outage);
  await using _runner = await stream.work(handler, { tries: 1, onDead, ...quiet });
  await assert.rejects(stream.jobResult("bad"), /bad/);
  assert.deepEqual([calls, (await stream.jobStatus("good"))?.state], [["good", "bad", "hook", "hook"], "done"]);
});

test("the calls of outcomes, joins and limits end with their signal and with their timeout", async () => {
  using proxy = await Proxy.start(cluster.endpoints[0] ?? "");
  await using cut = await cluster.connect({ endpoints: proxy.address });
  const stream = cut.keyspace().stream(newName());
  const calls = [
    (limits: CallOptions) => stream.jobStatus("n", limits),
    (limits: CallOptions) => stream.jobResult("n", limits),
    (limits: CallOptions) => Array.fromAsync(stream.followJob("n", limits)),
    (limits: CallOptions) => stream.publishJoin("j", [""], stream, "", limits),
    (limits: CallOptions) => stream.update({ maxMessages: 0, ...limits }),
  ];
  proxy.isFrozen = true;
  for (const call of calls) {
    await assert.rejects(call({ signal: AbortSignal.timeout(20) }), DOMException);
    await assert.rejects(call({ timeoutMs: 100 }), { code: "deadline_exceeded" });
  }
});

test("a job that has copied the headers of another changes neither its outcome nor its join", async () => {
  const [stream, other] = [keys.stream(newName()), keys.stream(newName())];
  await Promise.all([stream, other].map((it) => it.create({ work: true })));
  await stream.publishJoin("j", [""], stream, "");
  const { headers } = await next(stream.read());
  await other.publish("", { headers: { ...headers, "atoll-keep": "600000:copied" } });
  await other.publishJob("", { name: "own", keepMs: 600_000, tries: 1 });
  let runs = 0;
  await using _runner = await other.work(() => (++runs === 2 ? assert.fail("once") : runs), quiet);
  await assert.rejects(other.jobResult("own"), /once/);
  assert.deepEqual([await other.jobStatus("copied"), (await stream.info()).messages], [undefined, 1n]);
  await other.runJobNow((await other.listJobs("workers", "dead")).jobs[0]?.id ?? "");
  await until(async () => (await other.jobStatus("own"))?.result === 3);
});

for (const partitions of [undefined, 4]) {
  test(`200 handlers that end a join at once hardly run again, with ${partitions ?? 0} partitions`, async (t) => {
    const own = await db.createKeyspace(newName(), { splitKeys: partitions ? ["m"] : undefined });
    const [stream, last] = [own.stream("pages"), own.stream("books")];
    await Promise.all([stream.create({ work: true, partitions }), last.create({ work: true })]);
    await stream.publishJoin("j", Array<string>(200).fill(""), last, "", { keepMs: 600_000 });
    const together = Promise.withResolvers<undefined>();
    let runs = 0;
    const handler = async (tx: Transaction, job: Job) => {
      if (job.stream === last) return job.join;
      if (++runs === 200) together.resolve(undefined);
      tx.put(own, `text/${job.id}`, "");
      return together.promise;
    };
    await using _runner = await db.workInTransaction([last, stream], handler, { concurrency: 200, ttlMs: 600_000 });
    assert.deepEqual(await last.jobResult("j"), { jobs: 200, dead: 0 });
    t.diagnostic(`${runs} runs`);
    assert.ok(runs <= 205, `${runs} runs`);
  });
}

test("a document service ends right although its workers and nodes are killed", async (t) => {
  const { uploads, pages, merges } = documentService(db);
  await Promise.all([uploads, pages, merges].map((it) => it.create({ work: true })));
  const workers: ChildProcess[] = [];
  const env = { ...process.env, ...cluster.variables };
  const startWorker = () =>
    workers.push(spawn(process.execPath, ["test/document-service.ts"], { env, stdio: "inherit" }));
  t.after(() => workers.forEach((it) => it.kill("SIGKILL")));
  startWorker();
  await uploads.publishJob({ id: "book", pages: 2000, damaged: [7, 1001, 1999] }, { name: "book", keepMs: 600_000 });
  await until(() => merges.jobStatus("book"));
  const statuses = Array.fromAsync(merges.followJob("book"));
  const reach = (page: number) => until(() => keys.get(`text/book/${page}`));
  for (const node of [1, 2]) {
    // The first kill hits the split, and the second hits pages in progress.
    workers.at(-1)?.kill("SIGKILL");
    startWorker();
    await reach(700 * node - 300);
    await cluster.stop(node);
    await reach(700 * node);
    await cluster.restart(node);
  }
  assert.deepEqual(await merges.jobResult("book"), { texts: 1997, dead: 3 });
  assert.equal((await statuses).at(-1)?.state, "done");
  const valuesOf = (prefix: string) => Array.fromAsync(keys.scan({ prefix }), (it) => String(it.value));
  assert.deepEqual([await valuesOf("failed/"), await valuesOf("merged/")], [["1", "1", "1"], ["1"]]);
  assert.deepEqual([(await pages.countJobs("workers")).dead, await valuesOf("merges.join/run/")], [3n, []]);
});

test("dev starts a cluster, which ends with its clients or with its process", async () => {
  const own = await dev({ nodes: 1, binary: ATOLL });
  const client = await own.connect();
  await client.keyspace().put("a", "1");
  await own.close();
  await assert.rejects(client.keyspace().get("a"), { code: "closed" });
  await assert.rejects(dev({ binary: "/missing/atoll" }), /can't start \/missing\/atoll/);
  await assert.rejects(dev({ binary: process.execPath }), /`atoll dev` ended with code 1: .+/);

  using folder = mkdtempDisposableSync(join(tmpdir(), "atoll-"));
  const program = `await (await import("atoll-client")).dev();
    console.log((await import("node:fs")).readdirSync(process.env.TMPDIR).length);`;
  const env = { ...process.env, TMPDIR: folder.path };
  const { stdout } = await run(process.execPath, ["--input-type=module", "--eval", program], { env });
  assert.notEqual(Number(stdout), 0);
  await until(() => readdirSync(folder.path).length === 0);
});
