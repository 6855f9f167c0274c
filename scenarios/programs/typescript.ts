// The TypeScript program of the scenarios that every library passes. ../README.md defines it.

import { createInterface } from "node:readline";

import { connect, PreconditionFailedError, type Client, type HeldLock } from "atoll-client";

const TIMEOUT_MS = 60_000;
const TTL_MS = 2_000;

async function accept(db: Client, orders: string): Promise<void> {
  console.log("ready");
  for await (const order of lines()) {
    const [id = ""] = order.split(" ");
    const outcome = await db.transaction(async (tx) => {
      if ((await tx.get(orders, id)) !== undefined) return "known";
      tx.put(orders, id, "open");
      tx.publish(db.keyspace(orders).stream("to-charge"), order);
      return "accepted";
    });
    console.log(outcome);
  }
}

async function charge(db: Client, orders: string, accounts: string): Promise<void> {
  const queue = db.keyspace(orders).stream("to-charge");
  await using worker = await queue.consume("charger", { prefetch: 4, tries: 0, ttlMs: TTL_MS });
  console.log("ready");
  for await (const job of worker) {
    const [id = "", customer = "", cents] = job.body.toString().split(" ");
    const charged = db.transaction(async (tx) => {
      const owed = Number((await tx.get(accounts, customer))?.toString() ?? 0);
      tx.put(accounts, customer, String(owed + Number(cents)));
      tx.put(orders, id, "charged");
      tx.publish(db.keyspace(accounts).stream("receipts"), id);
      tx.ack(job);
    });
    console.log((await isRefused(charged)) ? "refused" : "charged", id);
  }
}

async function hold(db: Client, keyspace: string): Promise<void> {
  const keys = db.keyspace(keyspace);
  let held: HeldLock | undefined;
  console.log("ready");
  for await (const line of lines()) {
    const [command, key = ""] = line.split(" ");
    if (command === "acquire") {
      held = await keys.lock("report", { ttlMs: TTL_MS });
      console.log("held", String(held.token));
    } else if (command === "write" && held) {
      const put = keys.guardedBy(held).put(key, String(held.token));
      console.log((await isRefused(put)) ? "refused" : "written");
    } else if (command === "release" && held) {
      await isRefused(held.release());
      console.log("released");
    } else {
      throw new Error(`unknown command: ${line}`);
    }
  }
}

async function write(db: Client, keyspace: string): Promise<void> {
  const keys = db.keyspace(keyspace);
  console.log("ready");
  for await (const line of lines()) {
    const [command, key = "", value = ""] = line.split(" ");
    if (command === "put") await keys.put(key, value);
    else if (command === "delete") await keys.delete(key);
    else throw new Error(`unknown command: ${line}`);
    console.log("written");
  }
}

async function watch(db: Client, keyspace: string): Promise<void> {
  await using events = await db.keyspace(keyspace).watch({ prefix: "key/" });
  console.log("ready");
  for await (const event of events) {
    const key = event.key.toString();
    console.log(event.type === "put" ? `put ${key} ${event.value.toString()}` : `delete ${key}`);
  }
}

function lines(): AsyncIterable<string> {
  return createInterface({ input: process.stdin });
}

/** Whether a call was refused because its lock or message was lost. */
async function isRefused(call: Promise<unknown>): Promise<boolean> {
  try {
    await call;
    return false;
  } catch (error) {
    if (error instanceof PreconditionFailedError) return true;
    throw error;
  }
}

const roles = new Map(Object.entries({ accept, charge, hold, write, watch }));
const [name = "", first = "", second = ""] = process.argv.slice(2);
const role = roles.get(name);
if (!role) throw new Error(`unknown role: ${name}`);
await using db = await connect({ timeoutMs: TIMEOUT_MS });
await role(db, first, second);
