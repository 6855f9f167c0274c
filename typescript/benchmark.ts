// Compares this package on Atoll with the package etcd3 on etcd: puts and gets with 64 concurrent calls.
//
//     npm run build && ATOLL_BIN=../target/release/atoll npm run benchmark -- [SECONDS] [ROUNDS]
//
// Each server is one node with its data in the temporary folder. `etcd` must be on the PATH.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempDisposableSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { Etcd3 } from "etcd3";

import { Cluster, freeAddress } from "./test/cluster.ts";

const CALLS = 64;
const KEYS = 1000;
const VALUE = Buffer.alloc(100, "v");
const [seconds = 3, rounds = 5] = process.argv.slice(2).map(Number);

async function measure(call: (key: string) => PromiseLike<unknown>, seconds: number) {
  const began = performance.now();
  const cpuBefore = process.cpuUsage();
  let calls = 0;
  const caller = async () => {
    while (performance.now() < began + 1000 * seconds) await call(`key/${calls++ % KEYS}`);
  };
  await Promise.all(Array.from({ length: CALLS }, caller));
  const { user, system } = process.cpuUsage(cpuBefore);
  return { rate: (1000 * calls) / (performance.now() - began), cpuMicros: (user + system) / calls };
}

async function startEtcd(cleanup: AsyncDisposableStack) {
  const folder = cleanup.use(mkdtempDisposableSync(join(tmpdir(), "etcd-"))).path;
  const url = `http://${await freeAddress()}`;
  const urls = [
    `--listen-client-urls=${url}`,
    `--advertise-client-urls=${url}`,
    "--listen-peer-urls=http://127.0.0.1:0",
  ];
  const server = spawn("etcd", [`--data-dir=${folder}`, ...urls], { stdio: ["ignore", "ignore", "pipe"] });
  cleanup.defer(async () => {
    if (server.kill("SIGKILL")) await once(server, "exit");
  });
  await new Promise((resolve, reject) => {
    server.on("error", reject).on("exit", (code) => reject(new Error(`etcd ended with code ${code}`)));
    server.stderr.on("data", (data) => String(data).includes("ready to serve client requests") && resolve(data));
  });
  return cleanup.adopt(new Etcd3({ hosts: url }), (client) => client.close());
}

function median(numbers: number[]): number {
  return Math.round(numbers.toSorted((a, b) => a - b)[numbers.length >> 1] ?? NaN);
}

await using cleanup = new AsyncDisposableStack();
const etcd = await startEtcd(cleanup);
await using cluster = await Cluster.start(1);
await using db = await cluster.connect();
const keys = db.keyspace();
const loads = Object.entries({
  "put, atoll-client": (key: string) => keys.put(key, VALUE),
  "put, etcd3": (key: string) => etcd.put(key).value(VALUE).exec(),
  "get, atoll-client": (key: string) => keys.get(key),
  "get, etcd3": (key: string) => etcd.get(key).buffer(),
}).map(([name, call]) => ({ name, call, results: [] as { rate: number; cpuMicros: number }[] }));

// Lets the compiler optimize both clients. The loads then take turns, so that noise affects all alike.
for (const { call } of loads) await measure(call, 1);
for (let round = 0; round < rounds; round++) {
  for (const { call, results } of loads) results.push(await measure(call, seconds));
}
console.table(
  loads.map(({ name, results }) => ({
    load: name,
    "calls per second": median(results.map((it) => it.rate)),
    "client CPU per call, µs": median(results.map((it) => it.cpuMicros)),
  })),
);
