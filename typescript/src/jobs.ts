// Single jobs of a queue, with their form in the schema.

import { inspect } from "node:util";

import { bytes, type Data, integer, milliseconds } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import { invalid } from "./errors.js";
import type * as wire from "./generated/atoll/v1/streams.js";
import { Message, PUBLISH, type PublishOptions } from "./message.js";
import { checkOptions, numberOf } from "./options.js";
import { type Duration, durationMs, epochMs, isDuration, type Time } from "./time.js";

/** A node keeps no more bytes of a reason. */
const REASON_LENGTH_MAX = 1024;
const CAUSE = "; cause: ";
const CAUSES_MAX = 32;
const CAUSE_LENGTH_MIN = 160;
const PAGE_ITEMS_MAX = 1000;
const BACKOFF_FIRST_MS = 1000n;
const BACKOFF_MAX_MS = 3_600_000n;
const DELAY_MS_MAX = 366n * 86_400_000n;

export type QueuedJobState = "waiting" | "delayed" | "in_progress" | "retrying" | "dead";

export interface PublishedJob {
  /** Names the job in its stream. It is refused after the stream was restored, or deleted and created again. */
  id: string;
  /** The message's own `id` was known, or a job of its name has kept it out. The job is the original one. */
  duplicate: boolean;
}

/** The pause after a job's first failure, which doubles with each further one. */
export interface Backoff {
  /** By default 1,000. */
  firstMs?: Duration;
  /** By default an hour, or `firstMs` if that is longer. */
  maxMs?: Duration;
  /** From 0, the default, to 1. A random part of the pause, up to this one, is left out. */
  jitter?: number;
}

/** They replace the options of the runner for one job. */
export interface RetryOptions {
  /** The failures after which the job is a dead letter; 0 means no limit. */
  tries?: number;
  backoff?: Backoff;
}

export interface JobOptions extends PublishOptions, RetryOptions {
  /** The job replaces those of this name that wait. `cancelNamedJob` cancels it. */
  name?: Data;
  /** With `name`: a job of that name that waits stays, and this one is a `duplicate`. */
  keepExisting?: boolean;
  /** With `name`: the job's progress and its result or error are kept for so long, for `jobStatus` and `jobResult`. */
  keepMs?: Duration;
}

/** @internal */
export const JOB = [...PUBLISH, "name", "keepExisting", "keepMs", "tries", "backoff"];

export interface QueuedJob {
  /** A job gets a new id when it becomes a dead letter, and when that is retried. */
  id: string;
  state: QueuedJobState;
  message: Message;
  failures: number;
  lastError: string | undefined;
  /** When its delay or backoff ends. */
  dueAt: Date | undefined;
  /** The session of the worker that has it. */
  worker: bigint | undefined;
  workerHost: string | undefined;
  /** When that worker has begun it. */
  startedAt: Date | undefined;
}

export interface ListJobsOptions extends CallOptions {
  /** The `next` of the page before. */
  from?: string;
  /** Up to 1,000; by default 100. */
  limit?: number;
}

/** A change comes too late if a worker has the job, or if the job is gone. */
export type JobOutcome = { outcome: "done"; id: string } | { outcome: "in_progress" | "gone"; id: undefined };

/** @internal */
export function queuedJob(job: wire.QueuedJob): QueuedJob {
  return {
    id: job.job,
    state: job.state as QueuedJobState,
    message: new Message(job.message, job.partition),
    failures: Number(job.failures),
    lastError: job.lastError || undefined,
    dueAt: job.dueAtMs === undefined ? undefined : new Date(Number(job.dueAtMs)),
    worker: job.worker,
    workerHost: job.workerHost || undefined,
    startedAt: job.startedAtMs === undefined ? undefined : new Date(Number(job.startedAtMs)),
  };
}

/** @internal */
export function namingOf({ name, keepExisting }: JobOptions): { name: Buffer; keepExisting: boolean } | undefined {
  if (name !== undefined) return { name: bytes(name), keepExisting: Boolean(keepExisting) };
  if (keepExisting) throw invalid("keepExisting needs a name");
  return undefined;
}

