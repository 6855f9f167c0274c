import type { CallOptions, Connection } from "./connection.js";
import { AtollError, withOutcome } from "./errors.js";
import type { Guard } from "./generated/atoll/v1/atoll.js";
import type { StreamDelivery } from "./generated/atoll/v1/streams.js";
import { Message } from "./message.js";
import { CALL, checkOptions } from "./options.js";
import type { Stream } from "./stream.js";
import type { Duration, Time } from "./time.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { ignore, startTimer } from "./waiting.js";

export interface NakOptions {
  /** The message comes again after this time. By default 1,000, doubled with each failure. */
  delayMs?: Duration;
  /** A text or an exception. Its first 1,024 bytes become the job's last error. */
  reason?: unknown;
}

/** @internal The worker of a delivery. */
export interface DeliveryOwner {
  readonly connection: Connection;
  readonly join: { consumer: Buffer; ttlMs: number };
  readonly stopped: AbortSignal;
  acknowledge(delivery: Delivery, options: CallOptions): Promise<void>;
  /** A transaction that ends the delivery is sent, or has failed. */
  onCommit(delivery: Delivery, isCommitting: boolean): void;
  onEnd(delivery: Delivery): void;
}

/** A message that a worker has. Call `ack`, `nak`, `reject` or `postpone`, here or in a transaction. */
export class Delivery extends Message {
  /** How often the message has failed before. */
  readonly failures: number;
  /** @internal Resolves when the last call that ends the delivery has ended. */
  settling = Promise.resolve();
  /** @internal Names the delivery in an ack or nak. */
  readonly receipt: { stream: Buffer; consumer: Buffer; offset: bigint; token: bigint };
  /** @internal */
  readonly keyspace: string;
  /** @internal They apply to an ack. A former holder may still return the message. */
  readonly guards: Guard[];
  /** @internal Why the last call with an ack or nak has failed. */
  lastError: unknown;
  readonly #owner: DeliveryOwner;
  readonly #wire: StreamDelivery;
  readonly #holdTimer: NodeJS.Timeout | undefined;
  #nakTimer: NodeJS.Timeout | undefined;
  #hasEnded = false;

  /** @internal */
  constructor(owner: DeliveryOwner, { name, guards }: Stream<unknown>, delivery: StreamDelivery) {
    super(delivery.message, delivery.partition);
    this.failures = Number(delivery.failures);
    this.#owner = owner;
    this.#wire = delivery;
    this.guards = guards;
    this.keyspace = name.keyspace;
    this.receipt = { stream: name.stream, consumer: owner.join.consumer, offset: this.offset, token: delivery.token };
    if (delivery.holdMs === 0n) return;
    // After the hold time, the cluster takes the message back.
    this.#holdTimer = startTimer(Number(delivery.holdMs), () => this.end())?.unref();
  }

  /** @internal */
  get wire(): StreamDelivery {
    return this.#wire;
  }

  /** Fails with `PreconditionFailedError` if the worker has lost the message. */
  async ack(options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    return this.#track(this.#owner.acknowledge(this, options));
  }

  /** Counts a failure. The message comes again, or becomes a dead letter. */
  async nak(options: NakOptions & CallOptions = {}): Promise<void> {
    checkOptions(options, ["delayMs", "reason", ...CALL]);
    return this.#settle((tx) => tx.nak(this, { delayMs: options.delayMs, reason: options.reason }), options);
  }

  /** Makes the message a dead letter, whatever tries it has left. `reason` is a text or an exception. */
  async reject(reason?: unknown, options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    return this.#settle((tx) => tx.reject(this, reason), options);
  }

  /** Gives the message back for a duration or until a time. That uses no try. */
  async postpone(until: Duration | Time, options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    return this.#settle((tx) => tx.postpone(this, until), options);
  }

  /** @internal Acknowledges the message alone, after the refusal of a transaction with several acks. */
  async settleAgain(refusal: AtollError, options: CallOptions): Promise<void> {
    clearTimeout(this.#nakTimer);
    try {
      await runTransaction(this.#owner.connection, (tx) => tx.ack(this), options);
    } catch (error) {
      throw refusal.happened === "no" ? error : withOutcome(error, "maybe");
    }
  }

  /** @internal */
  onCommit(isCommitting: boolean): void {
    this.#owner.onCommit(this, isCommitting);
  }

  /** @internal The worker no longer has the message. */
  end(): void {
    this.#hasEnded = true;
    clearTimeout(this.#holdTimer);
    clearTimeout(this.#nakTimer);
    this.#owner.onEnd(this);
  }

  /**
   * @internal A call with an ack or nak has failed. Unless the program repeats it within the TTL,
   * the message is failed, so that it does not occupy the worker for good.
   */
  failLater(reason: unknown): void {
    this.lastError = reason;
    this.onCommit(false);
    const options = { reason, timeoutMs: Infinity, signal: this.#owner.stopped };
    const fail = () => void this.nak(options).catch(() => this.end());
    clearTimeout(this.#nakTimer);
    if (!this.#hasEnded) this.#nakTimer = startTimer(this.#owner.join.ttlMs, fail)?.unref();
  }

  /** @internal Takes back `failLater`, because the program goes on. */
  resume(): void {
    clearTimeout(this.#nakTimer);
  }

  /** Unlike `Streams.Ack`, a transaction has an id. So a repeat learns the first outcome. */
  #settle(step: (tx: Transaction) => void, options: CallOptions): Promise<void> {
    return this.#track(runTransaction(this.#owner.connection, step, options));
  }

  #track(call: Promise<void>): Promise<void> {
    clearTimeout(this.#nakTimer);
    this.settling = call.catch(ignore);
    return call;
  }
}
