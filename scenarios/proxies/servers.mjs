// Starts a cluster, and a proxy with its configuration from the manual.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { machine, tmpdir } from "node:os";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

export const { ATOLL_BIN, ATOLL_PROXIES } = process.env;
const MANUAL = readFileSync(new URL("../../docs/proxies.md", import.meta.url), "utf8");
const HOST = "127.0.0.2";

/** Starts a program that ends with this process. Its `lines` are what it has printed so far. */
export function start(program, words) {
  const env = { LD_LIBRARY_PATH: `${ATOLL_PROXIES}/usr/lib/${machine()}-linux-gnu`, TMPDIR: tmpdir() };
  const child = spawn(program, words.split(" "), { env, stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill());
  const lines = [];
  createInterface(child.stdout).on("line", (line) => lines.push(line));
  return Object.assign(child, { lines });
}

export async function until(what, isTrue) {
  const deadline = performance.now() + 60_000;
  while (!(await isTrue())) {
    assert(performance.now() < deadline, `waited a minute for ${what}`);
    await setTimeout(100);
  }
}

/** Returns a map for each node, from the manual's ports to the real ones. */
export async function startCluster() {
  const { lines } = start(ATOLL_BIN, "dev --port=0 --nats-port=0 --log-level=error");
  await until("the cluster", () => lines.some((line) => line.startsWith("console:")));
  const nodes = lines.join("\n").matchAll(/clients \S+:(\d+), http\S+:(\d+), nats\S+:(\d+)/g);
  return [...nodes].map(([, client, http, nats]) => ({ 7400: client, 7402: http, 4222: nats }));
}

/** The manual's settings that raise a limit on a request. HAProxy has no default for its timeouts. */
const LIMITS = /^ *(client_max_body_size|client_body_timeout|grpc_read_timeout) .*\n/gm;

/**
 * Changes only the addresses, the paths and the user of the manual's configuration. With `hasDefaults`, the proxy
 * also keeps its default limits.
 */
export async function startProxy(name, nodes, { hasDefaults = false } = {}) {
  const folder = mkdtempSync(`${tmpdir()}/atoll-${name}-`);
  process.on("exit", () => rmSync(folder, { recursive: true }));
  const ports = {};
  for (const port of [7400, 4222, 8400, 8080]) ports[port] = await reservePort();
  const address = (port) => `${HOST}:${ports[port]}`;
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((it) => `${it}_temp_path ${folder}/${it};`);
  const text = MANUAL.match(new RegExp("```" + name + "\n([^`]+)"))[1]
    .replace(LIMITS, (line) => (hasDefaults ? "" : line))
    .replace(/(?<=db(\d):7400 check port )7402/g, (port, node) => nodes[node - 1][port])
    .replace(/db(\d):(\d+)/g, (_, node, port) => `127.0.0.1:${nodes[node - 1][port]}`)
    .replace(/\*:(\d+)/g, (_, port) => address(port))
    .replace("/run/", `${folder}/`)
    .replace("/usr/", `${ATOLL_PROXIES}/usr/`)
    .replace("user haproxy", "")
    .replace("http {", `daemon off; http { access_log off; ${paths.join(" ")}`);
  writeFileSync(`${folder}/config`, text);
  const flags = name === "nginx" ? "-e stderr -c" : "-W -db -f";
  const master = start(`${ATOLL_PROXIES}/usr/sbin/${name}`, `${flags} ${folder}/config`);
  for (const port of Object.values(ports)) await until(name, () => isListening(port));
  const seconds = [...text.matchAll(/timeout.* (\d+)s/g)].map((it) => Number(it[1]));
  return {
    address,
    timeoutMs: Math.max(...seconds) * 1000,
    reload: () => master.kill(name === "nginx" ? "SIGHUP" : "SIGUSR2"),
  };
}

/** The port stays bound on 127.0.0.1, so no other test gets it. The proxy binds it on `HOST`. */
async function reservePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  return server.address().port;
}

function isListening(port) {
  const socket = connect(port, HOST);
  return new Promise((resolve) => {
    socket.on("connect", () => resolve(true));
    socket.on("error", () => resolve(false));
  }).finally(() => socket.destroy());
}
