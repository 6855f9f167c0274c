import { randomBytes } from "node:crypto";

import type { CommandId } from "./generated/atoll/v1/atoll.js";

/** A shard keeps 1,024 replies of a client id, from its oldest open sequence on. */
const WINDOW = 1000n;

interface Sequences {
  next: bigint;
  /** In ascending order. */
  open: Set<bigint>;
}

/**
 * Numbers the writes of a client. While one slow write holds back the window of a client id, the
 * other writes use a further client id.
 */
export class CommandIds {
  readonly #clients = new Map<bigint, Sequences>();

  begin(): CommandId {
    for (const [client, sequences] of this.#clients) {
      const [firstUnacknowledged = sequences.next] = sequences.open;
      if (sequences.next - firstUnacknowledged >= WINDOW) continue;
      const sequence = sequences.next++;
      sequences.open.add(sequence);
      return { client, sequence, firstUnacknowledged };
    }
    this.#clients.set(randomBytes(8).readBigUInt64LE() || 1n, { next: 1n, open: new Set() });
    return this.begin();
  }

  /** The write will not be sent again. */
  end(id: CommandId): void {
    this.#clients.get(id.client)?.open.delete(id.sequence);
  }

  /** Stops using a client id that a shard has forgotten. */
  retire(id: CommandId): void {
    this.#clients.delete(id.client);
  }
}
