// Checks the names and types of options at run time, because not every caller has a compiler.

import { invalid } from "./errors.js";

/** The options of every call. */
export const CALL = ["signal", "timeoutMs"];

type Type = [description: string, fits: (value: unknown) => boolean];

const FLAG: Type = ["true or false", (it) => typeof it === "boolean" || it === 0 || it === 1];
const TEXT: Type = ["a string", (it) => typeof it === "string"];
const FUNCTION: Type = ["a function", (it) => typeof it === "function"];
const RECORD: Type = ["a plain object", isPlain];

/** A name has the same type in all calls. Numbers, times and data are checked where they are converted. */
const TYPES: Record<string, Type> = {
  around: FUNCTION,
  backoff: RECORD,
  binary: TEXT,
  byKey: FLAG,
  copies: TEXT,
  cron: TEXT,
  descending: FLAG,
  each: RECORD,
  endpoints: ["a string or an array of strings", (it) => typeof it === "string" || isTexts(it)],
  follow: FLAG,
  force: FLAG,
  headers: RECORD,
  keepExisting: FLAG,
  lease: ["a lease", (it) => typeof (it as { id?: unknown }).id === "bigint"],
  missed: TEXT,
  onDead: FUNCTION,
  onError: FUNCTION,
  onLost: FUNCTION,
  overlap: TEXT,
  parse: FUNCTION,
  password: TEXT,
  protocol: TEXT,
  queue: TEXT,
  shared: FLAG,
  signal: ["an AbortSignal", (it) => typeof (it as Partial<AbortSignal>).throwIfAborted === "function"],
  skipRemoved: FLAG,
  splitKeys: ["an array", Array.isArray],
  subjects: ["an array of strings", isTexts],
  timeZone: TEXT,
  tls: ["a plain object", (it) => it === false || isPlain(it)],
  tlsDir: TEXT,
  traceparent: FUNCTION,
  user: TEXT,
  weights: ["an array", Array.isArray],
  work: FLAG,
};

/** Refuses an unknown option, and one of the wrong type. */
export function checkOptions(options: unknown, known = CALL): void {
  if (options === undefined) return;
  if (!isPlain(options)) throw invalid(`the options have the type ${typeOf(options)}, but must be a plain object`);
  for (const [name, value] of Object.entries(options)) {
    const type = TYPES[name];
    if (!known.includes(name)) {
      const similar = known.find((it) => it.toLowerCase().startsWith(name.toLowerCase().replaceAll("_", "")));
      const hint = similar === undefined ? "" : `; the nearest one is ${similar}`;
      throw invalid(`there is no option ${name}, only ${known.join(", ")}${hint}`);
    } else if (type && value !== undefined && value !== null && !type[1](value)) {
      throw invalid(`${name} has the type ${typeOf(value)}, but must be ${type[0]}`);
    }
  }
}

/** Converts a bigint, or text such as that of an environment variable. */
export function numberOf(name: string, value: unknown, expected = "a number"): number {
  const isText = typeof value === "string" && value.trim() !== "";
  if (isText || typeof value === "number" || typeof value === "bigint" || value === null) return Number(value);
  throw invalid(`${name} has the type ${typeOf(value)}, but must be ${expected}`);
}

export function isPlain(value: unknown): value is Record<string, unknown> {
  return typeOf(value) === "Object";
}

function isTexts(value: unknown): boolean {
  return Array.isArray(value) && value.every((it) => typeof it === "string");
}

export function typeOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
