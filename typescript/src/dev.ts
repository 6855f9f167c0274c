// A temporary cluster for tests.

import { type ChildProcessByStdio, spawn } from "node:child_process";
import { Socket } from "node:net";
import { createInterface } from "node:readline";
import type { Readable } from "node:stream";

import { integer } from "./arguments.js";
import { type Client, connect } from "./client.js";
import { checkOptions } from "./options.js";
import { ignore, within } from "./waiting.js";

/** How long the cluster may take to stop before it is killed. */
const STOP_MS = 30_000;
/** So much of the end of the log explains a failed start. */
const LOG_LENGTH_MAX = 4096;

export interface DevOptions {
  /** By default 1. */
  nodes?: number;
  /** The program `atoll`. By default the one in ATOLL_BIN, or on the PATH. */
  binary?: string;
}

/** Starts a cluster on free ports of this machine, and returns when it serves requests. */
export async function dev(options: DevOptions = {}): Promise<DevCluster> {
  checkOptions(options, ["nodes", "binary"]);
  const nodes = Number(integer("nodes", options.nodes, 1) ?? 1);
  const program = options.binary || process.env.ATOLL_BIN || "atoll";
  // It is detached, because Ctrl-C in an interactive session is meant for one call, not for the cluster.
  const child = spawn(program, ["dev", "--port=0", `--nodes=${nodes}`], {
    stdio: ["ignore", "pipe", "pipe"],
    detached: true,
  });
  await new Promise((resolve, reject) => child.once("spawn", resolve).on("error", reject)).catch((cause: unknown) => {
    throw new Error(`dev() can't start ${program}: put \`atoll\` on the PATH, or name it in ATOLL_BIN`, { cause });
  });
  let log = "";
  child.stderr.setEncoding("utf8").on("data", (text: string) => (log = (log + text).slice(-LOG_LENGTH_MAX)));
  const cluster = new DevCluster(child);
  for await (const line of createInterface(child.stdout)) {
    cluster.endpoints.push(...(/clients (\S+),/.exec(line)?.slice(1) ?? []));
    if (cluster.endpoints.length === nodes) break;
  }
  if (cluster.endpoints.length < nodes) {
    await cluster.close();
    throw new Error(`\`atoll dev\` ended with code ${String(child.exitCode)}: ${log.trim()}`);
  }
  child.stdout.resume();
  child.unref();
  for (const pipe of [child.stdout, child.stderr]) if (pipe instanceof Socket) pipe.unref();
  return cluster;
}

/** A running `atoll dev`. It stops and deletes its data when it is closed, or when this process ends. */
export class DevCluster implements AsyncDisposable {
  /** The addresses of its nodes, for `connect`. */
  readonly endpoints: string[] = [];
  readonly #child: ChildProcessByStdio<null, Readable, Readable>;
  readonly #ended: Promise<true>;
  readonly #clients: Client[] = [];

  /** @internal */
  constructor(child: ChildProcessByStdio<null, Readable, Readable>) {
    this.#child = child;
    this.#ended = new Promise((resolve) => child.once("close", () => resolve(true)));
    // The end of this process closes the pipe, even if it is killed. The shell then stops the cluster.
    const watchdog = spawn("/bin/sh", ["-c", `read _; kill ${String(child.pid)}`], {
      stdio: ["pipe", "ignore", "ignore"],
      detached: true,
    });
    watchdog.on("error", ignore).unref();
    child.once("exit", () => watchdog.kill("SIGKILL"));
  }

  /** Returns a new client, which is closed with the cluster. */
  async connect(): Promise<Client> {
    const client = await connect({ endpoints: this.endpoints });
    this.#clients.push(client);
    return client;
  }

  async close(): Promise<void> {
    await Promise.all(this.#clients.splice(0).map((it) => it.close()));
    this.#child.ref();
    this.#child.kill();
    if (await within(this.#ended, STOP_MS)) return;
    this.#child.kill("SIGKILL");
    await within(this.#ended, STOP_MS);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
