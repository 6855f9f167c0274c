// Durable and ordered consumers, buckets and an object store, with the npm client.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as pause } from "node:timers/promises";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import { connect, nanos } from "@nats-io/transport-node";

setTimeout(() => assert.fail("not done within two minutes"), 120_000);
const connection = await connect({ servers: process.env.NATS_URL, reconnectTimeWait: 100 });
const [manager, js] = [await jetstreamManager(connection), jetstream(connection)];
const upTo = (count) => [...Array(count).keys()];

async function until(isDone) {
  while (!isDone()) await pause(50);
}

// During an election, calls time out.
async function publish(numbers) {
  for (const n of numbers) {
    while (!(await js.publish("orders.new", `${n}`, { msgID: `${n}` }).catch(() => pause(100))));
  }
}

await manager.streams.add({ name: "ORDERS", subjects: ["orders.>"], num_replicas: 3 });
await assert.rejects(manager.streams.add({ name: "COPY", mirror: { name: "ORDERS" } }), /mirror/);
await manager.streams.update("ORDERS", { max_msgs: 1000 });
await manager.consumers.add("ORDERS", { durable_name: "worker", ack_policy: "explicit", ack_wait: nanos(2000) });

const [done, ordered] = [new Set(), []];
const worker = await js.consumers.get("ORDERS", "worker");
await worker.consume({
  callback: (message) => {
    if (message.info.deliveryCount === 1) return message.nak(10);
    done.add(Number(message.string()));
    message.ack();
  },
});
const reader = await js.consumers.get("ORDERS");
await reader.consume({ callback: (message) => void ordered.push(Number(message.string())) });
await publish(upTo(10));
await assert.rejects(js.publish("orders.new", "x", { expect: { lastSequence: 3 } }), /wrong last sequence: 10/);
await until(() => done.size === 10);

const bucket = await new Kvm(connection).create("config", { history: 3 });
const revision = await bucket.create("a", "1");
await bucket.update("a", "2", revision);
await assert.rejects(bucket.update("a", "3", revision), /wrong last sequence/);
await bucket.put("b", "1");
await bucket.delete("b");
assert.deepEqual(await Array.fromAsync(await bucket.keys()), ["a"]);
const watched = [];
const watch = await bucket.watch({ key: "a" });
(async () => {
  for await (const entry of watch) watched.push(entry.string());
})();
await until(() => watched.length === 1);

const files = await new Objm(connection).create("files");
const report = Uint8Array.from(upTo(300_000));
await files.putBlob({ name: "report" }, report);
const sessions = await new Kvm(connection).create("sessions", { markerTTL: 600_000 });
await sessions.create("anna", "1", "1s");

console.log("kill");
await once(process.stdin, "data");

await publish(upTo(20).slice(10));
await until(() => done.size === 20 && ordered.length >= 20);
assert.deepEqual(ordered, upTo(20));
await bucket.put("a", "3");
assert.equal((await bucket.get("a")).string(), "3");
await until(() => watched.length === 2);
assert.deepEqual(watched, ["2", "3"]);
assert.deepEqual(await Array.fromAsync(await bucket.history({ key: "a" }), (it) => it.string()), ["1", "2", "3"]);
await bucket.destroy();
assert.deepEqual(await files.getBlob("report"), report);
while ((await sessions.get("anna")).operation !== "PURGE") await pause(50);
assert.ok(await manager.streams.deleteMessage("ORDERS", 1));
await connection.close();
console.log("ok");
process.exit(0);
