// The Node driver of `atoll-bench all`: `node benchmark.ts atoll|etcd3|bullmq HOST:PORT`.
//
// In crates/bench/src/all, driver.rs describes its input and output, and load.rs the operations.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createInterface } from "node:readline";

import { connect, type Keyspace, type Stream } from "atoll-client";

const HANDLERS = 32;
const JOIN_JOBS = 10;
const SCAN_KEYS = 100;
/** Of leases and outcomes. */
const TTL_MS = 600_000;
/** Values begin at a random place of so many random bytes. */
const POOL_BYTES = 1 << 16;
/** A queue is filled in batches of so many jobs. */
const BATCH_JOBS = 250;
const OWN_NAME = `node-${process.pid}`;

type Load = { operation: string; callers: number; keys: number; value_bytes: number; seconds: number };
type Totals = { calls: number; seconds: number; cpu_seconds: number };
type Call = () => PromiseLike<unknown>;
type Order = { id: number; account: string; cents: number; note: string };

interface Library {
  calls?: Record<string, Call>;
  newQueue?(): Promise<Queue>;
}

interface Queue {
  add(order: Order): Promise<unknown>;
  addAll(orders: Order[]): Promise<unknown>;
  /** Starts a worker for the load, and returns the call that stops it. */
  work(onBegin: (order: Order) => void): Promise<Call>;
  close?: Call;
}

/** The current run. */
let load: Load;
let pool: Buffer;
let counter = 0;
/** The jobs per second of the last run of each load. */
const lastRates = new Map<string, number>();

const below = (end: number) => Math.floor(Math.random() * end);
const anyKey = () => `k${String(below(load.keys)).padStart(15, "0")}`;
const anyPrefix = () => `k${String(below(Math.floor(load.keys / SCAN_KEYS))).padStart(13, "0")}`;
const newName = () => `${OWN_NAME}-${counter++}`;
const newOrder = (): Order => ({ id: counter++, account: anyKey(), cents: 5, note: "x".repeat(load.value_bytes) });

function anyValue(): Buffer {
  const start = below(POOL_BYTES);
  return pool.subarray(start, start + load.value_bytes);
}

async function atoll(address: string): Promise<Library> {
  const db = await connect(address);
  const keys = db.keyspace();
  const split = db.keyspace("split");
  const events = keys.stream("events");
  const jobs = keys.stream(OWN_NAME);
  await jobs.create({ work: true });
  await jobs.work(() => undefined, { concurrency: HANDLERS });
  const requests = await db.subscribe(OWN_NAME);
  void (async () => {
    for await (const request of requests) void request.respond("");
  })();
  const update = (keyspace: Keyspace, names: string[]) =>
    db.transaction(async (tx) => {
      for (const key of names) {
        await tx.get(keyspace, key);
        tx.put(keyspace, key, anyValue());
      }
    });
  const calls: Library["calls"] = {
    put: () => keys.put(anyKey(), anyValue()),
    get: async () => assert(await keys.get(anyKey())),
    async scan() {
      const found = [];
      for await (const entry of keys.scan({ prefix: anyPrefix() })) found.push(entry);
      assert.equal(found.length, SCAN_KEYS);
    },
    async watch(key = newName()) {
      const watch = await keys.watch(key);
      await keys.put(key, anyValue());
      for await (const event of watch) return event;
      assert.fail("a watch ended");
    },
    lease: async () => (await keys.lease({ ttlMs: TTL_MS })).close(),
    lock: async () => (await keys.lock(newName())).release(),
    update: () => update(keys, [anyKey()]),
    update_two_shards: (key = anyKey()) => update(split, [`a${key}`, `z${key}`]),
    request: () => db.request(OWN_NAME, anyValue()),
    publish: () => events.publish(anyValue()),
    async outcome(name = newName()) {
      await jobs.publishJob(anyValue(), { name, keepMs: TTL_MS });
      await jobs.jobResult(name);
    },
    async join(name = newName()) {
      await jobs.publishJoin(name, Array.from({ length: JOIN_JOBS }, anyValue), jobs, anyValue(), { keepMs: TTL_MS });
      await jobs.jobResult(name);
    },
  };
  return { calls, newQueue: () => atollQueue(keys, keys.jsonStream<Order>(newName())) };
}

async function atollQueue(keys: Keyspace, stream: Stream<Order>): Promise<Queue> {
  await stream.create({ work: true });
  const add = (order: Order) => stream.publish(order);
  const work: Queue["work"] = async (onBegin) => {
    const options = { concurrency: load.callers };
    const runner = await (load.operation === "finish_job"
      ? stream.work(({ data }) => onBegin(data), options)
      : stream.workInTransaction(async (tx, { data }) => {
          onBegin(data);
          tx.put(keys, data.account, String(Number((await tx.get(keys, data.account)) ?? 0) + data.cents));
        }, options));
    return () => runner.stop();
  };
  return { add, addAll: (orders) => Promise.all(orders.map(add)), work };
}

