// Real clusters for the tests, from the program in ATOLL_BIN.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer } from "node:net";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

import { type Client, connect, type ConnectOptions } from "atoll-client";

export const ATOLL = process.env.ATOLL_BIN ?? "atoll";
/** Long enough for any machine. No test that passes waits for it. */
export const PATIENCE_MS = 60_000;

export const run = promisify(execFile);

// The handlers of "exit" stop the nodes, also when the runner ends a file that has timed out.
process.once("SIGTERM", () => process.exit(1));

/** A running `atoll dev`. */
export class Cluster implements AsyncDisposable {
  readonly endpoints: string[] = [];
  readonly #process: ChildProcess;
  #console = "";

  private constructor(process: ChildProcess) {
    this.#process = process;
  }

  static async start(nodes: number): Promise<Cluster> {
    const child = spawn(ATOLL, ["dev", "--port=0", `--nodes=${nodes}`, "--log-level=error"], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    process.once("exit", () => child.kill());
    const cluster = new Cluster(child);
    for await (const line of createInterface(child.stdout)) {
      cluster.endpoints.push(...(/clients (\S+),/.exec(line)?.slice(1) ?? []));
      cluster.#console = /^console: http:\/\/(\S+)/.exec(line)?.[1] ?? "";
      if (cluster.#console) break;
    }
    assert.equal(cluster.endpoints.length, nodes, "atoll dev has not started");
    child.stdout.resume();
    return cluster;
  }

  /** Starts a cluster that lasts until the tests of the file have ended. */
  static async shared(nodes: number): Promise<{ cluster: Cluster; db: Client }> {
    const stack = new AsyncDisposableStack();
    const cluster = stack.use(await Cluster.start(nodes));
    const db = stack.use(await cluster.connect());
    after(() => stack.disposeAsync());
    return { cluster, db };
  }

  /** The variables that lead all commands and clients to this cluster. */
  get variables(): Record<string, string> {
    return { ATOLL_ENDPOINTS: this.endpoints.join(), ATOLL_DEV_CONSOLE: this.#console };
  }

  connect(options: ConnectOptions = {}): Promise<Client> {
    return connect({ endpoints: this.endpoints, timeoutMs: PATIENCE_MS, ...options });
  }

  /** Ends a node at once, as a crash does. */
  async stop(node: number): Promise<void> {
    await run(ATOLL, ["dev", "stop", String(node), "--console", this.#console]);
  }

  async restart(node: number): Promise<void> {
    await run(ATOLL, ["dev", "start", String(node), "--console", this.#console]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#process.kill()) await once(this.#process, "exit");
  }
}

/**
 * Returns an address that stays reserved until this process ends. While a connection uses a port, the
 * kernel gives it to no other socket, but a server that sets SO_REUSEADDR can listen on it.
 */
export async function freeAddress(): Promise<string> {
  const server = createServer((accepted) => accepted.unref()).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  createConnection(port, "127.0.0.1").unref();
  await once(server, "connection");
  server.close();
  return `127.0.0.1:${port}`;
}

export function newName(): string {
  return `test-${randomUUID().slice(0, 8)}`;
}

/** Polls until the condition holds. */
export async function until(condition: () => unknown): Promise<void> {
  const deadline = performance.now() + PATIENCE_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `this has not become true: ${condition}`);
    await setTimeout(10);
  }
}

export async function next<T>(items: AsyncIterator<T>): Promise<T> {
  const result = await items.next();
  assert.ok(!result.done, "the items have ended");
  return result.value;
}

export function keysOf(entries: { key: Buffer }[]): string[] {
  return entries.map(({ key }) => key.toString());
}
