// Each function opens the watches, workers and subscriptions of one kind of client, under its own `name`.
//
// In its result, `send(value)` makes the value arrive once in each list of `received`. Some also have `breaks`, which
// counts lost connections, `echo`, which checks a subscription, and `finish`, which makes the last checks.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";

import { connect } from "../../typescript/dist/index.js";
import { ATOLL_BIN, ATOLL_PROXIES, start, until } from "./servers.mjs";

const require = createRequire(`${ATOLL_PROXIES}/`);

export async function typescript(name, address) {
  const db = await connect({ endpoints: address, timeoutMs: 60_000 });
  const keys = db.keyspace("default");
  const queue = keys.stream(name);
  await queue.create({ work: true });
  await queue.publish("held");
  const worker = await queue.consume("worker", { prefetch: 2, tries: 1 });
  const client = { breaks: 0 };
  const messages = collect(await db.subscribe(name, { onLost: () => client.breaks++ }), (it) => it.body);
  let held;
  const jobs = collect(worker, async (job) => {
    if (held) return job.ack().then(() => job.body);
    held = job;
  });
  return Object.assign(client, {
    received: { jobs, watch: collect(await keys.watch({ prefix: name }), (it) => it.value) },
    send: (value) => Promise.all([keys.put(name, value), queue.publish(value)]),
    echo: (value) => echo(name, messages, value, () => db.publish(name, value)),
    async finish() {
      await held.ack();
      // Together they exceed nginx's default limit for a body.
      const body = "x".repeat(1000);
      for (let count = 0; count < 3000; count++) await db.publish(name, body);
      await until(`the burst of ${name}`, () => messages.filter((it) => it === body).length === 3000);
      // The first flush may report the reload.
      await db.flush().catch((error) => assert.equal(error.code, "indeterminate"));
      await db.flush();
    },
  });
}

/** Runs transactions over two keyspaces until `finish`, which returns their number. An error ends the process. */
export async function transactions(name, address) {
  const db = await connect({ endpoints: address, timeoutMs: 60_000 });
  const orders = await db.createKeyspace(name, { shards: 1 });
  const queue = db.keyspace("default").stream(name);
  await queue.create({ work: true });
  const value = "x".repeat(8000);
  const load = { bytes: 0 };
  const jobIds = [];
  let isFinished = false;
  const users = Array.from({ length: 4 }, async (_, user) => {
    while (!isFinished) {
      const job = await db.transaction((tx) => {
        tx.put(orders, `order/${user}`, value);
        return tx.publishJob(queue, "");
      });
      jobIds.push(job.jobId);
      load.bytes += value.length;
    }
  });
  return Object.assign(load, {
    async finish() {
      isFinished = true;
      await Promise.all(users);
      assert.equal((await queue.info()).messages, BigInt(jobIds.length));
      await db.close();
      return jobIds.length;
    },
  });
}

export async function json(name, address) {
  async function post(route, request) {
    const headers = { "content-type": "application/json", connection: "close" };
    const options = { method: "POST", headers, body: JSON.stringify(request) };
    const response = await fetch(`http://${address}/v1/${route}`, options);
    if (!response.ok) assert.fail(`${name}: ${route}: ${await response.text()}`);
    return response;
  }
  const call = (route, request) => retry(async () => (await post(route, request)).json());
  const client = { breaks: 0 };
  let position;
  async function* events() {
    for (; ; client.breaks++) {
      const response = await retry(() => post("kv/watch", { start: name, heartbeat_ms: 1000, position }));
      try {
        for await (const line of createInterface(Readable.fromWeb(response.body))) {
          const changes = JSON.parse(line);
          assert.ifError(changes.error);
          position = changes.position;
          yield* changes.events;
        }
      } catch (error) {
        if (!isBroken(error)) throw error;
      }
    }
  }
  const join = { stream: name, consumer: "worker" };
  async function* deliveries() {
    for (let worker; ;) {
      const response = await call("streams/fetch", { join, worker });
      worker = response.worker;
      yield* response.deliveries;
    }
  }
  await call("streams/create", { stream: name, options: { work: true } });
  const watch = collect(events(), (it) => it.kv.value);
  const jobs = collect(deliveries(), async ({ message, token }) => {
    await call("streams/ack", { ...join, offset: message.offset, token });
    return message.body;
  });
  await until(`the watch of ${name}`, () => position);
  return Object.assign(client, {
    received: { watch, jobs },
    async send(value) {
      await call("kv/put", { key: name, value });
      await call("streams/publish", { stream: name, messages: [{ id: value, body: value }] });
    },
  });
}