async function etcd3(address: string): Promise<Library> {
  const { Etcd3 } = await import("etcd3");
  const db = new Etcd3({ hosts: `http://${address}` });
  const calls: Library["calls"] = {
    put: () => db.put(anyKey()).value(anyValue()).exec(),
    get: async () => assert(await db.get(anyKey()).buffer()),
    scan: async () => assert.equal((await db.getAll().prefix(anyPrefix()).exec()).kvs.length, SCAN_KEYS),
    async watch(key = newName()) {
      const watch = await db.watch().key(key).create();
      await Promise.all([once(watch, "put"), db.put(key).value(anyValue()).exec()]);
      await watch.cancel();
    },
    async lease() {
      const lease = db.lease(TTL_MS / 1000);
      await lease.grant();
      await lease.revoke();
    },
    lock: () => db.lock(newName()).do(() => undefined),
    update: (key = anyKey()) =>
      db.stm({ retries: Infinity }).transact(async (tx) => {
        await tx.get(key).buffer();
        await tx.put(key).value(anyValue());
      }),
  };
  return { calls };
}

async function bullmq(address: string): Promise<Library> {
  const bull = await import("bullmq");
  const { Redis } = await import("ioredis");
  const redis = new Redis(address);
  const connection = { host: redis.options.host, port: redis.options.port };
  const newQueue = async (): Promise<Queue> => {
    const queue = new bull.Queue<Order>(newName(), { connection, defaultJobOptions: { removeOnComplete: true } });
    await queue.waitUntilReady();
    const work: Queue["work"] = async (onBegin) => {
      const handler = async ({ data }: { data: Order }) => {
        onBegin(data);
        if (load.operation === "finish_job") return;
        await redis.set(data.account, Number(await redis.get(data.account)) + data.cents);
      };
      const worker = new bull.Worker(queue.name, handler, { connection, concurrency: load.callers });
      await worker.waitUntilReady();
      return () => worker.close();
    };
    const addAll = (orders: Order[]) => queue.addBulk(orders.map((data) => ({ name: "order", data })));
    return { add: (order) => queue.add("order", order), addAll, work, close: () => queue.close() };
  };
  return { newQueue };
}

/** Returns the function that stops the clocks. */
function startClocks(): (calls: number) => Totals {
  console.log("begin");
  const began = performance.now();
  const cpuBefore = process.cpuUsage();
  return (calls) => {
    const { user, system } = process.cpuUsage(cpuBefore);
    return { calls, seconds: (performance.now() - began) / 1000, cpu_seconds: (user + system) / 1e6 };
  };
}

async function repeat(call: Call): Promise<Totals> {
  const stopClocks = startClocks();
  const end = performance.now() + 1000 * load.seconds;
  let calls = 0;
  const caller = async () => {
    for (; performance.now() < end; calls++) await call();
  };
  await Promise.all(Array.from({ length: load.callers }, caller));
  return stopClocks(calls);
}

/** Adds the jobs that the last run's rate would finish in the time, and times them from the first to the last. */
async function finishJobs(queue: Queue): Promise<Totals> {
  const name = `${load.operation} ${load.callers}`;
  const wanted = Math.max((lastRates.get(name) ?? 0) * load.seconds, 8 * load.callers);
  let jobs = 0;
  for (; jobs < wanted; jobs += BATCH_JOBS) await queue.addAll(Array.from({ length: BATCH_JOBS }, newOrder));
  // A handler that runs again counts once.
  const begun = new Set<number>();
  const ended = Promise.withResolvers<Totals>();
  let stopClocks: ReturnType<typeof startClocks> | undefined;
  const stop = await queue.work(({ id }) => {
    stopClocks ??= startClocks();
    // When the last job begins, each handler may still have one that is not finished.
    if (begun.add(id).size === jobs) ended.resolve(stopClocks(jobs - load.callers));
  });
  const totals = await ended.promise;
  await stop();
  lastRates.set(name, totals.calls / totals.seconds);
  return totals;
}

async function run(library: Library): Promise<Totals> {
  const call = library.calls?.[load.operation];
  if (call) return repeat(call);
  const queue = await library.newQueue?.();
  assert(queue, `there is no operation ${load.operation}`);
  const totals = await (load.operation === "add_job" ? repeat(() => queue.add(newOrder())) : finishJobs(queue));
  await queue.close?.();
  return totals;
}

const [name = "", address = ""] = process.argv.slice(2);
const library = await new Map(Object.entries({ atoll, etcd3, bullmq })).get(name)?.(address);
assert(library, `there is no library ${name}`);
for await (const line of createInterface(process.stdin)) {
  load = JSON.parse(line) as Load;
  pool = randomBytes(POOL_BYTES + load.value_bytes);
  console.log(JSON.stringify(await run(library)));
}
process.exit();
