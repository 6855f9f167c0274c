// Single jobs of a queue, with their form in the schema.

import { inspect } from "node:util";

import { integer } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import { invalid } from "./errors.js";
import type * as wire from "./generated/atoll/v1/streams.js";
import { Message } from "./message.js";

/** A node keeps no more bytes of a reason. */
const REASON_LENGTH_MAX = 1024;
const PAGE_ITEMS_MAX = 1000;

export type QueuedJobState = "waiting" | "delayed" | "in_progress" | "retrying" | "dead";

export interface PublishedJob {
  /** Such as "17", or "3:17" in partition 3. */
  id: string;
  /** The message's own `id` was known, and the job is the original one. */
  duplicate: boolean;
}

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
  };
}

/** @internal */
export function jobOutcome({ outcome, job }: wire.JobOutcome): JobOutcome {
  return { outcome, id: job || undefined } as JobOutcome;
}

/** @internal */
export function publishedJob({ partition, offset, duplicate }: wire.PublishedMessage): PublishedJob {
  return { id: partition === undefined ? String(offset) : [partition, offset].join(":"), duplicate };
}

/** @internal */
export function dueTime(time: Date): bigint | undefined {
  if (!(time as Partial<Date> | undefined)?.getTime)
    throw invalid(`the due time is ${String(time)}, but must be a Date`);
  return integer("the due time", Math.max(0, time.getTime()));
}

/** @internal */
export function pageLimit(given: number | undefined): number {
  const limit = Number(integer("limit", given, 1) ?? 0);
  if (limit > PAGE_ITEMS_MAX) throw invalid(`limit is ${limit}, but must be at most ${PAGE_ITEMS_MAX}`);
  return limit;
}

/** @internal A program can throw any value. */
export function reasonText(reason: unknown): string {
  if (reason === undefined || reason === null) return "";
  const show = (it: unknown) => (typeof it === "string" || it instanceof Error ? String(it) : inspect(it));
  let text = show(reason);
  // The limit also ends a cycle of causes.
  for (let it: unknown = reason; it instanceof Error && it.cause && text.length < REASON_LENGTH_MAX; it = it.cause) {
    text += `; cause: ${show(it.cause)}`;
  }
  return text.slice(0, REASON_LENGTH_MAX);
}
