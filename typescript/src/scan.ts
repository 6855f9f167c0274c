import { bytes, integer, rangeOf, type Span } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import type { KeyValue } from "./generated/atoll/v1/atoll.js";
import { Kv } from "./methods.js";

/** The timeout applies to each page. */
export interface ScanOptions extends CallOptions {
  limit?: number;
  descending?: boolean;
}

/** All the keys that a span of one shard had at a revision. */
export interface Page extends Span {
  kvs: KeyValue[];
  revision: bigint;
}

export async function* pagesOf(
  connection: Connection,
  keyspace: string,
  span: Span,
  options: ScanOptions,
): AsyncGenerator<Page> {
  const { descending } = options;
  let limit = integer("limit", options.limit);
  let rest = span;
  while (limit !== 0n && (!rest.end || rest.start.compare(rest.end) < 0)) {
    const request = { keyspace, ...rangeOf(rest), descending, limit };
    const { kvs, revision, next } = await connection.read(Kv.range, request, options);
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
