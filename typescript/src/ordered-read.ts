// Reads a key in the order of its calls.
//
// Later writes may follow a read in its message. If its response is then lost, a plain repeat could see
// them. So the repeat reads the revision before the first of them that has taken effect.

import type { Connection } from "./connection.js";
import { AtollError, hasCode } from "./errors.js";
import type { GetRequest, GetResponse } from "./generated/atoll/v1/atoll.js";
import type { Place, TurnLimits } from "./key-order.js";
import { type Fields, Kv } from "./methods.js";

export async function readInOrder(
  connection: Connection,
  request: Fields<GetRequest>,
  limits: TurnLimits,
): Promise<GetResponse> {
  const { place, signal } = limits;
  const deadline = performance.now() + limits.timeoutMs;
  try {
    return await connection.read(Kv.get, request, limits);
  } catch (error) {
    if (!place?.overtakenBy) throw error;
  }
  while (!place.isFree()) await place.wait(deadline, signal);
  const atRevision = await revisionBefore(place.overtakenBy);
  try {
    const timeoutMs = Math.max(1, deadline - performance.now());
    return await connection.read(Kv.get, { ...request, atRevision }, { timeoutMs, signal });
  } catch (error) {
    throw hasCode(error, "compacted") ? notRepeatable("the value before a later write has left the history") : error;
  }
}

/** Returns undefined if all of the writes were refused. They must have ended. */
async function revisionBefore(writes: Place[]): Promise<bigint | undefined> {
  for (const write of writes) {
    try {
      const { revision, deleted } = (await write.response) as { revision: bigint; deleted?: bigint };
      // The delete of a missing key makes no new revision.
      return deleted === 0n ? revision : revision - 1n;
    } catch (error) {
      if (!hasHadNoEffect(error)) throw notRepeatable("the revision of a later write on its key is unknown");
    }
  }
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
