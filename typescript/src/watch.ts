import { bytes, type Data, isData, type KeyRange, rangeOf, spanOf } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { Event_Kind, type WatchResponse } from "./generated/atoll/v1/atoll.js";
import { Kv } from "./methods.js";
import { Feed } from "./resource.js";

/** The timeout applies to the start. The signal ends the watch at any time. */
export interface WatchOptions extends CallOptions {
  /** Continues after the `position` of an earlier watch of the same keys. */
  position?: Data;
}

export type WatchEvent =
  | { type: "put"; key: Buffer; value: Buffer; revision: bigint }
  | { type: "delete"; key: Buffer; value: undefined; revision: bigint };

/** The changes of some keys, each once. It continues at another node when its node fails. */
export class Watch extends Feed<WatchEvent> {
  /** @internal */
  protected override readonly kind = "watch";
  readonly #responses: AsyncGenerator<WatchResponse, void>;
  #position: string;

  /** @internal */
  constructor(connection: Connection, keyspace: string, keys: Data | KeyRange, options: WatchOptions) {
    const range = isData(keys) ? { start: bytes(keys) } : rangeOf(spanOf(keys));
    const position = bytes(options.position ?? "").toString();
    super(connection, options.signal);
    this.#position = position;
    this.#responses = this.follow(Kv.watch, options, () => ({ keyspace, ...range, position: this.#position }));
  }

  /** @internal Waits for the first response, which has no events. */
  async start(): Promise<void> {
    const { value } = await this.#responses.next();
    if (value) this.#position = value.position;
  }

  /**
   * A watch that starts here misses no event that this one has yet to return. It may repeat the
   * last few events.
   */
  get position(): string {
    return this.#position;
  }

  /** @internal */
  protected async *items(): AsyncGenerator<WatchEvent, void> {
    for await (const { events, position } of this.#responses) {
      for (const [index, { kind, kv }] of events.entries()) {
        if (index === events.length - 1) this.#position = position;
        if (!kv) continue;
        const { key, value, modRevision: revision } = kv;
        if (kind === Event_Kind.PUT) yield { type: "put", key, value, revision };
        else yield { type: "delete", key, value: undefined, revision };
      }
      this.#position = position;
    }
  }
}
