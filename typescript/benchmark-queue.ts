// Compares the job queue with BullMQ on Redis. Each server is one node that syncs every write.
//
//     npm run build && ATOLL_BIN=../target/release/atoll npm run benchmark:queue -- [SECONDS] [ROUNDS]
//
// Both servers have their data in the temporary folder. `redis-server` must be on the PATH.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempDisposableSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import type { Client, Job, Transaction } from "atoll-client";
import { Queue, Worker } from "bullmq";
import { Redis } from "ioredis";

import { Cluster, freeAddress, newName } from "./test/cluster.ts";

const ACCOUNTS = 1000;
/** Workers are measured in steps of so many jobs for each handler. */
const STEP_JOBS = 250;
const STEP_JOBS_MAX = 10_000;
/** The time between two jobs for an idle worker. */
const IDLE_MS = 30;
const [seconds = 2, rounds = 5] = process.argv.slice(2).map(Number);

type Order = { account: string; cents: number; note: string; addedAt: number };
type Stop = () => Promise<unknown>;

/** A new queue of one system. */
interface Tested {
  add(order: Order): Promise<unknown>;
  addAll(orders: Order[]): Promise<unknown>;
  /** With `charges`, each job adds to its account: Atoll in the transaction of the ack, BullMQ before the ack. */
  work(options: { concurrency: number; charges: boolean }, onBegin: (order: Order) => void): Promise<Stop>;
  close: Stop;
}

/** `value` is jobs per second, or a time in ms. */
type Result = { value: number; cpuMicros: number };

function newOrder(number: number): Order {
  return { account: `account/${number % ACCOUNTS}`, cents: 5, note: "x".repeat(100), addedAt: performance.now() };
}

async function atollQueue(db: Client): Promise<Tested> {
  const keys = db.keyspace();
  const stream = keys.stream(newName());
  await stream.create({ work: true });
  const add = (order: Order) => stream.publish(JSON.stringify(order));
  const work: Tested["work"] = async ({ concurrency, charges }, onBegin) => {
    const begin = (job: Job) => {
      const order = JSON.parse(job.body.toString()) as Order;
      onBegin(order);
      return order;
    };
    const charge = async (tx: Transaction, job: Job) => {
      const { account, cents } = begin(job);
      tx.put(keys, account, String(Number((await tx.get(keys, account)) ?? 0) + cents));
    };
    const runner = await (charges
      ? stream.workInTransaction(charge, { concurrency })
      : stream.work(begin, { concurrency }));
    return () => runner.stop();
  };
  return { add, addAll: (orders) => Promise.all(orders.map(add)), work, close: () => Promise.resolve() };
}

function bullQueue(redis: Redis): Tested {
  const connection = { host: redis.options.host, port: redis.options.port };
  const queue = new Queue<Order>(newName(), { connection, defaultJobOptions: { removeOnComplete: true } });
  const work: Tested["work"] = async ({ concurrency, charges }, onBegin) => {
    const handler = async ({ data }: { data: Order }) => {
      onBegin(data);
      if (charges) await redis.set(data.account, Number(await redis.get(data.account)) + data.cents);
    };
    const worker = new Worker(queue.name, handler, { connection, concurrency });
    await worker.waitUntilReady();
    return () => worker.close();
  };
  const addAll = (orders: Order[]) => queue.addBulk(orders.map((data) => ({ name: "order", data })));
  return { add: (order) => queue.add("order", order), addAll, work, close: () => queue.close() };
}

async function startRedis(cleanup: AsyncDisposableStack) {
  const folder = cleanup.use(mkdtempDisposableSync(join(tmpdir(), "redis-"))).path;
  const [host = "", port = ""] = (await freeAddress()).split(":");
  const flags = ["--bind", host, "--port", port, "--dir", folder, "--appendonly", "yes", "--appendfsync", "always"];
  const server = spawn("redis-server", flags, { stdio: ["ignore", "pipe", "inherit"] });
  cleanup.defer(async () => {
    if (server.kill("SIGKILL")) await once(server, "exit");
  });
  await new Promise((resolve, reject) => {
    server.on("error", reject).on("exit", (code) => reject(new Error(`redis-server ended with code ${code}`)));
    server.stdout.on("data", (data) => String(data).includes("Ready to accept connections") && resolve(data));
  });
  return cleanup.adopt(new Redis({ host, port: Number(port) }), (client) => client.disconnect());
}

/** Returns the time that `work` takes, and this process's CPU time meanwhile. */
async function timed(work: () => Promise<unknown>) {
  const began = performance.now();
  const cpuBefore = process.cpuUsage();
  await work();
  const { user, system } = process.cpuUsage(cpuBefore);
  return { ms: performance.now() - began, cpuMicros: user + system };
}

