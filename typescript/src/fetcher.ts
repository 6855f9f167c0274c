// One worker of a consumer, as the cluster knows it.
//
// Each call of `Streams.Fetch` keeps the worker alive. The cluster has the worker's state, so each
// call may go to another node.
//
// A message whose ack is on its way no longer counts as in progress. So the ack and the call for the
// next message travel together, and the shard answers both after one sync.

import { bytes, type Data, integer, milliseconds } from "./arguments.js";
import type { CallOptions, Connection, RepeatOptions } from "./connection.js";
import { Delivery, type DeliveryOwner } from "./delivery.js";
import { AtollError, withOutcome } from "./errors.js";
import type { RunningDelivery, StreamFetchResponse, StreamJoin, StreamQueue } from "./generated/atoll/v1/streams.js";
import { type Fields, Streams } from "./methods.js";
import type { Stream } from "./stream.js";
import type { Duration } from "./time.js";
import { runTransaction } from "./transaction.js";
import { Condition, endOfTurn, ignore, within } from "./waiting.js";

const TTL_MS_MIN = 2000;
/** The longest wait of a call for messages. A frozen node is noticed soon after it. */
const WAIT_MS_MAX = 2000;
/** The longest time that a call may take beyond its wait. */
export const ANSWER_MS_MAX = 2000;
const ACKS_MAX = 128;

export interface JoinOptions {
  /** The worker counts as crashed if it is silent for this time. By default 15,000. */
  ttlMs?: Duration;
  /** The failures after which a message is a dead letter; 0 means no limit. By default 5. */
  tries?: number;
  /** A message fails if the program has it for longer. By default there is no limit. */
  holdMs?: Duration;
  /** Messages of one key are processed one at a time, in order. */
  byKey?: boolean;
}

/** @internal */
export type Join = Fields<StreamJoin> & { consumer: Buffer; prefetch: number; ttlMs: number };

/** @internal */
export type Queue = { stream: Stream<unknown>; weight?: number };

/** The acks of one turn of the event loop that share a transaction. */
interface Acks {
  deliveries: Delivery[];
  options: CallOptions;
  committed: Promise<void>;
}

/** @internal */
export function joinOf(consumer: Data, prefetch: number, options: JoinOptions): Join {
  return {
    consumer: bytes(consumer),
    prefetch,
    ttlMs: Math.max(Number(milliseconds("ttlMs", options.ttlMs, 1) ?? 15_000), TTL_MS_MIN),
    tries: integer("tries", options.tries),
    holdMs: milliseconds("holdMs", options.holdMs),
    byKey: options.byKey,
  };
}

/** @internal */
export class Fetcher implements DeliveryOwner {
  readonly connection: Connection;
  readonly join: Join;
  readonly stopped: AbortSignal;
  /** The longest wait of a call for messages. */
  readonly waitMs: number;
  /** The messages that the worker has. */
  readonly deliveries = new Set<Delivery>();
  /** Those of them whose ack or nak is on its way. */
  readonly settling = new Set<Delivery>();
  /** Is notified when a message joins `settling`, or leaves either set. */
  readonly changed: Condition;
  /** After a crash, only a message with so many failures must be the program's only one. */
  isolateFromFailures = 0n;
  readonly #streams: Stream<unknown>[];
  /** It is empty for a single stream, which `join` names, so that nodes of 0.5.0 understand the request. */
  readonly #queues: Fields<StreamQueue>[] = [];
  /** By queue and partition, since a transaction over several shards takes much longer. */
  readonly #acks = new Map<string, Acks>();
  #token = "";
  #isUnreported = false;
  #fetching: Promise<unknown> = Promise.resolve();

