// Workers of a stream's consumer.
//
// A background loop calls `Streams.Fetch`, which also keeps the worker alive. The cluster has the
// worker's state, so each call may go to another node.

import { bytes, type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { hasCode, timedOut } from "./errors.js";
import type { Guard } from "./generated/atoll/v1/atoll.js";
import type { StreamDelivery, StreamJoin } from "./generated/atoll/v1/streams.js";
import { Message } from "./message.js";
import { type Fields, Streams } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { Feed } from "./resource.js";
import type { Stream, StreamName } from "./stream.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { Condition, ignore, startTimer, within } from "./waiting.js";

const TTL_MS_MIN = 2000;
/** The longest wait of a call for messages. A frozen node is noticed soon after it. */
const WAIT_MS_MAX = 2000;
/** The longest time that a call may take beyond its wait. */
const ANSWER_MS_MAX = 2000;

/** The timeout applies to the start. The signal closes the worker at any time. */
export interface ConsumeOptions extends CallOptions {
  /** The number of messages that the program works on at once. By default 1. */
  prefetch?: number;
  /** The worker counts as crashed if it is silent for this time. By default 15,000. */
  ttlMs?: number;
  /** The failures after which a message is a dead letter. By default 5; 0 means no limit. */
  tries?: number;
  /** A message fails if the program has it for longer. By default there is no limit. */
  holdMs?: number;
  /** Messages of one key are processed one at a time, in order. */
  byKey?: boolean;
  /** The offset or position at which a new consumer begins. */
  from?: bigint | string;
}

export interface NakOptions {
  /** The message comes again after this time. By default 1,000, doubled with each failure. */
  delayMs?: number;
  /** A text or an exception. Its first 1,024 bytes become the job's last error. */
  reason?: unknown;
}

type Join = Fields<StreamJoin> & StreamName & { consumer: Buffer; ttlMs: number };

/** Yields messages. Closing it returns those that are not acknowledged, without a failure. */
export class Worker extends Feed<Delivery> {
  /** @internal */
  protected override readonly kind = "worker";
  /** @internal */
  readonly join: Join;
  /** @internal */
  readonly guards: Guard[];
  /** Fetched, and not yet given to the program. */
  readonly #queue: Delivery[] = [];
  readonly #inProgress = new Set<Delivery>();
  readonly #arrived = new Condition();
  readonly #settled = new Condition();
  /** Ends the call of `Fetch` that is in progress when the worker is closed. */
  readonly #ender = new AbortController();
  #fetching = Promise.resolve(0);
  #token = "";
  #last: Delivery | undefined;
  #draining: Promise<void> | undefined;

  /** @internal */
  constructor(connection: Connection, { name, guards }: Stream, consumer: Data, options: ConsumeOptions) {
    const from = String(options.from ?? "");
    const join = {
      ...name,
      ...(/^\d+$/.test(from) ? { from } : { position: from }),
      consumer: bytes(consumer),
      prefetch: Number(integer("prefetch", options.prefetch, 1) ?? 1),
      ttlMs: Math.max(Number(integer("ttlMs", options.ttlMs, 1) ?? 15_000), TTL_MS_MIN),
      tries: integer("tries", options.tries),
      holdMs: integer("holdMs", options.holdMs),
      byKey: options.byKey,
    };
    super(connection, options.signal);
    this.join = join;
    this.guards = guards;
  }

  /** @internal Joins the consumer, and starts the background loop. */
  async start({ timeoutMs }: CallOptions): Promise<void> {
    this.#fetching = this.#fetch(1, { timeoutMs });
    await within(this.#fetching, Infinity, this.stopped);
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
    if (this.#last && this.#inProgress.has(this.#last) && !this.stopped.aborted) {
      // JavaScript does not pass the exception of a loop to its iterator.
      const reason = this.#last.lastError ?? "the worker's loop ended before ack or nak";
      await this.#last.nak({ reason }).catch(ignore);
    }
    await this.#draining?.catch(ignore);
    return super.return();
  }

  /** @internal Makes room for another message. */
  remove(delivery: Delivery): void {
    if (this.#inProgress.delete(delivery)) this.#settled.notifyAll();
  }

  /** @internal */
  protected async *items(): AsyncGenerator<Delivery, void> {
    for (;;) {
      const delivery = this.#draining ? undefined : this.#queue.shift();
      if (!delivery) await this.#arrived.wait(Infinity, this.stopped);
      else if (this.#inProgress.has(delivery)) yield (this.#last = delivery);
    }
  }

  /** @internal */
  protected override async finish(): Promise<void> {
    // An acknowledgement that arrived after the worker has left would be refused.
    await Promise.all([...this.#inProgress].map((it) => it.settling));
    this.#inProgress.forEach((delivery) => delivery.end());
    try {
      // The call in progress finds the worker gone and joins again. That worker must leave too, or
      // it would keep messages from the others until its TTL ends.
      const token = this.#token;
      await this.#leave();
      await within(this.#fetching, ANSWER_MS_MAX).catch(ignore);
      if (this.#token !== token) await this.#leave();
    } finally {
      this.#ender.abort();
    }
  }

  async #waitUntilIdle(): Promise<void> {
    const queued = new Set(this.#queue);
    const begun = [...this.#inProgress].filter((it) => !queued.has(it));
    while (begun.some((it) => this.#inProgress.has(it))) await this.#settled.wait(Infinity, this.stopped);
  }

  async #leave(): Promise<void> {
    const { keyspace, stream, consumer } = this.join;
    if (this.#token) await this.connection.poll(Streams.leave, { keyspace, stream, consumer, worker: this.#token }, {});
  }

  async #run(): Promise<void> {
    const waitMs = Math.min(Math.floor(this.join.ttlMs / 8), WAIT_MS_MAX);
    const attemptMs = waitMs + Math.min(this.join.ttlMs / 4, ANSWER_MS_MAX);
    for (;;) {
      const pauseMs = await this.#fetching;
      if (pauseMs > 0) await this.#settled.wait(pauseMs, this.stopped);
      this.stopped.throwIfAborted();
      this.#fetching = this.#fetch(waitMs, { attemptMs, timeoutMs: Infinity });
    }
  }

  /** Returns the pause before the next call. */
  async #fetch(waitMs: number, limits: { attemptMs?: number; timeoutMs?: number }): Promise<number> {
    const inProgress = this.#inProgress.size;
    // A worker without room is renewed, and gets no messages.
    const reported = this.#draining ? this.join.prefetch : inProgress;
    const request = { join: this.join, worker: this.#token, inProgress: reported, waitMs };
    const options = { ...limits, signal: this.#ender.signal };
    const response = await this.connection.poll(Streams.fetch, request, options);
    const hasSettledMeanwhile = this.#inProgress.size < inProgress;
    this.#token = response.worker;
    for (const wire of response.deliveries) {
      const delivery = new Delivery(this, wire);
      this.#inProgress.add(delivery);
      this.#queue.push(delivery);
    }
    this.#arrived.notifyAll();
    return hasSettledMeanwhile ? 0 : Number(response.pauseMs);
  }
}

/** A message that a worker has. Call `ack` or `nak`, here or in a transaction. */
export class Delivery extends Message {
  /** How often the message has failed before. */
  readonly failures: number;
  /** @internal Resolves when the last call of `ack` or `nak` has ended. */
  settling = Promise.resolve();
  /** @internal Names the delivery in an ack or nak. */
  readonly receipt: StreamName & { consumer: Buffer; offset: bigint; token: bigint };
  /** @internal They apply to an ack. A former holder may still return the message. */
  readonly guards: Guard[];
  /** @internal Why the last call with an ack or nak has failed. */
  lastError: unknown;
  readonly #worker: Worker;
  readonly #holdTimer: NodeJS.Timeout | undefined;
  #nakTimer: NodeJS.Timeout | undefined;

  /** @internal */
  constructor(worker: Worker, delivery: StreamDelivery) {
    super(delivery.message, delivery.partition);
    this.failures = Number(delivery.failures);
    this.#worker = worker;
    this.guards = worker.guards;
    const { keyspace, stream, consumer } = worker.join;
    this.receipt = { keyspace, stream, consumer, offset: this.offset, token: delivery.token };
    // After the hold time, the cluster takes the message back.
    this.#holdTimer = startTimer(Number(delivery.holdMs) || Infinity, () => this.end())?.unref();
  }

  /** Fails with `PreconditionFailedError` if the worker has lost the message. */
  async ack(options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    return this.#settle((tx) => tx.ack(this), options);
  }

  /** Counts a failure. The message comes again, or becomes a dead letter. */
  async nak(options: NakOptions & CallOptions = {}): Promise<void> {
    checkOptions(options, ["delayMs", "reason", ...CALL]);
    return this.#settle((tx) => tx.nak(this, { delayMs: options.delayMs, reason: options.reason }), options);
  }

  /** @internal The worker no longer has the message. */
  end(): void {
    clearTimeout(this.#holdTimer);
    clearTimeout(this.#nakTimer);
    this.#worker.remove(this);
  }

  /**
   * @internal A call with an ack or nak has failed. Unless the program repeats it within the TTL,
   * the message is failed, so that it does not occupy the worker for good.
   */
  failLater(reason: unknown): void {
    this.lastError = reason;
    const options = { reason, timeoutMs: Infinity, signal: this.#worker.stopped };
    const fail = () => void this.nak(options).catch(() => this.end());
    clearTimeout(this.#nakTimer);
    this.#nakTimer = startTimer(this.#worker.join.ttlMs, fail)?.unref();
  }

  /** Unlike `Streams.Ack`, a transaction has an id. So a repeat learns the first outcome. */
  #settle(step: (tx: Transaction) => void, options: CallOptions): Promise<void> {
    clearTimeout(this.#nakTimer);
    const call = runTransaction(this.#worker.connection, step, options);
    this.settling = call.catch(ignore);
    return call;
  }
}
