// Reads a key in the order of its calls.
//
// Later writes may follow a read in its message. If its response is then lost, a plain repeat could see
// them. So the repeat reads the revision before the first of them that has taken effect.

import type { Connection } from "./connection.js";
import { AtollError, hasCode, timedOut } from "./errors.js";
import type { GetRequest, GetResponse } from "./generated/atoll/v1/atoll.js";
import type { Place, TurnLimits } from "./key-order.js";
import { type Fields, Kv } from "./methods.js";
import { within } from "./waiting.js";

type WriteResponse = { revision: bigint; deleted?: bigint };

export function readInOrder(
  connection: Connection,
  request: Fields<GetRequest>,
  limits: TurnLimits,
): Promise<GetResponse> {
  const deadline = performance.now() + limits.timeoutMs;
  const readEarlier = async (signal: AbortSignal | undefined) => {
    const atRevision = await revisionBefore(limits.place as Place, deadline, signal);
    try {
      const timeoutMs = Math.max(1, deadline - performance.now());
      // The call has been admitted already, and must not wait for a second permit.
      return await connection.poll(Kv.get, { ...request, atRevision }, { timeoutMs, signal });
    } catch (error) {
      throw hasCode(error, "compacted") ? notRepeatable("the value before a later write has left the history") : error;
    }
  };
  return connection.read(Kv.get, request, { ...limits, readEarlier });
}

/** Waits for the first write that takes effect after the read. Returns undefined if all of them were refused. */
async function revisionBefore(
  read: Place,
  deadline: number,
  signal: AbortSignal | undefined,
): Promise<bigint | undefined> {
  for (const write of read.overtakenBy ?? []) {
    let response: WriteResponse | undefined;
    try {
      response = await within(write.response as Promise<WriteResponse>, deadline - performance.now(), signal);
    } catch (error) {
      signal?.throwIfAborted();
      if (hasHadNoEffect(error)) continue;
      throw notRepeatable("the revision of a later write on its key is unknown");
    }
    if (!response) {
      throw timedOut(
        `the read has got no response, and a later write on its key has not ended within ${read.limits.timeoutMs} ms`,
      );
    }
    // The delete of a missing key makes no new revision.
    return response.deleted === 0n ? response.revision : response.revision - 1n;
  }
  // A read of the latest revision must come after the earlier calls.
  while (!read.isFree()) await read.wait(deadline, signal);
  return undefined;
}

/** Only the shard refuses an increment for its sum, and it would have known the id of an applied one. */
function hasHadNoEffect(error: unknown): boolean {
  if (!(error instanceof AtollError)) return false;
  // After this refusal, the write is sent again without a command id.
  if (error.cause === "leaderless") return false;
  return error.happened === "no" || error.cause === "out_of_bounds" || error.cause === "overflow";
}

function notRepeatable(reason: string): AtollError {
  const message = `the response to the read was lost, and ${reason}`;
  return AtollError.from({ code: "unreachable", message, retry: "now" });
}
