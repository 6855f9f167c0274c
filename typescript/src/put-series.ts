// Sends the puts of one strict key that have waited for their turn as one command.

import type { Connection } from "./connection.js";
import { afterFailedBatch, endsBatch, type KeyResult, type PutCall, type SendOne } from "./key-call.js";
import type { Batch, Limits, TurnLimits } from "./key-order.js";
import { Kv } from "./methods.js";
import { ignore } from "./waiting.js";

/** The first cluster format that has `Kv.PutSeries`. */
export const SERIES_FORMAT = 8;

/** The puts have the same TTL, and neither a lease nor guards. Returns the result that each would have alone. */
export function sendSeries(
  connection: Connection,
  puts: PutCall[],
  limits: TurnLimits,
  sendOne: SendOne,
): Promise<KeyResult>[] {
  const { keyspace, key, ttlMs } = (puts[0] as PutCall).request;
  const values = puts.map((it) => it.request.value);
  const series = connection.command(Kv.putSeries, { keyspace, key, values, ttlMs }, { ...limits, endsAt: endsBatch });
  let previous: Promise<unknown> = series.catch(ignore);
  return puts.map((put, index) => {
    const onSuccess = ({ revision }: { revision: bigint }) => ({
      revision: revision - BigInt(puts.length - 1 - index),
    });
    const own = (limits.batch as Batch).limits[index] as Limits;
    const onFailure = (error: unknown) => afterFailedBatch(error, put, own, sendOne);
    const result = previous.then(() => series).then(onSuccess, onFailure);
    previous = result.catch(ignore);
    return result;
  });
}
