import { bytes, integer, milliseconds, rangeOf, type Span } from "./arguments.js";
import type { CallOptions, Connection, RepeatOptions } from "./connection.js";
import { Consistency, type KeyValue, type RangeRequest, type RangeResponse } from "./generated/atoll/v1/atoll.js";
import { type Fields, Kv } from "./methods.js";
import type { Duration } from "./time.js";

/** The first page travels in the stream of calls, where a large one would delay the other calls. */
const FIRST_PAGE_BYTES = 256n << 10n;

/** The timeout applies to each page. */
export interface ScanOptions extends CallOptions {
  limit?: number;
  descending?: boolean;
  /** Any replica that is no older may respond. Each page then shows another moment, which is quicker under writes. */
  maxAgeMs?: Duration;
}

/** All the keys that a span of one shard had at a revision. */
export interface Page extends Span {
  kvs: KeyValue[];
  revision: bigint;
}

export type ReadPage = (request: Fields<RangeRequest>, options: RepeatOptions) => Promise<RangeResponse>;

export async function* pagesOf(
  connection: Connection,
  keyspace: string,
  span: Span,
  options: ScanOptions,
  readPage: ReadPage = (request, limits) => connection.read(Kv.range, request, limits),
): AsyncGenerator<Page> {
  const { descending, signal, timeoutMs } = options;
  let limit = integer("limit", options.limit);
  const maxStalenessMs = milliseconds("maxAgeMs", options.maxAgeMs, 1);
  const consistency = maxStalenessMs === undefined ? undefined : Consistency.STALE;
  const fields = { keyspace, descending, consistency, maxStalenessMs, endsAtLimit: true };
  let rest = span;
  let snapshot: Buffer | undefined;
  while (limit !== 0n && (!rest.end || rest.start.compare(rest.end) < 0)) {
    const isLarge = rest !== span;
    const maxBytes = isLarge ? undefined : FIRST_PAGE_BYTES;
    const request = Object.assign({ limit, snapshot, maxBytes }, fields, rangeOf(rest));
    const page = await readPage(request, { signal, timeoutMs, isLarge });
    const { kvs, revision, next } = page;
    snapshot = page.snapshot;
    if (limit !== undefined) limit -= BigInt(kvs.length);
    // A page that reaches the limit says nothing about the keys beyond its last one.
    const last = limit === 0n ? kvs.at(-1)?.key : undefined;
    if (descending) yield { kvs, revision, start: last ? bytes(last) : (next ?? rest.start), end: rest.end };
    else yield { kvs, revision, start: rest.start, end: last ? successor(last) : (next ?? rest.end) };
    if (!next) return;
    rest = descending ? { start: rest.start, end: next } : { start: next, end: rest.end };
  }
}

function successor(key: Buffer): Buffer {
  return Buffer.concat([key, Buffer.of(0)]);
}
