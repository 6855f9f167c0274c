// Runs clients through the proxies of docs/proxies.md: at the start, after an idle time, and across a reload.
// TypeScript's transactions also run with the proxies' default limits.
//
// `cargo x proxies` sets ATOLL_BIN to the binary, and ATOLL_PROXIES to the folder that install.sh has filled.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

import { etcd, json, native, nats, transactions, typescript } from "./clients.mjs";
import { startCluster, startProxy, until } from "./servers.mjs";

const KINDS_BY_PORT = { 7400: [typescript, json, etcd, native], 4222: [nats], 8400: [typescript, etcd], 8080: [json] };

async function check(proxyName, nodes) {
  const proxy = await startProxy(proxyName, nodes);
  const clients = [];
  for (const [port, kinds] of Object.entries(KINDS_BY_PORT)) {
    for (const open of kinds) {
      const name = `${proxyName}-${open.name}-${port}`;
      clients.push(Object.assign(await open(name, proxy.address(port)), { name }));
    }
  }
  const sent = [];
  async function send() {
    const value = `value-${sent.length}`;
    sent.push(value);
    await Promise.all(clients.map((it) => it.send(value)));
  }
  async function expectAll(phase) {
    await send();
    for (const { name, received, echo } of clients) {
      for (const [kind, values] of Object.entries(received)) {
        const what = `${kind} of ${name} ${phase}`;
        await until(what, () => values.length >= sent.length);
        const arrange = (list) => (kind === "watch" ? list : list.toSorted());
        assert.deepEqual({ [what]: arrange(values) }, { [what]: arrange(sent) });
      }
      await echo?.(phase);
    }
    console.log(`${proxyName}: ${clients.length} clients have ${sent.length} values ${phase}`);
  }
  await expectAll("at the start");

  // The proxy's own clock must pass its timeout, so there is no event to wait for.
  await setTimeout(proxy.timeoutMs + 5000);
  await expectAll("after the idle time");
  for (const { name, breaks } of clients) assert(!breaks, `${name} lost its connection while it was idle`);

  proxy.reload();
  await until(`${proxyName} to close its old connections`, async () => {
    await send();
    return clients.every((it) => it.breaks !== 0);
  });
  await expectAll("after the reload");
  for (const client of clients) await client.finish?.();
  console.log(`${proxyName}: ok`);
}

/** A transaction whose request the proxy cuts is still applied once, but its results are lost. */
async function checkTransactions(proxyName, nodes) {
  const proxy = await startProxy(proxyName, nodes, { hasDefaults: true });
  const load = await transactions(`${proxyName}-transactions`, proxy.address(8400));
  await until(`the first transactions through ${proxyName}`, () => load.bytes > 200_000);
  proxy.reload();
  // The old process cuts its requests after 10 s by its own clock.
  await setTimeout(12_000);
  await until(`3 MB through ${proxyName}`, () => load.bytes > 3_000_000);
  console.log(`${proxyName}: ${await load.finish()} transactions have their results, with defaults and a reload`);
}

// Each child process has a listener that ends it.
process.setMaxListeners(0);
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));
setTimeout(600_000).then(() => assert.fail("the test has not ended in ten minutes"));
const nodes = await startCluster();
await Promise.all(["nginx", "haproxy"].flatMap((name) => [check(name, nodes), checkTransactions(name, nodes)]));
process.exit(0);