  constructor(
    connection: Connection,
    queues: readonly Queue[],
    join: Join,
    owner: { stopped: AbortSignal; changed: Condition },
  ) {
    this.connection = connection;
    this.#streams = queues.map((it) => it.stream);
    if (queues.length > 1) this.#queues = queues.map(({ stream, weight }) => ({ ...stream.name, weight }));
    this.join = queues.length > 1 ? join : { ...join, ...this.#streams[0]?.name };
    this.stopped = owner.stopped;
    this.changed = owner.changed;
    this.waitMs = Math.min(Math.floor(join.ttlMs / 8), WAIT_MS_MAX);
  }

  /** The deadline of an attempt that waits so long for messages. */
  attemptMs(waitMs: number): number {
    return waitMs + Math.min(this.join.ttlMs / 4, ANSWER_MS_MAX);
  }

  /**
   * Asks for up to `room` messages, and which of `running` are lost. The first call only joins. Only one
   * call may be in progress.
   */
  fetch(room: number, waitMs: number, options: RepeatOptions, running: RunningDelivery[] = []) {
    const { join } = this;
    const inProgress = join.prefetch - Math.max(0, room);
    const request = {
      join,
      worker: this.#token,
      inProgress,
      waitMs,
      reportLater: true,
      unreported: this.#isUnreported,
      isolateFromFailures: this.isolateFromFailures,
      queues: this.#queues,
      running,
    };
    const fetching = this.connection.poll(Streams.fetch, request, options).then(
      (response) => this.#onResponse(response),
      (error: unknown) => {
        // The messages of a lost response come again, so an earlier attempt leaves no doubt.
        throw withOutcome(error, "no");
      },
    );
    this.#fetching = fetching;
    return fetching;
  }

  /** Returns the worker's messages without a failure. */
  async leave(): Promise<void> {
    this.deliveries.forEach((delivery) => delivery.end());
    // The call in progress finds the worker gone and joins again. That worker must leave too, or
    // it would keep messages from the others until its TTL ends.
    const token = this.#token;
    await this.#leave();
    await within(this.#fetching, ANSWER_MS_MAX).catch(ignore);
    if (this.#token !== token) await this.#leave();
  }

  async acknowledge(delivery: Delivery, options: CallOptions): Promise<void> {
    const acks = this.#acksFor(delivery, options);
    this.onCommit(delivery, true);
    try {
      await acks.committed;
    } catch (error) {
      // The refusal may concern another message.
      const isRefused = error instanceof AtollError && error.retry === "never";
      if (!isRefused || acks.deliveries.length === 1) throw error;
      await delivery.settleAgain(error, options);
    }
  }

  onCommit(delivery: Delivery, isCommitting: boolean): void {
    if (!this.deliveries.has(delivery)) return;
    if (isCommitting) this.settling.add(delivery);
    else this.settling.delete(delivery);
    this.changed.notifyAll();
  }

  onEnd(delivery: Delivery): void {
    this.settling.delete(delivery);
    if (this.deliveries.delete(delivery)) this.changed.notifyAll();
  }

  #onResponse(response: StreamFetchResponse) {
    this.#token = response.worker;
    this.#isUnreported = response.unreported;
    const deliveries = response.deliveries.map(
      (wire) => new Delivery(this, this.#streams[wire.queue] as Stream<unknown>, wire),
    );
    for (const delivery of deliveries) this.deliveries.add(delivery);
    const { rejoined, lost, problems } = response;
    return { deliveries, pauseMs: Number(response.pauseMs), rejoined, lost, problems };
  }

  #acksFor(delivery: Delivery, limits: CallOptions): Acks {
    const { signal } = limits;
    const timeoutMs = this.connection.timeoutOf(limits);
    const source = `${delivery.wire.queue}/${delivery.partition ?? 0}`;
    const open = this.#acks.get(source);
    const hasSameLimits = open && open.options.signal === signal && open.options.timeoutMs === timeoutMs;
    if (hasSameLimits && open.deliveries.length < ACKS_MAX && !open.deliveries.includes(delivery)) {
      open.deliveries.push(delivery);
      return open;
    }
    const deliveries = [delivery];
    const options = { signal, timeoutMs };
    const commit = () => {
      if (this.#acks.get(source) === acks) this.#acks.delete(source);
      return runTransaction(this.connection, (tx) => deliveries.forEach((it) => tx.ack(it)), options);
    };
    const acks: Acks = { deliveries, options, committed: endOfTurn().then(commit) };
    this.#acks.set(source, acks);
    return acks;
  }

  async #leave(): Promise<void> {
    const { keyspace, stream, consumer } = this.join;
    const request = { keyspace, stream, consumer, worker: this.#token, queues: this.#queues };
    if (this.#token) await this.connection.poll(Streams.leave, request, {});
  }
}
