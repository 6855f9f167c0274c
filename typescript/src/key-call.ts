// The gets, puts and deletes of one key, and what all their batches have in common.

import type { RepeatOptions } from "./connection.js";
import { AtollError, timedOut, withOutcome } from "./errors.js";
import type { DeleteRequest, KeyValue, PutRequest } from "./generated/atoll/v1/atoll.js";
import type { Limits, TurnLimits } from "./key-order.js";
import type { Fields } from "./methods.js";

export type PutCall = { type: "put"; request: Fields<PutRequest> & { key: Buffer; value: Buffer } };

/** A call on one key. */
export type KeyCall = { type: "get"; key: Buffer } | PutCall | { type: "delete"; request: Fields<DeleteRequest> };

/** Has the field that belongs to the type of its call. */
export interface KeyResult {
  kv?: KeyValue | undefined;
  revision?: bigint;
  deleted?: bigint;
}

export type SendOne = (call: KeyCall, limits: TurnLimits & Pick<RepeatOptions, "endsAt">) => Promise<KeyResult>;

/** A batch does not wait for room, since it would hold back a delete or keep a put beyond its own timeout. */
export function endsBatch(error: AtollError): boolean {
  return error.code === "disk_full";
}

/** Handles the failure of a batch for one of its calls. A refusal may concern another call, so this one is sent alone. */
export function afterFailedBatch(error: unknown, call: KeyCall, own: Limits, sendOne: SendOne): Promise<KeyResult> {
  const isRefusal =
    error instanceof AtollError && error.happened === "no" && (error.retry === "never" || endsBatch(error));
  if (!isRefusal) throw call.type === "get" ? withOutcome(error, "no") : error;
  const leftMs = own.deadline - performance.now();
  if (leftMs <= 0) throw timedOut(`the call has waited ${own.timeoutMs} ms for earlier calls on its key`);
  return sendOne(call, { timeoutMs: leftMs, signal: own.signal });
}
