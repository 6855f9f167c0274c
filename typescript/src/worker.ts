// The workers of `consume`. A background loop fetches messages, which also keeps the worker alive.

import { type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import type { Delivery } from "./delivery.js";
import { hasCode, timedOut } from "./errors.js";
import { Fetcher, joinOf, type JoinOptions } from "./fetcher.js";
import { checkOptions } from "./options.js";
import { Feed } from "./resource.js";
import type { Stream } from "./stream.js";
import { Condition, endOfTurn, ignore, within } from "./waiting.js";

/** The timeout applies to the start. The signal closes the worker at any time. */
export interface ConsumeOptions extends JoinOptions, CallOptions {
  /** The number of messages that the program works on at once. By default 1. */
  prefetch?: number;
  /** The offset or position at which a new consumer begins. */
  from?: bigint | string;
}

/** Yields messages. Closing it returns those that are not acknowledged, without a failure. */
export class Worker extends Feed<Delivery> {
  /** @internal */
  protected override readonly kind = "worker";
  readonly #fetcher: Fetcher;
  /** Fetched, and not yet given to the program. */
  readonly #queue: Delivery[] = [];
  readonly #changed = new Condition();
  /** Ends the call of `Fetch` that is in progress when the worker is closed. */
  readonly #ender = new AbortController();
  #last: Delivery | undefined;
  #draining: Promise<void> | undefined;

  /** @internal */
  constructor(connection: Connection, stream: Stream<unknown>, consumer: Data, options: ConsumeOptions) {
    const from = String(options.from ?? "");
    const prefetch = Number(integer("prefetch", options.prefetch, 1) ?? 1);
    const join = { ...joinOf(consumer, prefetch, options), ...(/^\d+$/.test(from) ? { from } : { position: from }) };
    super(connection, options.signal);
    this.#fetcher = new Fetcher(connection, [{ stream }], join, { stopped: this.stopped, changed: this.#changed });
  }

  /** @internal Joins the consumer, and starts the background loop. */
  async start({ timeoutMs }: CallOptions): Promise<void> {
    await within(
      this.#fetcher.fetch(this.#room(), 1, { timeoutMs, signal: this.#ender.signal }),
      Infinity,
      this.stopped,
    );
    this.#run().catch((error: unknown) => this.fail(error));
  }

  /**
   * Yields no more messages, waits until those that the program has are acknowledged or failed, and
   * closes the worker. By default it waits without a limit. A timeout or an abort closes the worker too.
   */
  async drain(options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    const timeoutMs = this.connection.timeoutOf({ timeoutMs: options.timeoutMs ?? Infinity });
    this.#draining ??= this.#waitUntilIdle();
    const idle = this.#draining.then(() => true);
    try {
      if (!(await within(idle, timeoutMs, options.signal)))
        throw timedOut(`the worker still had messages in progress after ${timeoutMs} ms`);
    } catch (error) {
      // The program may exit next, which would fail the messages that have not gone back.
      await this.close().catch(ignore);
      if (!hasCode(error, "closed")) throw error;
    }
    await this.close();
  }

  /** Leaving the loop before `ack` or `nak`, as an exception does, fails the current message. */
  override async return(): Promise<IteratorResult<Delivery, undefined>> {
    await this.#last?.settling;
    if (this.#last && this.#fetcher.deliveries.has(this.#last) && !this.stopped.aborted) {
      // JavaScript does not pass the exception of a loop to its iterator.
      const reason = this.#last.lastError ?? "the worker's loop ended before ack or nak";
      await this.#last.nak({ reason }).catch(ignore);
    }
    await this.#draining?.catch(ignore);
    return super.return();
  }

  /** @internal */
  protected async *items(): AsyncGenerator<Delivery, void> {
    const { deliveries, join } = this.#fetcher;
    for (;;) {
      while (this.#queue[0] && !deliveries.has(this.#queue[0])) this.#queue.shift();
      // A message may arrive before the reply to the ack that has made room for it.
      const hasRoom = !this.#draining && deliveries.size - this.#queue.length < join.prefetch;
      const delivery = hasRoom ? this.#queue.shift() : undefined;
      if (delivery) yield (this.#last = delivery);
      else await this.#changed.wait(Infinity, this.stopped);
    }
  }

  /** @internal */
  protected override async finish(): Promise<void> {
    // An acknowledgement that arrived after the worker has left would be refused.
    await Promise.all([...this.#fetcher.deliveries].map((it) => it.settling));
    try {
      await this.#fetcher.leave();
    } finally {
      this.#ender.abort();
    }
  }

  async #waitUntilIdle(): Promise<void> {
    const { deliveries } = this.#fetcher;
    const queued = new Set(this.#queue);
    const begun = [...deliveries].filter((it) => !queued.has(it));
    while (begun.some((it) => deliveries.has(it))) await this.#changed.wait(Infinity, this.stopped);
  }

  /** A worker without room is renewed, and gets no messages. */
  #room(): number {
    const { join, deliveries, settling } = this.#fetcher;
    return this.#draining ? 0 : join.prefetch - deliveries.size + settling.size;
  }

  async #run(): Promise<void> {
    const { waitMs } = this.#fetcher;
    const options = { attemptMs: this.#fetcher.attemptMs(waitMs), timeoutMs: Infinity, signal: this.#ender.signal };
    for (;;) {
      // The acks of the last messages leave together with this call.
      await endOfTurn();
      this.stopped.throwIfAborted();
      const room = this.#room();
      const { deliveries, pauseMs } = await this.#fetcher.fetch(room, waitMs, options);
      this.#queue.push(...deliveries);
      this.#changed.notifyAll();
      const pauseEnds = performance.now() + pauseMs;
      while (pauseMs > 0 && this.#room() <= Math.max(0, room - deliveries.length)) {
        if (!(await this.#changed.wait(pauseEnds - performance.now(), this.stopped))) break;
      }
    }
  }
}
