// Runs a handler for the jobs of one or more queues.
//
// One loop calls `Streams.Fetch`, and the node chooses the jobs. A job counts as begun once that call
// returns it, so the runner asks only for as many as it can begin at once. `job-run.ts` ends each job.

import { type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { AtollError, closed, hasCode, invalid } from "./errors.js";
import { ANSWER_MS_MAX, Fetcher, joinOf, type JoinOptions, type Queue } from "./fetcher.js";
import type { QueueProblem } from "./generated/atoll/v1/streams.js";
import type { Job } from "./job.js";
import { type Handler, JobRun, type RunOwner } from "./job-run.js";
import { type Backoff, backoffOf } from "./jobs.js";
import { CALL, checkOptions, typeOf } from "./options.js";
import type { Stream } from "./stream.js";
import { type Duration, durationMs } from "./time.js";
import type { Transaction } from "./transaction.js";
import { Condition, endOfTurn, ignore, onAbort, startTimer, within, yieldIfDue } from "./waiting.js";

/** A consumer has no more jobs in progress. */
const CONCURRENCY_MAX = 1024;
const GRACE_MS = 30_000;
const TRIES = 5;
/** The first cluster format in which a runner decides when a job dies. */
const ON_DEAD_FORMAT = 8;
/** How often the runner asks whether its jobs are lost. It also gives back those that have waited so long to begin. */
const CHECK_MS = 1000;
/** A call without room makes the next one cost a sync, so it is made only after this time without a call. */
const RENEWAL_MS = 250;
/** An ack is overdue after this time. It then neither makes room for its own queue nor holds up other queues. */
const ACK_PATIENCE_MS = 1000;
/** The pause after a failed call doubles from the first to the second. A queue's problem is reported at most so often. */
const BACKOFF_MS_MIN = 100;
const BACKOFF_MS_MAX = 5000;
/** How long a worker may take to leave, beyond the grace period and the wait for its acks. */
const LEAVE_MS = 2500;
const HOOKS = ["onError", "onDead", "around"];
const OPTIONS = [
  "concurrency",
  "consumer",
  "tries",
  "backoff",
  "ttlMs",
  "holdMs",
  "byKey",
  "weights",
  ...HOOKS,
  ...CALL,
];

/** The timeout applies to the start. The signal stops the runner at any time, with the default grace period. */
export interface WorkOptions<Body = Data> extends JoinOptions, CallOptions {
  /** The number of handlers that run at once. By default 1. */
  concurrency?: number;
  /** The runners of one consumer share its jobs. By default "workers". */
  consumer?: Data;
  /** The pauses between the tries of a job. */
  backoff?: Backoff;
  /** Gets the errors of handlers and of the cluster. By default they go to `console.error`. */
  onError?: (error: unknown, job: Job<Body> | undefined) => unknown;
  /** Runs in the transaction that makes a job a dead letter, also after a crash or a timeout. */
  onDead?: (tx: Transaction, job: Job<Body>, error: string) => unknown;
  /** Wraps each call of the handler, as for a span or a duration. It must return the result of `run`. */
  around?: (job: Job<Body>, run: () => Promise<unknown>) => unknown;
}

export interface WorkOnQueuesOptions<Body = Data> extends WorkOptions<Body> {
  /** The share of the jobs that each queue gets. Without weights, an earlier queue always comes first. */
  weights?: readonly number[];
}

export interface StopOptions {
  /** How long the handlers may run on. By default 30,000. */
  graceMs?: Duration;
}

type Run = JobRun<unknown>;

/** Runs handlers until it is stopped. It outlasts any outage of the cluster. */
export class Runner implements AsyncDisposable {
  readonly #queues: Queue[];
  readonly #fetcher: Fetcher;
  readonly #owner: RunOwner<unknown>;
  readonly #onError: NonNullable<WorkOptions<unknown>["onError"]>;
  /** The jobs whose handler has not begun, in order, with the time of their arrival. */
  readonly #unbegun = new Map<Run, number>();
  readonly #begun = new Set<Run>();
  /** Those of `#begun` that wait only for the cluster, with the time since which they do. */
  readonly #ending = new Map<Run, number>();
  /** When the problem of each queue was last reported. */
  readonly #problems = new Map<number, number>();
  readonly #changed = new Condition();
  /** Ends the calls that fetch jobs, and those that tell the cluster their results. */
  readonly #ender = new AbortController();
  /** Closing the client leaves the handlers no time. */
  readonly #resource = { close: () => this.stop({ graceMs: 0 }) };
  readonly #stopRequest = Promise.withResolvers<undefined>();
  readonly #stopped = this.#stopRequest.promise.then(() => this.#finish());
  #phase: "running" | "stopping" | "leaving" = "running";
  #graceEndsAt = Infinity;
  #checkAt = 0;
  #defect: { error: unknown } | undefined;

  /** @internal */
  static async start<Body>(
    connection: Connection,
    streams: readonly Stream<Body>[],
    handler: Handler<Body>,
    options: WorkOnQueuesOptions<Body>,
  ) {
    checkOptions(options, OPTIONS);
    if (!["Function", "AsyncFunction"].includes(typeOf(Object.values(handler)[0]))) {
      throw invalid("the handler must be a function, and no generator");
    }
    options.signal?.throwIfAborted();
    const queues = queuesOf(streams, options.weights);
    const runner = new Runner(connection, queues, handler as Handler<unknown>, options as WorkOptions<unknown>);
    try {
      await within(runner.#join(options), Infinity, options.signal);
    } catch (error) {
      await runner.stop();
      throw error;
    }
    void runner.#stopped.then(onAbort(options.signal, () => void runner.stop()));
    runner.#watch(runner.#fetchJobs());
    runner.#watch(runner.#beginJobs());
    return runner;
  }

  private constructor(
    connection: Connection,
    queues: Queue[],
    handler: Handler<unknown>,
    options: WorkOptions<unknown>,
  ) {
    const concurrency = Number(integer("concurrency", options.concurrency, 1) ?? 1);
    if (concurrency > CONCURRENCY_MAX) {
      throw invalid(`concurrency is ${concurrency}, but must be at most ${CONCURRENCY_MAX}`);
    }
    const join = {
      ...joinOf(options.consumer ?? "workers", concurrency, options),
      // A new consumer of a plain stream would otherwise skip the jobs that wait.
      from: 1n,
      runner: true,
      backoff: options.backoff ? backoffOf(options.backoff) : undefined,
    };
    const { signal } = this.#ender;
    const tries = Number(join.tries ?? TRIES);
    this.#queues = queues;
    this.#onError = options.onError ?? logError;
    this.#fetcher = new Fetcher(connection, queues, join, { stopped: signal, changed: new Condition() });
    // Most crashes are not due to a job, and running all their jobs alone takes long.
    this.#fetcher.isolateFromFailures = BigInt(tries === 1 || tries === 2 ? tries - 1 : 2);
    this.#owner = {
      connection,
      handler,
      around: options.around,
      onDead: options.onDead,
      tries,
      holdMs: Number(join.holdMs ?? 0),
      signal,
      report: (error, job) => this.#report(error, job),
      hasPlace: (run) => queues.length === 1 || !isOverdue(this.#ending.get(run)) || this.#places() > 0,
      onActivity: (run, activity) => this.#onActivity(run, activity),
    };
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
    if (this.#phase === "running") this.#phase = "stopping";
    this.#stopRequest.resolve(undefined);
    this.#changed.notifyAll();
    return this.#stopped;
  }

  /** Resolves when the runner has stopped. It rejects if an unexpected error of the runner itself has stopped it. */
  async wait(): Promise<void> {
    await this.#stopped;
    if (this.#defect) throw this.#defect.error;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #join({ onDead, timeoutMs }: Pick<WorkOptions<never>, "onDead" | "timeoutMs">): Promise<void> {
    const { connection, signal } = this.#owner;
    const format = onDead ? await connection.format({ timeoutMs, signal }) : ON_DEAD_FORMAT;
    if (format < ON_DEAD_FORMAT) {
      const message = `onDead needs cluster format ${ON_DEAD_FORMAT}, and the cluster has ${format}: upgrade all nodes, and run atoll cluster upgrade`;
      throw AtollError.from({ code: "unsupported", message });
    }
    try {
      await this.#fetcher.fetch(this.#fetcher.join.prefetch, 1, { timeoutMs, signal });
    } catch (error) {
      // An old node ignores the list of queues, and so misses the name of a stream.
      const isRefused = error instanceof AtollError && error.retry === "never";
      if (!isRefused || this.#queues.length === 1 || connection.knowsCluster) throw error;
      const message = "a runner with several queues needs nodes of 0.6.0 or later, so upgrade them";
      throw AtollError.from({ code: "unsupported", message });
    }
  }

  async #fetchJobs(): Promise<void> {
    const { ttlMs } = this.#fetcher.join;
    const expiry = startTimer(ttlMs, () => this.#lose(() => true, `its worker was not renewed for ${ttlMs} ms`));
    let failures = 0;
    try {
      for (;;) {
        // The acks of the last jobs leave in the same message as the next call.
        await endOfTurn();
        if (this.#phase === "leaving") return;
        const room = this.#room();
        const answer = await this.#fetch(room).catch((error: unknown) => this.#onFetchFailure(error, failures++));
        if (!answer) continue;
        failures = 0;
        expiry?.refresh();
        if (answer.rejoined) continue;
        const roomLeft = Math.max(0, room - answer.count);
        const pauseMs = Math.max(Math.min(answer.pauseMs, CHECK_MS), roomLeft === 0 ? RENEWAL_MS : 0);
        if (pauseMs > 0) await this.#waitUntil(() => this.#room() > roomLeft || this.#phase === "leaving", pauseMs);
      }
    } finally {
      clearTimeout(expiry);
    }
  }

  async #fetch(room: number): Promise<{ count: number; pauseMs: number; rejoined: boolean }> {
    const fetcher = this.#fetcher;
    const checked = performance.now() >= this.#checkAt ? this.#beginCheck() : [];
    const running = checked.map(({ delivery }) => ({ queue: delivery.wire.queue, token: delivery.wire.token }));
    const waitMs = room === 0 ? 1 : Math.min(fetcher.waitMs, fetcher.deliveries.size > 0 ? CHECK_MS : Infinity);
    const attemptMs = fetcher.attemptMs(waitMs);
    // The time suffices to leave a frozen node, so that is not reported.
    const limits = { attemptMs, timeoutMs: 2 * attemptMs, signal: this.#ender.signal };
    const { deliveries, pauseMs, rejoined, lost, problems } = await fetcher.fetch(room, waitMs, limits, running);
    const tokens = new Set(lost.map(({ queue, token }) => `${queue}/${token}`));
    const isLost = ({ delivery: { wire } }: Run) => tokens.has(`${wire.queue}/${wire.token}`);
    if (lost.length > 0) this.#lose(isLost, "it was cancelled, or its worker has expired or was removed");
    if (rejoined) {
      this.#checkAt = 0;
      // A node of 0.5.0 does not say which jobs are lost.
      this.#lose((run) => !run.delivery.wire.retries, "its worker has expired, or its consumer was deleted");
    }
    problems.forEach((it) => this.#onProblem(it));
    for (const delivery of deliveries) {
      const { stream } = this.#queues[delivery.wire.queue] as Queue;
      this.#unbegun.set(new JobRun(this.#owner, stream, delivery), performance.now());
    }
    this.#changed.notifyAll();
    return { count: deliveries.length, pauseMs, rejoined };
  }

  /** Returns the jobs to ask about. A job that still can't begin goes back, since another worker may be idle. */
  #beginCheck(): Run[] {
    const now = performance.now();
    this.#checkAt = now + CHECK_MS;
    const isBlocked = this.#phase !== "running" || this.#places() <= 0;
    for (const [run, arrivedAt] of this.#unbegun) if (isBlocked && now - arrivedAt > RENEWAL_MS) this.#giveBack(run);
    return [...this.#begun, ...this.#unbegun.keys()].filter((it) => this.#fetcher.deliveries.has(it.delivery));
  }

  async #onFetchFailure(error: unknown, failures: number): Promise<undefined> {
    if (this.#phase === "leaving") return;
    if (!(error instanceof AtollError)) throw error;
    if (hasCode(error, "not_found")) this.#lose(() => true, error.message);
    this.#report(error, undefined);
    // A worker with jobs must be renewed soon after an outage.
    const isUrgent = this.#fetcher.deliveries.size > 0 || error.retry !== "never";
    const backoffMs = Math.min(BACKOFF_MS_MIN * 2 ** failures, isUrgent ? this.#fetcher.waitMs : BACKOFF_MS_MAX);
    await this.#waitUntil(() => this.#phase === "leaving", backoffMs * (0.5 + Math.random() / 2));
  }

  #onProblem({ queue, code, message }: QueueProblem): void {
    if (performance.now() - (this.#problems.get(queue) ?? -Infinity) < BACKOFF_MS_MAX) return;
    this.#problems.set(queue, performance.now());
    this.#report(AtollError.from({ code, message }), undefined);
  }

  #lose(isLost: (run: Run) => boolean, reason: string): void {
    for (const run of this.#begun) if (isLost(run)) run.lose(reason);
    for (const run of this.#unbegun.keys()) if (isLost(run)) this.#giveBack(run);
  }

  #giveBack(run: Run): void {
    this.#unbegun.delete(run);
    run.delivery.postpone(0, { signal: this.#ender.signal, timeoutMs: Infinity }).catch(ignore);
  }

  /** The number of jobs to ask for. */
  #room(): number {
    if (this.#phase !== "running") return 0;
    // A queue's next job comes with the ack. Among several queues, an urgent one would look empty until then.
    const acknowledging = this.#queues.length === 1 ? this.#ending.size - this.#overdue() : 0;
    return Math.max(0, this.#places() + acknowledging - this.#unbegun.size);
  }

  /** The number of handlers that can begin now. */
  #places(): number {
    return this.#fetcher.join.prefetch - this.#begun.size + (this.#queues.length > 1 ? this.#overdue() : 0);
  }

  #overdue(): number {
    let count = 0;
    for (const since of this.#ending.values()) {
      if (!isOverdue(since)) break;
      count++;
    }
    return count;
  }

  #onActivity(run: Run, activity: "running" | "ending"): void {
    if (activity === "running") {
      this.#ending.delete(run);
    } else if (this.#begun.has(run) && !this.#ending.has(run)) {
      this.#ending.set(run, performance.now());
      this.#changed.notifyAll();
    }
  }

  async #beginJobs(): Promise<void> {
    for (;;) {
      const pause = yieldIfDue();
      if (pause) await pause;
      if (this.#phase !== "running") return;
      const [run] = this.#unbegun.keys();
      if (run && this.#places() > 0) this.#watch(this.#run(run));
      else await this.#changed.wait(Infinity);
    }
  }

  async #run(run: Run): Promise<void> {
    this.#unbegun.delete(run);
    this.#begun.add(run);
    try {
      await run.run();
    } finally {
      this.#begun.delete(run);
      this.#ending.delete(run);
      this.#changed.notifyAll();
    }
  }

  /** Stops the runner if one of its own tasks fails. */
  #watch(task: Promise<void>): void {
    task.catch((error: unknown) => {
      this.#defect ??= { error };
      this.#report(error, undefined);
      void this.stop({ graceMs: 0 });
    });
  }

  #report(error: unknown, job: Job<unknown> | undefined): void {
    (async () => await this.#onError(error, job))().catch((own: unknown) => logError(own, job));
  }

  /** A function as the limit can shorten the wait while it lasts. */
  async #waitUntil(condition: () => boolean, limit: number | (() => number)): Promise<void> {
    const began = performance.now();
    const leftMs = () => (typeof limit === "number" ? began + limit : limit()) - performance.now();
    while (!condition() && leftMs() > 0) await this.#changed.wait(leftMs());
  }

  async #finish(): Promise<void> {
    const graceEndsAt = () => this.#graceEndsAt;
    await this.#waitUntil(() => this.#begun.size === 0, graceEndsAt);
    const message = "the runner has stopped, and its grace period has ended";
    for (const run of this.#begun) run.stop(AtollError.from({ code: "closed", message }));
    // An ack that arrived after the worker has left would be refused.
    await this.#waitUntil(() => this.#ending.size === 0, ANSWER_MS_MAX);
    this.#phase = "leaving";
    // During an outage, the worker's lease ends it instead.
    const leavingAt = performance.now();
    let hasLeft = false;
    void this.#fetcher
      .leave()
      .catch((error: unknown) => this.#report(error, undefined))
      .then(() => {
        hasLeft = true;
        this.#changed.notifyAll();
      });
    const leaveEndsAt = () => Math.max(this.#graceEndsAt, leavingAt) + LEAVE_MS;
    await this.#waitUntil(() => hasLeft, leaveEndsAt);
    this.#ender.abort(closed("runner"));
    this.#owner.connection.resources.delete(this.#resource);
  }
}

function queuesOf(streams: readonly Stream<unknown>[], weights: readonly number[] | undefined): Queue[] {
  const isStream = (it: Partial<Stream<unknown>> | undefined) => it?.name?.stream;
  if (typeOf(streams) !== "Array" || streams.length === 0 || !streams.every(isStream)) {
    throw invalid("work needs an array of one or more streams");
  }
  if (weights && (weights.length !== streams.length || !weights.every((it) => Number.isFinite(it) && it > 0))) {
    throw invalid(
      `weights is [${weights.join(", ")}], but must have a number above 0 for each of the ${streams.length} streams`,
    );
  }
  return streams.map((stream, index) => ({ stream, weight: weights?.[index] }));
}

function isOverdue(endingSince: number | undefined): boolean {
  return endingSince !== undefined && performance.now() - endingSince > ACK_PATIENCE_MS;
}

function logError(error: unknown, job: Job<unknown> | undefined): void {
  const subject = job ? `job ${job.id} of stream ${job.stream.name.stream.toString()}` : "a call of a runner";
  console.error(`atoll: ${subject} has failed:`, error);
}