/** @internal */
export function backoffOf(backoff: Backoff): wire.Backoff {
  checkOptions(backoff, ["firstMs", "maxMs", "jitter"]);
  const firstMs = milliseconds("firstMs", backoff.firstMs) ?? BACKOFF_FIRST_MS;
  const maxMs = milliseconds("maxMs", backoff.maxMs) ?? (firstMs > BACKOFF_MAX_MS ? firstMs : BACKOFF_MAX_MS);
  const jitter = numberOf("jitter", backoff.jitter ?? 0);
  if (maxMs < firstMs || maxMs > DELAY_MS_MAX) {
    throw invalid(`maxMs is ${maxMs}, but must be from firstMs, which is ${firstMs}, to 366 days`);
  }
  if (!(jitter >= 0 && jitter <= 1)) throw invalid(`jitter is ${jitter}, but must be from 0 to 1`);
  return { firstMs, maxMs, jitter };
}

/** @internal The headers that carry these options to a runner, as in docs/formats/job-outcomes.md. */
export function jobHeadersOf({ tries, backoff, keepMs, name }: JobOptions): wire.MessageHeader[] {
  const headers: wire.MessageHeader[] = [];
  const add = (header: string, ...value: Data[]) =>
    headers.push({ name: bytes(header), value: Buffer.concat(value.map(bytes)) });
  if (tries !== undefined) add("atoll-tries", String(integer("tries", tries)));
  if (backoff) {
    const { firstMs, maxMs, jitter } = backoffOf(backoff);
    add("atoll-backoff", `${firstMs},${maxMs},${jitter}`);
  }
  if (keepMs !== undefined) {
    if (name === undefined) throw invalid("keepMs needs a name");
    add("atoll-keep", String(milliseconds("keepMs", keepMs, 1)), ":", name);
  }
  return headers;
}

/** @internal */
export function jobOutcome({ outcome, job }: wire.JobOutcome): JobOutcome {
  return { outcome, id: job || undefined } as JobOutcome;
}

/** @internal */
export function publishedJob(published: wire.PublishedMessage): PublishedJob {
  return { id: jobIdOf(published), duplicate: published.duplicate };
}

/** @internal Nodes of 0.5.0 send no id. */
export function jobIdOf({ job, partition, offset }: Omit<wire.PublishedMessage, "duplicate">): string {
  return job || (partition === undefined ? String(offset) : [partition, offset].join(":"));
}

/** @internal */
export function dueTime(time: Time): bigint | undefined {
  return integer("the due time", Math.max(0, epochMs("the due time", time)));
}

/** @internal */
export function pageLimit(given: number | undefined): number {
  const limit = Number(integer("limit", given, 1) ?? 0);
  if (limit > PAGE_ITEMS_MAX) throw invalid(`limit is ${limit}, but must be at most ${PAGE_ITEMS_MAX}`);
  return limit;
}

/** @internal */
export function postponementOf(until: Duration | Time): { delayMs?: bigint; dueAtMs?: bigint } {
  return isDuration(until)
    ? { delayMs: integer("the delay", durationMs("the delay", until)) }
    : { dueAtMs: dueTime(until) };
}

/** @internal A program can throw any value. An error is followed by its causes, and the errors that it groups. */
export function reasonText(reason: unknown): string {
  if (reason === undefined || reason === null) return "";
  const found = new Set<unknown>();
  const add = (it: unknown) => {
    if (found.has(it) || found.size >= CAUSES_MAX) return;
    found.add(it);
    if (!isError(it)) return;
    const { errors, cause } = it as Partial<AggregateError>;
    if (Array.isArray(errors)) errors.slice(0, CAUSES_MAX).forEach(add);
    if (cause) add(cause);
  };
  try {
    add(reason);
    const texts = [...found].map((it) => (typeof it === "string" || isError(it) ? String(it) : inspect(it)));
    // A long message must leave room for its causes.
    const share = Math.max(REASON_LENGTH_MAX / texts.length, CAUSE_LENGTH_MIN);
    const isTooLong = texts.join(CAUSE).length > REASON_LENGTH_MAX;
    return texts
      .map((it) => (isTooLong ? it.slice(0, share) : it))
      .join(CAUSE)
      .slice(0, REASON_LENGTH_MAX);
  } catch {
    return "an error that can't be shown as text";
  }
}

/** @internal An error of another context, as in Jest, is no instance of this `Error`. */
export function isError(value: unknown): value is Error {
  return value instanceof Error || Error.isError(value);
}