async function measureAdding(queue: Tested, concurrency: number, durationMs: number): Promise<Result> {
  const endsAt = performance.now() + durationMs;
  let jobs = 0;
  const caller = async () => {
    while (performance.now() < endsAt) await queue.add(newOrder(jobs++));
  };
  const { ms, cpuMicros } = await timed(() => Promise.all(Array.from({ length: concurrency }, caller)));
  return { value: (1000 * jobs) / ms, cpuMicros: cpuMicros / jobs };
}

/** Fills the queue and empties it, until the emptying has taken the time. It lasts from the first job to the last. */
async function measureWorking(
  queue: Tested,
  options: Parameters<Tested["work"]>[0],
  durationMs: number,
): Promise<Result> {
  const step = Math.min(STEP_JOBS * options.concurrency, STEP_JOBS_MAX);
  const total = { jobs: 0, ms: 0, cpuMicros: 0 };
  while (total.ms < durationMs) {
    for (let added = 0; added < step; added += STEP_JOBS) {
      await queue.addAll(Array.from({ length: STEP_JOBS }, (_, index) => newOrder(added + index)));
    }
    // A handler that runs again counts once.
    const begun = new Set<string>();
    const last = Promise.withResolvers<undefined>();
    let timing: ReturnType<typeof timed> | undefined;
    const stop = await queue.work(options, ({ account, addedAt }) => {
      timing ??= timed(() => last.promise);
      if (begun.add(`${account} ${addedAt}`).size === step) last.resolve(undefined);
    });
    await last.promise;
    const { ms = NaN, cpuMicros = NaN } = (await timing) ?? {};
    await stop();
    total.jobs += step - options.concurrency;
    total.ms += ms;
    total.cpuMicros += cpuMicros;
  }
  return { value: (1000 * total.jobs) / total.ms, cpuMicros: total.cpuMicros / total.jobs };
}

async function measureWaiting(queue: Tested, durationMs: number): Promise<Result> {
  const waits: number[] = [];
  const stop = await queue.work({ concurrency: 1, charges: false }, (it) => waits.push(performance.now() - it.addedAt));
  const endsAt = performance.now() + durationMs;
  const { cpuMicros } = await timed(async () => {
    while (performance.now() < endsAt) await queue.add(newOrder(0)).then(() => setTimeout(IDLE_MS));
  });
  await stop();
  return { value: median(waits), cpuMicros: cpuMicros / waits.length };
}

function median(numbers: number[]): number {
  return numbers.toSorted((a, b) => a - b)[numbers.length >> 1] ?? NaN;
}

type Load = [name: string, measure: (queue: Tested, durationMs: number) => Promise<Result>];
const adding = (concurrency: number): Load => [
  `add a job, ${concurrency} at once`,
  (queue, ms) => measureAdding(queue, concurrency, ms),
];
const working = (name: string, concurrency: number, charges: boolean): Load => [
  `${name}, ${concurrency} at once`,
  (queue, ms) => measureWorking(queue, { concurrency, charges }, ms),
];
const loads: Load[] = [
  ...[1, 32].map(adding),
  ...[1, 32, 256].map((it) => working("finish an empty job", it, false)),
  ...[1, 32].map((it) => working("update an account", it, true)),
  ["ms from adding a job to its start", measureWaiting],
];

await using cleanup = new AsyncDisposableStack();
const redis = await startRedis(cleanup);
await using cluster = await Cluster.start(1);
await using db = await cluster.connect();
const systems = [() => atollQueue(db), async () => bullQueue(redis)];
const rounded = (number: number) => Number(number.toPrecision(3));
const rows = [];
for (const [load, measure] of loads) {
  const results: Result[][] = systems.map(() => []);
  // The first round lets the compiler optimize both clients. They take turns, so that noise affects both alike.
  for (let round = 0; round <= rounds; round++) {
    for (const [index, newQueue] of systems.entries()) {
      const queue = await newQueue();
      const result = await measure(queue, round === 0 ? 250 * seconds : 1000 * seconds);
      await queue.close();
      if (round > 0) results[index]?.push(result);
    }
  }
  const [atoll = NaN, bull = NaN] = results.map((all) => median(all.map((it) => it.value)));
  const [atollCpu, bullCpu] = results.map((all) => rounded(median(all.map((it) => it.cpuMicros))));
  const ratio = rounded(measure === measureWaiting ? bull / atoll : atoll / bull);
  rows.push({
    load,
    Atoll: rounded(atoll),
    BullMQ: rounded(bull),
    ratio,
    "Atoll CPU µs": atollCpu,
    "BullMQ CPU µs": bullCpu,
  });
}
console.table(rows);
