// Runs a handler for the jobs of one or more queues.
//
// A job counts as begun once `Streams.Fetch` returns it. So the runner asks one queue at a time, and
// only for as many jobs as it can begin at once. With several queues, it asks each in turn without
// waiting. If all are empty, it waits briefly at the first one. A queue that does not answer is left
// out until it does.

import { type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import type { Delivery } from "./delivery.js";
import { AtollError, closed, invalid } from "./errors.js";
import { ANSWER_MS_MAX, Fetcher, joinOf, type JoinOptions } from "./fetcher.js";
import { Job, NeverRetry, RetryLater } from "./job.js";
import { CALL, checkOptions } from "./options.js";
import { QueuePoller } from "./queue-poller.js";
import type { Stream } from "./stream.js";
import { type Duration, durationMs } from "./time.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { Condition, endOfTurn, ignore, onAbort, within, yieldIfDue } from "./waiting.js";

/** A consumer has no more jobs in progress. */
const CONCURRENCY_MAX = 1024;
const GRACE_MS = 30_000;
/** How long a queue may take to show that it has jobs, before the next one is asked. */
const LOOK_MS = 2;
/** While several queues are empty, each is asked this often. */
const IDLE_MS = 100;
/** How long the other queues wait for the answer of one. */
const PATIENCE_MS = 500;
/** Leaving returns jobs to their places. If a stop takes longer, those that have not begun are postponed. */
const GIVE_BACK_MS = 250;
/** How long a worker may take to leave, beyond the grace period and the wait for its acks. */
const LEAVE_MS = 2500;
const OPTIONS = ["concurrency", "consumer", "tries", "ttlMs", "holdMs", "byKey", "weights", "onError", ...CALL];

/** The timeout applies to the start. The signal stops the runner at any time, with the default grace period. */
export interface WorkOptions extends JoinOptions, CallOptions {
  /** The number of handlers that run at once. By default 1. */
  concurrency?: number;
  /** The runners of one consumer share its jobs. By default "workers". */
  consumer?: Data;
  /** Gets the errors of handlers and of the cluster. By default they go to `console.error`. */
  onError?: (error: unknown, job: Job | undefined) => unknown;
}

export interface WorkOnQueuesOptions extends WorkOptions {
  /** The share of the jobs that each queue gets. Without weights, an earlier queue always comes first. */
  weights?: readonly number[];
}

export interface StopOptions {
  /** How long the handlers may run on. By default 30,000. */
  graceMs?: Duration;
}

/** @internal */
export type Handler = { plain: (job: Job) => unknown } | { inTransaction: (tx: Transaction, job: Job) => unknown };

/** A job from its delivery until its handler has ended and the cluster knows the result. */
interface Task {
  job: Job;
  delivery: Delivery;
  poller: QueuePoller;
  /** Its handler has ended, and will not run again. */
  hasEnded: boolean;
  /** Its worker may be lost. If the job is not, that is no failure of the job. */
  isInDoubt: boolean;
}

/** Runs handlers until it is stopped. It outlasts any outage of the cluster. */
export class Runner implements AsyncDisposable {
  readonly #connection: Connection;
  readonly #handler: Handler;
  readonly #concurrency: number;
  readonly #hasWeights: boolean;
  readonly #onError: NonNullable<WorkOptions["onError"]>;
  readonly #pollers: QueuePoller[];
  /** The jobs whose handler has not begun, in order. */
  readonly #unbegun = new Set<Task>();
  readonly #running = new Set<Task>();
  readonly #changed = new Condition();
  /** Ends the calls that tell the cluster the results of jobs. */
  readonly #ender = new AbortController();
  readonly #untilEnd = { signal: this.#ender.signal, timeoutMs: Infinity };
  /** Closing the client leaves the handlers no time. */
  readonly #resource = { close: () => this.stop({ graceMs: 0 }) };
  readonly #stopRequest = Promise.withResolvers<undefined>();
  readonly #stopped = this.#stopRequest.promise.then(() => this.#finish());
  #graceEndsAt = Infinity;
  #isStopping = false;

  /** @internal */
  static async start(
    connection: Connection,
    streams: readonly Stream[],
    handler: Handler,
    options: WorkOnQueuesOptions,
  ) {
    checkOptions(options, OPTIONS);
    if (typeof Object.values(handler)[0] !== "function") throw invalid("the handler must be a function");
    options.signal?.throwIfAborted();
    const runner = new Runner(connection, streams, handler, options);
    const results = await Promise.allSettled(runner.#pollers.map((it) => it.start(options)));
    const failed = results.find((it) => it.status === "rejected");
    if (failed || options.signal?.aborted) {
      await runner.stop();
      options.signal?.throwIfAborted();
      throw failed?.reason;
    }
    const stopListening = onAbort(options.signal, () => void runner.stop());
    void runner.#stopped.then(stopListening);
    void runner.#ask();
    void runner.#begin();
    return runner;
  }

  private constructor(
    connection: Connection,
    streams: readonly Stream[],
    handler: Handler,
    options: WorkOnQueuesOptions,
  ) {
    const weights = weightsOf(streams, options.weights);
    this.#connection = connection;
    this.#handler = handler;
    this.#concurrency = Number(integer("concurrency", options.concurrency, 1) ?? 1);
    if (this.#concurrency > CONCURRENCY_MAX) {
      throw invalid(`concurrency is ${this.#concurrency}, but must be at most ${CONCURRENCY_MAX}`);
    }
    this.#hasWeights = Boolean(options.weights);
    this.#onError = options.onError ?? logError;
    const owner = {
      onDeliveries: (poller: QueuePoller, deliveries: Delivery[]) => this.#add(poller, deliveries),
      onLost: (poller: QueuePoller, reason: string) => this.#tasksOf(poller).forEach((it) => this.#doubt(it, reason)),
      onError: (error: unknown) => this.#report(error, undefined),
      onChange: () => this.#changed.notifyAll(),
    };
    this.#pollers = streams.map((stream, index) => {
      // A new consumer of a plain stream would otherwise skip the jobs that wait.
      const join = { ...joinOf(stream, options.consumer ?? "workers", this.#concurrency, options), from: 1n };
      const tries = BigInt(join.tries ?? 0);
      const fetcher = new Fetcher(connection, join, {
        guards: stream.guards,
        stopped: this.#ender.signal,
        changed: this.#changed,
      });
      // Most crashes are not due to a job, and running all their jobs alone takes long.
      fetcher.isolateFromFailures = tries === 1n || tries === 2n ? tries - 1n : 2n;
      return new QueuePoller(stream, fetcher, weights[index] ?? 1, owner);
    });
    connection.resources.add(this.#resource);
  }

  /**
   * Takes no further job, and waits for the handlers. After the grace period it aborts their signals,
   * and gives their jobs back without a failure. A further call can shorten the period.
   */
  async stop(options: StopOptions = {}): Promise<void> {
    checkOptions(options, ["graceMs"]);
    const graceMs = durationMs("graceMs", options.graceMs ?? GRACE_MS);
    if (!(graceMs >= 0)) throw invalid(`graceMs is ${graceMs}, but must be 0 or more`);
    this.#graceEndsAt = Math.min(this.#graceEndsAt, performance.now() + graceMs);
    this.#isStopping = true;
    this.#stopRequest.resolve(undefined);
    this.#changed.notifyAll();
    return this.#stopped;
  }

  /** Resolves when the runner has stopped. */
  wait(): Promise<void> {
    return this.#stopped;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  /** The number of jobs that it can ask for. */
  #room(): number {
    if (this.#isStopping) return 0;
    // A queue's next job comes with the ack. Another queue's job would have to wait for that.
    const [only, other] = this.#pollers;
    const settling = only && !other ? only.fetcher.settling.size : 0;
    return this.#concurrency - this.#unbegun.size - this.#occupied() + settling;
  }

  /** A result that waits for an unavailable queue keeps no job of another queue from beginning. */
  #occupied(): number {
    if (this.#pollers.length === 1 || !this.#pollers.some((it) => it.isFailing)) return this.#running.size;
    return [...this.#running].filter((it) => !(it.hasEnded && it.poller.isFailing)).length;
  }

  async #ask(): Promise<void> {
    while (!this.#isStopping) {
      // The acks of the last jobs leave in the same message.
      await endOfTurn();
      const pollers = this.#pollers.filter((it) => !it.isFailing);
      if (this.#room() > 0 && pollers.length > 0) await this.#askInTurn(pollers);
      else await this.#waitUntil(() => this.#room() > 0 && this.#pollers.some((it) => !it.isFailing), Infinity);
    }
  }

  async #askInTurn(pollers: QueuePoller[]): Promise<void> {
    const [first] = pollers as [QueuePoller];
    if (this.#pollers.length === 1) {
      await this.#askOne(first, first.fetcher.waitMs);
      return;
    }
    if (this.#hasWeights) pollers.sort((a, b) => a.share + 1 / a.weight - (b.share + 1 / b.weight));
    for (const poller of pollers) {
      const { share, wasPaused } = poller;
      if ((await this.#askOne(poller, LOOK_MS)) || (wasPaused && (await this.#askOne(poller, LOOK_MS)))) {
        // A queue saves up no share while it is empty.
        for (const other of this.#pollers) {
          if (pollers.indexOf(other) < pollers.indexOf(poller)) other.share = Math.max(other.share, share);
        }
        return;
      }
    }
    await this.#askOne(first, IDLE_MS);
  }

  /** Returns whether the queue has jobs. */
  async #askOne(poller: QueuePoller, waitMs: number): Promise<boolean> {
    if (poller.isFailing) return false;
    const asked = poller.ask(() => this.#room(), waitMs);
    const answer = await (this.#pollers.length === 1 ? asked : within(asked, waitMs + PATIENCE_MS));
    if (!answer) {
      poller.isLate = true;
      void asked.then(() => {
        poller.isLate = false;
        this.#changed.notifyAll();
      });
      return false;
    }
    const { count, isolationMs } = answer;
    if (isolationMs > 0) await this.#waitUntil(() => this.#room() === this.#concurrency, isolationMs);
    return count > 0 || isolationMs > 0;
  }

  /** Also ends when the runner stops. */
  async #waitUntil(condition: () => boolean, timeoutMs: number): Promise<void> {
    const deadline = performance.now() + timeoutMs;
    while (!this.#isStopping && !condition() && (await this.#changed.wait(deadline - performance.now())));
  }

  #add(poller: QueuePoller, deliveries: Delivery[]): void {
    // Other queues may have taken the room meanwhile, and the hold of a job has begun.
    const surplus = poller.isLate ? deliveries.slice(Math.max(0, this.#room())) : [];
    poller.share += (deliveries.length - surplus.length) / poller.weight;
    const keep = (delivery: Delivery) => {
      const task = { job: new Job(poller.stream, delivery), delivery, poller, hasEnded: false, isInDoubt: false };
      delivery.onHoldEnded = () => this.#lose(task, `its hold of ${delivery.wire.holdMs} ms has passed`);
      this.#unbegun.add(task);
      this.#changed.notifyAll();
    };
    deliveries.slice(0, deliveries.length - surplus.length).forEach(keep);
    for (const delivery of surplus) {
      // If that fails, the job is still this worker's.
      delivery.postpone(0, this.#untilEnd).catch(() => delivery.resume() && keep(delivery));
    }
  }

  async #begin(): Promise<void> {
    for (;;) {
      const pause = yieldIfDue();
      if (pause) await pause;
      if (this.#isStopping) return;
      const [task] = this.#unbegun;
      if (task && this.#occupied() < this.#concurrency) {
        this.#unbegun.delete(task);
        this.#running.add(task);
        void this.#run(task);
      } else {
        await this.#changed.wait(Infinity);
      }
    }
  }

  async #run(task: Task): Promise<void> {
    try {
      await this.#handle(task);
    } catch (error) {
      this.#onHandlerEnd(task);
      await this.#fail(task, error);
    }
    task.delivery.end();
    this.#running.delete(task);
    this.#changed.notifyAll();
  }

  #onHandlerEnd(task: Task): void {
    task.hasEnded = true;
    if (task.poller.isFailing) this.#changed.notifyAll();
  }

  async #handle(task: Task): Promise<void> {
    const { job, delivery } = task;
    const handler = this.#handler;
    throwIfAborted(job);
    if ("plain" in handler) {
      await handler.plain(job);
      throwIfAborted(job);
      this.#onHandlerEnd(task);
      return delivery.ack(this.#untilEnd);
    }
    const body = async (tx: Transaction) => {
      throwIfAborted(job);
      await handler.inTransaction(tx, job);
      await tx.awaitReads();
      throwIfAborted(job);
      tx.ack(delivery);
    };
    return runTransaction(this.#connection, body, { signal: this.#ender.signal });
  }

  /** Tells the cluster why a job has not succeeded. */
  async #fail(task: Task, thrown: unknown): Promise<void> {
    const { job, delivery } = task;
    const error = job.abortReason ?? thrown;
    // After the grace period, the job goes back with its worker.
    if (
      this.#ender.signal.aborted ||
      (error instanceof AtollError && error.code === "closed" && error === job.abortReason)
    )
      return;
    if (!(error instanceof RetryLater)) this.#report(error, job);
    if (task.isInDoubt && (await delivery.postpone(0, this.#untilEnd).then(() => true, isLost))) return;
    if (error instanceof NeverRetry || error instanceof RetryLater) {
      const limits = this.#untilEnd;
      const ending =
        error instanceof RetryLater ? delivery.postpone(error.until, limits) : delivery.reject(error, limits);
      if (await this.#succeeds(ending, job)) return;
    }
    // A job that counts as lost may still be this worker's.
    await this.#succeeds(
      delivery.nak({ reason: error, ...this.#untilEnd }).catch(isLost(error) ? ignore : undefined),
      job,
    );
  }

  async #succeeds(call: Promise<void>, job: Job): Promise<boolean> {
    try {
      await call;
      return true;
    } catch (error) {
      if (!this.#ender.signal.aborted) this.#report(error, job);
      return isLost(error);
    }
  }

  #doubt(task: Task, reason: string): void {
    task.isInDoubt ||= !task.job.abortReason && !task.hasEnded;
    this.#lose(task, reason);
  }

  #lose({ job }: Task, reason: string): void {
    const message = `job ${job.id} is lost: ${reason}`;
    job.abort(AtollError.from({ code: "precondition_failed", cause: "message_lost", message }));
  }

  #tasksOf(poller: QueuePoller): Task[] {
    return [...this.#running, ...this.#unbegun].filter((it) => it.poller === poller);
  }

  #report(error: unknown, job: Job | undefined): void {
    (async () => await this.#onError(error, job))().catch((own: unknown) => logError(own, job));
  }

  async #finish(): Promise<void> {
    await Promise.all(this.#pollers.map((it) => this.#leave(it)));
    this.#ender.abort(closed("runner"));
    this.#connection.resources.delete(this.#resource);
  }

  /** If that fails, they go back when the worker leaves. */
  #giveBackUnbegun(): void {
    for (const { delivery } of this.#unbegun) delivery.postpone(0, this.#untilEnd).catch(() => delivery.end());
    this.#unbegun.clear();
  }

  async #leave(poller: QueuePoller): Promise<void> {
    const running = () => [...this.#running].filter((it) => it.poller === poller);
    const givesBackAt = performance.now() + GIVE_BACK_MS;
    for (let now = performance.now(); running().length > 0 && now < this.#graceEndsAt; now = performance.now()) {
      if (now >= givesBackAt) this.#giveBackUnbegun();
      await this.#changed.wait(Math.min(this.#graceEndsAt, now < givesBackAt ? givesBackAt : Infinity) - now);
    }
    const message = "the runner has stopped, and its grace period has ended";
    for (const { job } of running()) job.abort(AtollError.from({ code: "closed", message }));
    // An ack that arrived after the worker has left would be refused.
    const { settling } = poller.fetcher;
    const deadline = performance.now() + ANSWER_MS_MAX;
    while (settling.size > 0 && (await this.#changed.wait(deadline - performance.now())));
    // During an outage, the worker's lease ends it instead.
    const leavingAt = performance.now();
    const leave = { hasEnded: false };
    void poller
      .leave()
      .catch((error: unknown) => this.#report(error, undefined))
      .then(() => {
        leave.hasEnded = true;
        this.#changed.notifyAll();
      });
    const msLeft = () => Math.max(this.#graceEndsAt, leavingAt) + LEAVE_MS - performance.now();
    while (!leave.hasEnded && (await this.#changed.wait(msLeft())));
  }
}

function weightsOf(streams: readonly Stream[], weights: readonly number[] | undefined): readonly number[] {
  const isStream = (it: Partial<Stream> | undefined) => it?.name?.stream;
  if (!Array.isArray(streams) || streams.length === 0 || !streams.every(isStream)) {
    throw invalid("work needs an array of one or more streams");
  }
  if (!weights) return [];
  if (weights.length !== streams.length || !weights.every((it) => Number.isFinite(it) && it > 0)) {
    throw invalid(
      `weights is [${weights.join(", ")}], but must have a number above 0 for each of the ${streams.length} streams`,
    );
  }
  return weights;
}

function throwIfAborted(job: Job): void {
  if (job.abortReason) job.signal.throwIfAborted();
}

function isLost(error: unknown): boolean {
  return error instanceof AtollError && error.cause === "message_lost";
}

function logError(error: unknown, job: Job | undefined): void {
  const subject = job ? `job ${job.id} of stream ${job.stream.name.stream.toString()}` : "a call of a runner";
  console.error(`atoll: ${subject} has failed:`, error);
}
