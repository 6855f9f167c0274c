// Sends the puts, deletes and gets of one leaderless key that have waited for their turn.
//
// Such a keyspace has no watches and revisions, so a write that a later one replaces need not be sent.
// What each call finds follows from the write before it. But no call succeeds before the cluster has
// accepted one that needs the same permission, quota and size. The TTL of a put that is not sent is not
// checked, and another node may have accepted the size. After a refusal, the calls are sent one by one.

import { bytes } from "./arguments.js";
import { AtollError } from "./errors.js";
import { KeyValue } from "./generated/atoll/v1/atoll.js";
import { afterFailedBatch, endsBatch, type KeyCall, type KeyResult, type SendOne } from "./key-call.js";
import type { Batch, Limits, TurnLimits } from "./key-order.js";
import { ignore } from "./waiting.js";

/** The first call is a write. */
export function sendLeaderless(calls: KeyCall[], limits: TurnLimits, sendOne: SendOne): Promise<KeyResult>[] {
  const batch = limits.batch as Batch;
  const deadline = performance.now() + limits.timeoutMs;
  const send = (call: KeyCall) =>
    sendOne(call, { signal: limits.signal, timeoutMs: Math.max(1, deadline - performance.now()), endsAt: endsBatch });
  const responses = new Map<KeyCall, Promise<KeyResult>>();
  let sent: Promise<unknown> = Promise.resolve();
  for (const write of writesToSend(calls, batch.accepted.valueBytes)) {
    const response = sent.then(() => send(write));
    response.catch(ignore);
    responses.set(write, response);
    sent = response;
  }
  // A user may be allowed to write the key, but not to read it.
  const firstGet = calls.find((it) => it.type === "get");
  const mayRead = firstGet && send(firstGet).catch(unlessConflict);
  mayRead?.catch(ignore);

  const awaited = [...responses.keys()];
  let previous: Promise<unknown> = Promise.resolve();
  let lastWrite: KeyCall | undefined;
  return calls.map((call, index) => {
    // A call waits for the next write that is sent, or else for the last one.
    const response = responses.get(awaited[0] as KeyCall) as Promise<KeyResult>;
    if (call === awaited[0] && awaited.length > 1) awaited.shift();
    const before = lastWrite;
    if (call.type !== "get") lastWrite = call;
    const onSuccess = async (own: KeyResult) => {
      if (call.type === "get") await mayRead;
      batch.accepted.valueBytes = Math.max(batch.accepted.valueBytes, valueBytesOf(call));
      // Only the cluster knows what a delete at the start finds.
      return call.type === "delete" && index === 0 ? own : resultOf(call, before);
    };
    const onFailure = (error: unknown) => afterFailedBatch(error, call, batch.limits[index] as Limits, sendOne);
    const result = previous.then(() => response).then(onSuccess, onFailure);
    previous = result.catch(ignore);
    return result;
  });
}

/** Selects the writes that decide the effects and the refusals of all, in their order. */
function writesToSend(calls: KeyCall[], acceptedBytes: number): KeyCall[] {
  const writes = calls.filter((it) => it.type !== "get");
  // The first delete is always sent, because it also removes the key's counter and set.
  const afterDelete = writes.findIndex((it) => it.type === "delete") + 1;
  const parts = [writes.slice(0, afterDelete), writes.slice(afterDelete)];
  const selected = new Set(parts.flatMap((part) => [decisivePut(part, acceptedBytes), part.at(-1)]));
  return writes.filter((it) => selected.has(it));
}

/** Returns the last put whose success shows that all are accepted. Any does that for a quota, but not for a size. */
function decisivePut(writes: KeyCall[], acceptedBytes: number): KeyCall | undefined {
  const puts = writes.filter((it) => it.type === "put");
  const largest = Math.max(...puts.map(valueBytesOf));
  return puts.findLast((it) => largest <= acceptedBytes || valueBytesOf(it) === largest);
}

/** The read may come before the writes that resolve the key's concurrent values. It was permitted. */
function unlessConflict(error: unknown): void {
  if (!(error instanceof AtollError) || error.cause !== "concurrent_values") throw error;
}

function valueBytesOf(call: KeyCall): number {
  return call.type === "put" ? call.request.value.length : 0;
}

function resultOf({ type }: KeyCall, before: KeyCall | undefined): KeyResult {
  const put = before?.type === "put" ? before.request : undefined;
  if (type === "get") return { kv: put && KeyValue.create({ key: bytes(put.key), value: bytes(put.value) }) };
  return { revision: 0n, deleted: put ? 1n : 0n };
}
