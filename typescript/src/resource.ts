import type { CallOptions, Connection, Streamed } from "./connection.js";
import { HEARTBEAT_MS } from "./endpoint.js";
import { closedWithoutTrace, hasCode } from "./errors.js";
import type { Fields, Method } from "./methods.js";
import { ignore, onAbort, yieldIfDue } from "./waiting.js";

/** Something that stays open until it or its client is closed. */
export abstract class Resource implements AsyncDisposable {
  /** @internal */
  readonly connection: Connection;
  /** @internal What errors call it. */
  protected abstract readonly kind: string;
  readonly #stopper = new AbortController();
  /** @internal Aborts when the resource's background work is to end. */
  readonly stopped = this.#stopper.signal;
  readonly #stopListening: () => void;
  #closing: Promise<void> | undefined;

  /** @internal An abort of `signal` closes the resource. */
  constructor(connection: Connection, signal?: AbortSignal) {
    signal?.throwIfAborted();
    this.connection = connection;
    connection.resources.add(this);
    this.#stopListening = onAbort(signal, () => this.fail(signal?.reason));
  }

  /** @internal */
  get isStopped(): boolean {
    return this.stopped.aborted;
  }

  /** Further calls return the result of the first. */
  close(): Promise<void> {
    if (this.#closing) return this.#closing;
    // A listener of the signal may call this method again.
    this.#closing = Promise.resolve()
      .then(() => this.finish?.())
      .finally(() => this.connection.resources.delete(this));
    this.#stopListening();
    this.stop(closedWithoutTrace(this.kind));
    return this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal */
  stop(reason: unknown): void {
    this.#stopper.abort(reason);
  }

  /** @internal Closes the resource in the background. */
  fail(reason: unknown): void {
    this.stop(reason);
    this.close().catch(ignore);
  }

  /** @internal Returns the resource once `start` has succeeded. A failure or an abort before that closes it. */
  async after(start: Promise<unknown>, signal?: AbortSignal): Promise<this> {
    if (signal?.aborted) this.fail(signal.reason);
    const stopListening = onAbort(signal, () => this.fail(signal?.reason));
    await start.catch((error: unknown) => this.fail(error)).finally(stopListening);
    this.stopped.throwIfAborted();
    return this;
  }

  /** @internal Tells the cluster that the resource is closed. */
  protected finish?(): Promise<void> | void;
}

/**
 * Items for a `for await` loop. Leaving the loop closes the feed, and closing the feed ends the loop.
 */
export abstract class Feed<T> extends Resource implements AsyncIterableIterator<T, undefined> {
  #items: AsyncIterator<T, void> | undefined;

  async next(): Promise<IteratorResult<T, undefined>> {
    const pause = yieldIfDue();
    if (pause) await pause;
    try {
      this.stopped.throwIfAborted();
      const next = await (this.#items ??= this.items()).next();
      if (!next.done) return next;
    } catch (error) {
      this.fail(error);
      if (!hasCode(this.stopped.reason, "closed")) throw this.stopped.reason;
    }
    await this.close().catch(ignore);
    return { done: true, value: undefined };
  }

  async return(): Promise<IteratorResult<T, undefined>> {
    await this.close();
    return { done: true, value: undefined };
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  /** @internal Yields the responses of a streaming call. `request` is called again for each node. */
  protected follow<Q, R extends Streamed>(
    method: Method<Q, R>,
    options: CallOptions,
    request: () => Fields<Q> & object,
  ) {
    const encode = () => method.encode(Object.assign({ heartbeatMs: HEARTBEAT_MS }, request()));
    return this.connection.stream(method, {
      timeoutMs: options.timeoutMs,
      signal: this.stopped,
      request: encode,
      start: (call) => call.end(encode()),
    });
  }

  /** @internal Must throw when `stopped` aborts. */
  protected abstract items(): AsyncIterator<T, void>;
}
