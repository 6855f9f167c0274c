// The messages of streams, and their form in the schema.

import { bytes, type Data, milliseconds } from "./arguments.js";
import { invalid } from "./errors.js";
import * as wire from "./generated/atoll/v1/streams.js";
import type { Fields } from "./methods.js";
import type { Duration } from "./time.js";

export interface PublishOptions {
  /** A message with the id of one from the last two minutes is left out. */
  id?: Data;
  /** Selects the partition, and orders the work of consumers with `byKey`. */
  key?: Data;
  subject?: string;
  headers?: Record<string, Data>;
  /** Consumers get the message after this time. */
  delayMs?: Duration;
}

/** @internal */
export const PUBLISH = ["id", "key", "subject", "headers", "delayMs"];

const JOB_NAME = "atoll-job-name";

/** A message of a stream. */
export class Message {
  readonly body: Buffer;
  readonly key: Buffer;
  readonly subject: string;
  /** Of several headers with one name, this has the last. */
  readonly headers: Record<string, string>;
  /** The name that its publisher has given the job. */
  readonly jobName: string | undefined;
  readonly offset: bigint;
  readonly partition: number | undefined;
  readonly appendedAt: Date;

  /** @internal */
  constructor(message = wire.StreamMessage.create(), partition?: number) {
    this.body = message.body;
    this.key = message.key;
    this.subject = message.subject.toString();
    const headers = message.headers.map((it) => [it.name.toString(), it.value.toString()] as const);
    this.headers = headers.length > 0 ? Object.fromEntries(headers) : {};
    this.jobName = this.headers[JOB_NAME];
    this.offset = message.offset;
    this.partition = partition;
    this.appendedAt = new Date(Number(message.appendedAtMs));
  }
}

/** @internal */
export function newMessage(body: Data, options: PublishOptions, traceparent?: string): Fields<wire.NewStreamMessage> {
  const headers = Object.entries(options.headers ?? {});
  if (traceparent && options.headers?.traceparent === undefined) headers.push(["traceparent", traceparent]);
  return {
    body: bytes(body),
    id: idOf(options.id ?? ""),
    key: bytes(options.key ?? ""),
    subject: bytes(options.subject ?? ""),
    headers: headers.map(([name, value]) => ({ name: bytes(name), value: bytes(value) })),
    delayMs: milliseconds("delayMs", options.delayMs),
  };
}

/** A number, as from `JSON.parse`, counts as its digits. One that was rounded could equal another id. */
function idOf(id: Data | number | bigint): Buffer {
  if (typeof id === "number" && !Number.isSafeInteger(id))
    throw invalid(`id is ${id}, but a number must be whole and below 2^53`);
  return bytes(typeof id === "number" || typeof id === "bigint" ? String(id) : id);
}
