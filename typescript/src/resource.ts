import type { Connection } from "./connection.js";
import { closed, hasCode } from "./errors.js";
import { ignore, onAbort } from "./waiting.js";

/** Something that stays open until it or its client is closed. */
export abstract class Resource implements AsyncDisposable {
  /** @internal */
  readonly connection: Connection;
  readonly #stopper = new AbortController();
  readonly #stopListening: () => void;
  #closing: Promise<void> | undefined;

  /** @internal An abort of `signal` closes the resource. */
  constructor(connection: Connection, signal?: AbortSignal) {
    signal?.throwIfAborted();
    this.connection = connection;
    connection.resources.add(this);
    this.#stopListening = onAbort(signal, () => this.fail(signal?.reason));
  }

  /** Further calls return the result of the first. */
  close(): Promise<void> {
    if (this.#closing) return this.#closing;
    // A listener of the signal may call this method again.
    this.#closing = Promise.resolve()
      .then(() => this.finish())
      .finally(() => this.connection.resources.delete(this));
    this.#stopListening();
    this.stop(closed(this.constructor.name.toLowerCase()));
    return this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal Aborts when the resource's background work is to end. */
  get stopped(): AbortSignal {
    return this.#stopper.signal;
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

  /** @internal Tells the cluster that the resource is closed. */
  protected finish(): Promise<void> {
    return Promise.resolve();
  }
}

/**
 * Items for a `for await` loop. Leaving the loop closes the feed, and closing the feed ends the loop.
 */
export abstract class Feed<T> extends Resource implements AsyncIterableIterator<T, undefined> {
  #items: AsyncIterator<T, void> | undefined;

  async next(): Promise<IteratorResult<T, undefined>> {
    try {
      this.stopped.throwIfAborted();
      const next = await (this.#items ??= this.items()).next();
      if (!next.done) return next;
    } catch (error) {
      this.fail(error);
      if (!hasCode(error, "closed")) throw error;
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

  /** @internal Must throw the reason of `stopped` when that aborts. */
  protected abstract items(): AsyncIterator<T, void>;
}
