import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";

import { bytes, type Data, milliseconds } from "./arguments.js";
import { invalid } from "./errors.js";
import { checkOptions } from "./options.js";
import type { Duration } from "./time.js";

export interface ConnectOptions {
  /**
   * The nodes to use: "host:port", several separated by commas, or an array. By default
   * ATOLL_ENDPOINTS, or 127.0.0.1:7400.
   */
  endpoints?: string | readonly string[];
  /** The limit of each call, with its retries. By default 10,000. */
  timeoutMs?: Duration;
  /** A folder with ca.crt, and optionally tls.crt and tls.key. By default ATOLL_TLS_DIR. */
  tlsDir?: string;
  /** The content of those files, instead of `tlsDir`. */
  tls?: { ca: Data; cert?: Data; key?: Data };
  /** By default ATOLL_USER. */
  user?: string;
  /** By default the first line of the file ATOLL_PASSWORD_FILE. */
  password?: string;
  /** Returns the current span as in W3C Trace Context. Messages for streams get it as their header `traceparent`. */
  traceparent?: () => string | undefined;
  /** Ends the attempt to connect. */
  signal?: AbortSignal;
}

export type Settings = ReturnType<typeof settingsOf>;

/** Completes the options from the environment. */
export function settingsOf(options: ConnectOptions) {
  checkOptions(options, ["endpoints", "timeoutMs", "tlsDir", "tls", "user", "password", "traceparent", "signal"]);
  const endpoints = options.endpoints ?? variable("ATOLL_ENDPOINTS") ?? "127.0.0.1:7400";
  const list = typeof endpoints === "string" ? endpoints : endpoints.join();
  const addresses = list.split(",").map((address) => address.trim());
  // The address is not repeated in the message, since a URL may contain a password.
  const wrong = addresses.findIndex((address) => !/^([\w.-]+|\[[\w:.]+\]):\d+$/.test(address));
  if (wrong >= 0) throw invalid(`endpoint ${wrong + 1} does not have the form host:port`);
  const timeoutMs = Number(milliseconds("timeoutMs", options.timeoutMs, 1) ?? 10_000);
  return { addresses, timeoutMs, tls: tlsOf(options), login: loginOf(options), traceparent: options.traceparent };
}

function tlsOf({ tls, tlsDir }: ConnectOptions): { ca: Buffer; cert?: Buffer; key?: Buffer } | undefined {
  if (tls && tlsDir) throw invalid("give either tls or tlsDir, not both");
  if (tls) checkOptions(tls, ["ca", "cert", "key"]);
  const optional = (data?: Data) => (data ? bytes(data) : undefined);
  if (tls) return { ca: bytes(tls.ca), cert: optional(tls.cert), key: optional(tls.key) };
  const folder = tlsDir ?? variable("ATOLL_TLS_DIR");
  if (!folder) return undefined;
  const read = (name: string) => readFile(join(folder, name));
  const hasCertificate = ["tls.crt", "tls.key"].some((name) => existsSync(join(folder, name)));
  return { ca: read("ca.crt"), ...(hasCertificate && { cert: read("tls.crt"), key: read("tls.key") }) };
}

function loginOf({ user = variable("ATOLL_USER"), password }: ConnectOptions) {
  if (!user) {
    if (password !== undefined) throw invalid("a password needs a user");
    return undefined;
  }
  if (password !== undefined) return { user, password };
  const path = variable("ATOLL_PASSWORD_FILE");
  if (!path) throw invalid(`user ${user} needs a password, or ATOLL_PASSWORD_FILE`);
  const content = readFile(path);
  const encoding = content[0] === 0xff && content[1] === 0xfe ? "utf-16le" : "utf-8";
  return { user, password: new TextDecoder(encoding).decode(content).replace(/\r?\n.*/s, "") };
}

function variable(name: string): string | undefined {
  return process.env[name] || undefined;
}

function readFile(path: string): Buffer {
  try {
    return readFileSync(path);
  } catch (error) {
    throw invalid(`cannot read ${path}: ${String((error as NodeJS.ErrnoException).code)}`);
  }
}
