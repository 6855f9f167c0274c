// Workers of a stream's consumer.
//
// A background loop calls `Streams.Fetch`, which also keeps the worker alive. The cluster has the
// worker's state, so each call may go to another node.

import { bytes, type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { AtollError } from "./errors.js";
import type { TxnStep } from "./generated/atoll/v1/atoll.js";
import type { StreamDelivery, StreamJoin } from "./generated/atoll/v1/streams.js";
import { Message } from "./message.js";
import { type Fields, Kv, Streams } from "./methods.js";
import { Feed } from "./resource.js";
import type { StreamName } from "./stream.js";
import { Condition, ignore, startTimer } from "./waiting.js";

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
}

type Join = Fields<StreamJoin> & StreamName & { consumer: Buffer; ttlMs: number };

/** Yields messages. Closing it returns those that are not acknowledged, without a failure. */
export class Worker extends Feed<Delivery> {
  /** @internal */
  readonly join: Join;
  /** Fetched, and not yet given to the program. */
  readonly #queue: Delivery[] = [];
  readonly #inProgress = new Set<Delivery>();
  readonly #arrived = new Condition();
  readonly #settled = new Condition();
  #token = "";
  #last: Delivery | undefined;

  /** @internal */
  static async start(
    connection: Connection,
    name: StreamName,
    consumer: Data,
    options: ConsumeOptions,
  ): Promise<Worker> {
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
    const worker = new Worker(connection, join, options.signal);
    try {
      const pauseMs = await worker.#fetch(1, { timeoutMs: options.timeoutMs });
      worker.#run(pauseMs).catch((error: unknown) => worker.fail(error));
      return worker;
    } catch (error) {
      worker.fail(error);
      throw error;
    }
  }

  private constructor(connection: Connection, join: Join, signal: AbortSignal | undefined) {
    super(connection, signal);
    this.join = join;
  }

  /** Leaving the loop before `ack` or `nak`, as an exception does, fails the current message. */
  override async return(): Promise<IteratorResult<Delivery, undefined>> {
    if (this.#last && this.#inProgress.has(this.#last) && !this.stopped.aborted) {
      await this.#last.nak().catch(ignore);
    }
    return super.return();
  }

  /** @internal Makes room for another message. */
  remove(delivery: Delivery): void {
    if (this.#inProgress.delete(delivery)) this.#settled.notifyAll();
  }

  /** @internal */
  protected async *items(): AsyncGenerator<Delivery, void> {
    for (;;) {
      const delivery = this.#queue.shift();
      if (!delivery) await this.#arrived.wait(Infinity, this.stopped);
      else if (this.#inProgress.has(delivery)) yield (this.#last = delivery);
    }
  }

  /** @internal */
  protected override async finish(): Promise<void> {
    // An acknowledgement that arrived after the worker has left would be refused.
    await Promise.allSettled([...this.#inProgress].map(async (it) => it.settling));
    this.#inProgress.forEach((delivery) => delivery.end());
    if (!this.#token) return;
    const { keyspace, stream, consumer } = this.join;
    await this.connection.write(Streams.leave, { keyspace, stream, consumer, worker: this.#token });
  }

  async #run(pauseMs: number): Promise<void> {
    const waitMs = Math.min(Math.floor(this.join.ttlMs / 8), WAIT_MS_MAX);
    const attemptMs = waitMs + Math.min(this.join.ttlMs / 4, ANSWER_MS_MAX);
    for (;;) {
      if (pauseMs > 0) await this.#settled.wait(pauseMs, this.stopped);
      pauseMs = await this.#fetch(waitMs, { attemptMs, timeoutMs: Infinity });
    }
  }

  /** Returns the pause before the next call. */
  async #fetch(waitMs: number, limits: { attemptMs?: number; timeoutMs?: number }): Promise<number> {
    const inProgress = this.#inProgress.size;
    const request = { join: this.join, worker: this.#token, inProgress, waitMs };
    const options = { ...limits, signal: this.stopped };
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
  /** @internal The last call that acknowledges or fails the message. */
  settling: Promise<unknown> | undefined;
  readonly #worker: Worker;
  readonly #token: bigint;
  readonly #holdTimer: NodeJS.Timeout | undefined;
  #nakTimer: NodeJS.Timeout | undefined;

  /** @internal */
  constructor(worker: Worker, delivery: StreamDelivery) {
    super(delivery.message, delivery.partition);
    this.failures = Number(delivery.failures);
    this.#worker = worker;
    this.#token = delivery.token;
    // After the hold time, the cluster takes the message back.
    this.#holdTimer = startTimer(Number(delivery.holdMs) || Infinity, () => this.end())?.unref();
  }

  /** Fails with `PreconditionFailedError` if the worker has lost the message. */
  async ack(options?: CallOptions): Promise<void> {
    await this.#settle(this.ackStep(), options);
  }

  /** Counts a failure. The message comes again, or becomes a dead letter. */
  async nak(options: NakOptions & CallOptions = {}): Promise<void> {
    await this.#settle(this.nakStep(options), options);
  }

  /** @internal */
  get keyspace(): string {
    return this.#worker.join.keyspace;
  }

  /** @internal */
  ackStep(): Fields<TxnStep> {
    const { stream, consumer } = this.#worker.join;
    return { ack: { stream, consumer, offset: this.offset, token: this.#token } };
  }

  /** @internal */
  nakStep({ delayMs }: NakOptions): Fields<TxnStep> {
    return { nak: { delivery: this.ackStep().ack, pauseMs: integer("delayMs", delayMs) } };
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
  failLater(): void {
    const options = { timeoutMs: Infinity, signal: this.#worker.stopped };
    const fail = () => void this.nak(options).catch(() => this.end());
    clearTimeout(this.#nakTimer);
    this.#nakTimer = startTimer(this.#worker.join.ttlMs, fail)?.unref();
  }

  /** Unlike `Streams.Ack`, a transaction has an id. So a repeat learns the first outcome. */
  async #settle(step: Fields<TxnStep>, options: CallOptions | undefined): Promise<void> {
    clearTimeout(this.#nakTimer);
    const parts = [{ keyspace: this.keyspace, then: [step] }];
    this.settling = this.#worker.connection.command(Kv.transact, { parts }, options);
    try {
      await this.settling;
      this.end();
    } catch (error) {
      if (error instanceof AtollError && error.cause === "message_lost") this.end();
      else this.failLater();
      throw error;
    }
  }
}
