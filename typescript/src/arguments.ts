// Checks the caller's arguments, and converts them to the types of the schema.

import { invalid } from "./errors.js";
import type { RangeEnd } from "./generated/atoll/v1/atoll.js";
import type { Lease } from "./lease.js";
import { NO_BYTES } from "./no-bytes.js";
import { CALL, checkOptions, isPlain, numberOf } from "./options.js";
import { type Duration, durationMs } from "./time.js";

/** A key, value, name or body. A string is stored as UTF-8. */
export type Data = string | Uint8Array;

/** The keys with a prefix, or those from `start` to before `end`. `{}` means all keys. */
export type KeyRange = { prefix: Data; start?: never; end?: never } | { prefix?: never; start?: Data; end?: Data };

/** The keys from `start` to before `end`, or to the end of the keyspace. */
export interface Span {
  start: Buffer;
  end: Buffer | undefined;
}

/** At most one of these. Without any, the key loses its TTL or lease. */
export interface PutOptions {
  /** The key is deleted after this time. */
  ttlMs?: Duration;
  /** The key is deleted when the lease ends. */
  lease?: Lease;
}

/** The error at a bound has the cause "out_of_bounds". */
export interface IncrementOptions {
  /** A negative amount is refused if the result would be smaller. */
  min?: number | bigint;
  /** A positive amount is refused if the result would be larger. */
  max?: number | bigint;
  /** The key is deleted after this time, unless it expires or has a lease already. */
  ttlMs?: Duration;
}

export function isData(value: unknown): value is Data {
  return typeof value === "string" || value instanceof Uint8Array;
}

/** Copies the data, so that the caller may change it while a call is in progress. */
export function bytes(data: Data): Buffer {
  if (!isData(data)) throw invalid(`expected a string or a Uint8Array, got ${typeof data}`);
  return data.length === 0 ? NO_BYTES : Buffer.from(data);
}

/** Converts a count. A fraction is rounded up. */
export function integer(name: string, given: number | undefined, min = 0): bigint | undefined {
  if (given === undefined) return undefined;
  const value = numberOf(name, given);
  if (!(value >= 0 && Math.ceil(value) >= min && value <= Number.MAX_SAFE_INTEGER)) {
    throw invalid(`${name} is ${given}, but must be a finite number from ${min} on`);
  }
  return BigInt(Math.ceil(value));
}

/** Converts a duration. A fraction is rounded up. */
export function milliseconds(name: string, given: Duration | undefined, min = 0): bigint | undefined {
  return given === undefined ? undefined : integer(name, durationMs(name, given), min);
}

export function spanOf(range: KeyRange): Span {
  // A string or a misspelled field would otherwise select all keys.
  const fields = isPlain(range) ? Object.keys(range).sort().join() : "another type";
  if (!["", "prefix", "start", "end", "end,start"].includes(fields)) {
    throw invalid(`a range has either a prefix, or a start and an end, but this one has ${fields}`);
  }
  if (fields !== "prefix") {
    const end = range.end === undefined ? undefined : bytes(range.end);
    return { start: bytes(range.start ?? ""), end };
  }
  const start = bytes(range.prefix as Data);
  const last = start.findLastIndex((byte) => byte < 0xff);
  if (last < 0) return { start, end: undefined };
  const end = Buffer.from(start.subarray(0, last + 1));
  end.writeUInt8(start.readUInt8(last) + 1, last);
  return { start, end };
}

/** As {@link spanOf}, but a variable that is empty or undefined can't select further keys. */
export function spanToDelete(range: KeyRange): Span {
  const span = spanOf(range);
  const isAll = span.start.length === 0 && !span.end && range.start === undefined;
  if (!isAll && Object.values(range).every(isData)) return span;
  throw invalid('the range to delete has an empty prefix or an undefined bound; { start: "" } is all keys');
}

export function rangeOf({ start, end }: Span): { start: Buffer; end: RangeEnd } {
  return { start, end: end ? { until: end } : { unbounded: true } };
}

export function putOf(key: Data, value: Data, options: PutOptions) {
  checkOptions(options, ["ttlMs", "lease", ...CALL]);
  const { ttlMs, lease } = options;
  lease?.checkOpen?.();
  return { key: bytes(key), value: bytes(value), ttlMs: milliseconds("ttlMs", ttlMs, 1), lease: lease?.id };
}

export function incrementOf(key: Data, amount: number | bigint, options: IncrementOptions) {
  checkOptions(options, ["min", "max", "ttlMs", ...CALL]);
  const min = options.min === undefined ? undefined : signed("min", options.min);
  const max = options.max === undefined ? undefined : signed("max", options.max);
  return {
    key: bytes(key),
    amount: signed("amount", amount),
    min,
    max,
    ttlMs: milliseconds("ttlMs", options.ttlMs, 1),
  };
}

export function signed(name: string, value: number | bigint): bigint {
  const fits = typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value);
  if (!fits) throw invalid(`${name} is ${value}, but must be a whole number of 64 bits`);
  return BigInt(value);
}
