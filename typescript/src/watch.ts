import { bytes, type Data, isData, type KeyRange, rangeOf, spanOf } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { Event_Kind, type WatchRequest, type WatchResponse } from "./generated/atoll/v1/atoll.js";
import { type Fields, Kv } from "./methods.js";
import { Feed } from "./resource.js";
import { ignore } from "./waiting.js";

/**
 * A watch may get two responses in the stream of calls. Asking for the third opens a call of its own. That
 * happens after this time at the latest, so that the node keeps the events of a watch that is read late.
 */
const OWN_CALL_MS = 100;
const OWN_CALL_RESPONSE = 3;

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
  /** The responses that were asked for before the program needed them. */
  readonly #ahead: Promise<IteratorResult<WatchResponse, void>>[] = [];
  #asked = 0;
  #timer: NodeJS.Timeout | undefined;
  #position: string;

  /** @internal */
  constructor(connection: Connection, keyspace: string, keys: Data | KeyRange, options: WatchOptions) {
    const range = isData(keys) ? { start: bytes(keys) } : rangeOf(spanOf(keys));
    const position = bytes(options.position ?? "").toString();
    super(connection, options.signal);
    this.#position = position;
    this.#responses = this.#receive({ keyspace, ...range, position }, options);
  }

  /** @internal Waits for the first response, which has no events. */
  async start(): Promise<void> {
    const { value } = await this.#ask();
    if (value) this.#position = value.position;
    if (!this.isStopped) this.#timer = setTimeout(() => this.#readAhead(), OWN_CALL_MS);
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
    for (;;) {
      const { done, value: response } = await (this.#ahead.shift() ?? this.#ask());
      if (done) return;
      const { events, position } = response;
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

  /** @internal */
  protected override finish(): void {
    clearTimeout(this.#timer);
  }

  /** Each call continues after the last response, which the program may not have read yet. */
  async *#receive(request: Fields<WatchRequest>, options: CallOptions): AsyncGenerator<WatchResponse, void> {
    for await (const response of this.follow(Kv.watch, options, () => request)) {
      request.position = response.position;
      yield response;
    }
  }

  #ask(): Promise<IteratorResult<WatchResponse, void>> {
    this.#asked++;
    return this.#responses.next();
  }

  #readAhead(): void {
    while (this.#asked < OWN_CALL_RESPONSE) {
      const response = this.#ask();
      // The program gets the error when it reads on.
      response.catch(ignore);
      this.#ahead.push(response);
    }
  }
}