export async function nats(name, address) {
  const { jetstream, jetstreamManager } = require("@nats-io/jetstream");
  // This has the effect of `nats_advertise = none`, which `atoll dev` lacks.
  const options = { servers: address, ignoreClusterUpdates: true };
  const connection = await require("@nats-io/transport-node").connect(options);
  const manager = await jetstreamManager(connection, { timeout: 60_000 });
  await manager.streams.add({ name, subjects: [`${name}.jobs`] });
  await manager.consumers.add(name, { durable_name: "worker", ack_policy: "explicit" });
  const streams = jetstream(connection);
  const consumer = await streams.consumers.get(name, "worker");
  const client = { breaks: 0 };
  collect(connection.status(), (it) => void (it.type === "disconnect" && client.breaks++));
  const messages = collect(connection.subscribe(name), (it) => it.string());
  // JetStream delivers a message again if its acknowledgement is lost.
  const jobs = collect(await consumer.consume(), (job) => {
    job.ack();
    return job.redelivered && jobs.includes(job.string()) ? undefined : job.string();
  });
  const report = (error) => console.log(`${name} repeats a publish: ${error.message}`);
  const publish = (value) => streams.publish(`${name}.jobs`, value, { msgID: value }).catch(report);
  return Object.assign(client, {
    received: { jobs },
    send: (value) => until(`a publish of ${name}`, () => publish(value)),
    echo: (value) => echo(name, messages, value, () => connection.publish(name, value)),
  });
}

export async function etcd(name, address) {
  const etcdctl = (words) => start(`${ATOLL_PROXIES}/usr/bin/etcdctl`, `--endpoints=${address} ${words}`);
  const lines = createInterface(etcdctl(`watch --rev=1 ${name}`).stdout);
  return {
    received: { watch: collect(lines, (line) => (["PUT", name].includes(line) ? undefined : line)) },
    send: (value) => succeed(etcdctl(`put --dial-timeout=60s --command-timeout=60s ${name} ${value}`)),
  };
}

/** The native library uses the proxy only as its first address. */
export async function native(name, address) {
  const atoll = (words) => start(ATOLL_BIN, `stream ${words} --endpoints=${address} --timeout=60s`);
  await succeed(atoll(`create ${name} --work`));
  const lines = createInterface(atoll(`consume ${name} --as=worker --ack --output=json`).stdout);
  return {
    received: { jobs: collect(lines, (line) => JSON.parse(line).body) },
    send: (value) => succeed(atoll(`publish ${name} ${value}`)),
  };
}

/** Returns a list that grows with the values of `items`. An error ends the process. */
function collect(items, toValue) {
  const values = [];
  void (async () => {
    for await (const item of items) {
      const value = await toValue(item);
      if (value !== undefined) values.push(String(value));
    }
  })();
  return values;
}

/** Publishes until the value arrives, because a subscriber misses messages while it connects again. */
function echo(name, messages, value, publish) {
  return until(`the subscription of ${name}`, async () => {
    await publish();
    return messages.includes(value);
  });
}

async function succeed(child) {
  const [code] = await once(child, "exit");
  assert.equal(code, 0, child.spawnargs.join(" "));
}

const isBroken = (error) => ["fetch failed", "terminated"].includes(error.message);

/** Repeats a call once if its connection broke. */
const retry = (call) => call().catch((error) => (isBroken(error) ? call() : Promise.reject(error)));
