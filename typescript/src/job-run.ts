// One delivery of a job in a runner: the calls of its handler, and the step that ends it.
//
// The runner applies `holdMs` and `tries` itself. So each death is a transaction of a runner, which also
// has the writes of `onDead`, the job's outcome and the count of its join. Nodes of 0.5.0 send no
// `retries`, and then the cluster decides what a failure leads to.

import { jsonOf } from "./bodies.js";
import type { Connection } from "./connection.js";
import type { Delivery } from "./delivery.js";
import { AtollError, invalid } from "./errors.js";
import { Job, NeverRetry, RetryLater, verdictOf } from "./job.js";
import { reasonText } from "./jobs.js";
import { JoinMember } from "./join.js";
import { typeOf } from "./options.js";
import { Outcome } from "./outcome.js";
import type { Stream } from "./stream.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { QueuedTime } from "./turn.js";
import { ignore, sleep, startTimer } from "./waiting.js";

const CRASHED = "the worker ended or lost its session while it had the job";
/** A job that has met an outage comes again after this time, and so does a call of `onDead` or a commit. */
const OUTAGE_DELAY_MS = 1000;
/** After so many failures beyond its tries, a job dies without `onDead`, which may be what kills its workers. */
const HOOK_CRASHES_MAX = 2;
/** The least time between two checks of a hold, whose rest does not shrink while the job waits for a turn. */
const HOLD_CHECK_MS_MIN = 10;
const OUTAGES = ["unreachable", "no_leader", "not_leader", "stale_epoch", "shutting_down"];
/** After these too, the runner's own commit may succeed later. */
const DOUBTS = ["deadline_exceeded", "indeterminate", "session_expired"];
const NEVER_PASSING = ["too_large", "invalid_argument"];

/** @internal */
export type Handler<Body> =
  { plain: (job: Job<Body>) => unknown } | { inTransaction: (tx: Transaction, job: Job<Body>) => unknown };

/** @internal What all jobs of a runner share. */
export interface RunOwner<Body> {
  connection: Connection;
  handler: Handler<Body>;
  around: ((job: Job<Body>, run: () => Promise<unknown>) => unknown) | undefined;
  onDead: ((tx: Transaction, job: Job<Body>, error: string) => unknown) | undefined;
  tries: number;
  /** 0 means no limit. */
  holdMs: number;
  /** Aborts when the worker has left. */
  signal: AbortSignal;
  report(error: unknown, job: Job<Body>): void;
  /** Whether the handler can be called again without exceeding the concurrency. */
  hasPlace(run: JobRun<Body>): boolean;
  /** The program's code for this job has begun to run, or all of it has ended. */
  onActivity(run: JobRun<Body>, activity: "running" | "ending"): void;
}

/** @internal */
export class JobRun<Body> {
  readonly delivery: Delivery;
  readonly #owner: RunOwner<Body>;
  readonly #outcome: Outcome | undefined;
  readonly #member: JoinMember | undefined;
  /** `onDead` gets a new one, whose signal has not aborted. */
  #job: Job<Body>;
  /** The calls of the program that have not ended, including those that were given up. */
  readonly #calls = new Set<Promise<unknown>>();
  /** Gives up the present call of the program. Between the calls, a commit finds out by itself that the job is lost. */
  #interrupt: ((reason: Error) => void) | undefined;
  readonly #queued = new QueuedTime();
  /** When the hold of the handler or of `onDead` passes, by `#workTime`. */
  #deadline = Infinity;
  /** What the last call of the program has thrown, or why it was given up. Other errors are those of a commit. */
  #thrown: unknown;
  #loss: Error | undefined;
  #stop: Error | undefined;

  constructor(owner: RunOwner<Body>, stream: Stream<Body>, delivery: Delivery) {
    this.delivery = delivery;
    this.#owner = owner;
    this.#job = new Job(stream, delivery);
    this.#outcome = Outcome.of(stream, delivery);
    this.#member = JoinMember.of(stream, delivery);
  }

  /** Resolves when the cluster knows the result, and no code of the program runs for the job. */
  async run(): Promise<void> {
    if (this.delivery.wire.retries?.isSpent) {
      this.#owner.report(AtollError.from({ code: "precondition_failed", message: CRASHED }), this.#job);
      await this.#die(CRASHED);
    } else {
      try {
        await this.#handle();
      } catch (error) {
        await this.#onFailure(error);
      }
    }
    this.delivery.end();
    if (this.#calls.size > 0) await Promise.all(this.#calls);
  }

  /** The worker no longer has the job, or can't be sure of that. */
  lose(reason: string): void {
    this.#interrupt?.((this.#loss = this.#lossOf(reason)));
  }

  /** The job goes back when its worker leaves. */
  stop(reason: Error): void {
    this.#stop = reason;
    this.#interrupt?.(reason);
  }

  async #handle(): Promise<void> {
    const { handler } = this.#owner;
    const job = this.#job;
    this.#beginHold();
    if ("plain" in handler) {
      const result = await this.#call(() => this.#wrap(() => handler.plain(job)));
      if (!this.#outcome && !this.#member) return this.delivery.ack(this.#untilEnd());
      return this.#commitEnd((tx) => this.#acknowledge(tx, result));
    }
    return this.#commit(async (tx) => {
      // After a slow commit has conflicted, another job may have taken the handler's place.
      if (!this.#owner.hasPlace(this)) throw new RetryLater(0);
      await this.#acknowledge(tx, await this.#callIn(tx, () => this.#wrap(() => handler.inTransaction(tx, job))));
    });
  }

  #wrap(handler: () => unknown): unknown {
    const { around } = this.#owner;
    const job = this.#job;
    const run = async () => {
      job.decode();
      const result = await handler();
      if (typeof result !== "object" || !typeOf(result).endsWith("Generator")) return result;
      throw invalid("the handler has returned a generator, whose code would never run");
    };
    return around ? around(job, run) : run();
  }

  async #acknowledge(tx: Transaction, result: unknown): Promise<void> {
    if (this.#outcome || this.#member) {
      await this.#record(tx, "done", this.#outcome && result !== undefined ? jsonOf("the result", result) : "");
    }
    tx.ack(this.delivery);
  }

  async #onFailure(error: unknown): Promise<void> {
    const { delivery } = this;
    const verdict = verdictOf(error);
    if (verdict instanceof RetryLater) {
      const refusal = await this.#send(delivery.postpone(verdict.until, this.#untilEnd()));
      return refusal && this.#fail(verdict);
    }
    if (await this.#reportAndCheckLoss(error)) return;
    if (verdict instanceof NeverRetry || hasOneOf(error, NEVER_PASSING)) return this.#die(verdict ?? error);
    if (this.#isOutage(error) && !(await this.#send(delivery.postpone(OUTAGE_DELAY_MS, this.#untilEnd())))) return;
    return this.#fail(error);
  }

  /** Returns whether the job is lost or the runner has stopped. That uses no try. */
  async #reportAndCheckLoss(error: unknown): Promise<boolean> {
    this.delivery.resume();
    if (this.#owner.signal.aborted || (this.#stop && error === this.#stop)) return true;
    this.#owner.report(error, this.#job);
    if (error !== this.#thrown && hasCause(error, "message_lost")) return true;
    // A job that counts as lost may still be this worker's.
    if (this.#loss) await this.delivery.postpone(0, this.#untilEnd()).catch(ignore);
    return this.#loss !== undefined;
  }

  /** A timeout of the program is no outage, since its own call may be what is too slow. */
  #isOutage(error: unknown): boolean {
    const isOfCommit = error !== this.#thrown && error instanceof AtollError;
    return hasOneOf(error, OUTAGES) || (isOfCommit && (error.retry !== "never" || DOUBTS.includes(error.code)));
  }

  async #fail(reason: unknown): Promise<void> {
    const { retries } = this.delivery.wire;
    if (retries?.isLastTry) return this.#die(reason);
    await this.#send(this.delivery.nak({ reason, delayMs: retries && Number(retries.backoffMs), ...this.#untilEnd() }));
  }

  /** If a transaction is refused for good, the job dies with less: without `onDead`, and then without any write. */
  async #die(reason: unknown): Promise<void> {
    const text = reasonText(reason);
    const { onDead } = this.#owner;
    const reject = async (tx: Transaction) => {
      await this.#record(tx, "failed", text);
      tx.reject(this.delivery, text);
    };
    while (onDead && !this.#hasCrashedInHook()) {
      const job = (this.#job = new Job(this.#job.stream, this.delivery));
      this.#beginHold();
      try {
        await this.#commit((tx) => this.#callIn(tx, () => onDead(tx, job, text)).then(() => reject(tx)));
        return;
      } catch (error) {
        const isPostponed = verdictOf(error) instanceof RetryLater;
        if (!isPostponed && (await this.#reportAndCheckLoss(error))) return;
        if (!isPostponed && !this.#isOutage(error)) break;
        await sleep(OUTAGE_DELAY_MS, this.#owner.signal).catch(ignore);
      }
    }
    if (this.#outcome || this.#member) {
      try {
        await this.#commitEnd(reject);
        return;
      } catch (error) {
        if (await this.#reportAndCheckLoss(error)) return;
      }
    }
    const refusal = await this.#send(this.delivery.reject(text, this.#untilEnd()));
    if (refusal) await this.#send(this.delivery.nak({ reason: text, ...this.#untilEnd() }));
  }

  #hasCrashedInHook(): boolean {
    const own = this.delivery.headers["atoll-tries"] ?? "";
    const tries = /^\d+$/.test(own) ? Number(own) : this.#owner.tries;
    return tries > 0 && this.delivery.failures > tries + HOOK_CRASHES_MAX;
  }

  async #record(tx: Transaction, state: "done" | "failed", value: string): Promise<void> {
    await Promise.all([this.#outcome?.record(tx, state, value), this.#member?.record(tx, state)]);
  }

  /** Only the hold limits the number of conflicts. */
  #commit(body: (tx: Transaction) => Promise<void>): Promise<void> {
    const { connection, signal } = this.#owner;
    return runTransaction(connection, body, { signal }, Infinity, this.#queued);
  }

  /** Repeats a transaction without code of the program through an outage, so that the handler need not run again. */
  async #commitEnd(body: (tx: Transaction) => Promise<void>): Promise<void> {
    let mayHaveEnded = false;
    for (;;) {
      try {
        await this.#commit(body);
        return;
      } catch (error) {
        if (mayHaveEnded && hasCause(error, "message_lost")) return;
        if (!this.#isOutage(error)) throw error;
        mayHaveEnded ||= (error as AtollError).happened !== "no";
        this.delivery.resume();
        this.#owner.report(error, this.#job);
        await sleep(OUTAGE_DELAY_MS, this.#owner.signal);
      }
    }
  }

  /** Waits for a step that ends the delivery. Returns its refusal, if the worker still has the job after it. */
  async #send(call: Promise<void>): Promise<{ error: unknown } | undefined> {
    if (this.#calls.size === 0) this.#owner.onActivity(this, "ending");
    try {
      await call;
    } catch (error) {
      this.delivery.resume();
      if (this.#owner.signal.aborted || hasCause(error, "message_lost")) return undefined;
      this.#owner.report(error, this.#job);
      return { error };
    }
    return undefined;
  }

  #untilEnd() {
    return { signal: this.#owner.signal, timeoutMs: Infinity };
  }

  #beginHold(): void {
    this.#deadline = this.#workTime() + (this.#holdMs() || Infinity);
  }

  /** A clock that stands still while the job's transaction waits for its turn on a key. */
  #workTime(): number {
    return performance.now() - this.#queued.totalMs;
  }

  /** A node of 0.5.0 names the hold that it applies. */
  #holdMs(): number {
    return Number(this.delivery.wire.holdMs) || this.#owner.holdMs;
  }

  async #callIn(tx: Transaction, code: () => unknown): Promise<unknown> {
    try {
      return await this.#call(async () => {
        const result = await code();
        await tx.awaitReads();
        return result;
      });
    } catch (error) {
      if (this.#job.abortReason) tx.abandon();
      throw error;
    }
  }

  /** Runs code of the program. After an interruption this rejects at once, although the code may run on. */
  async #call(code: () => unknown): Promise<unknown> {
    const job = this.#job;
    const { promise, resolve, reject } = Promise.withResolvers();
    const interrupt = (reason: Error) => {
      this.#interrupt = undefined;
      reject(reason);
      job.abort(reason);
    };
    const expire = () => interrupt(this.#lossOf(`its hold of ${this.#holdMs()} ms has passed`));
    const checkHold = () => {
      const leftMs = this.#deadline - this.#workTime();
      if (leftMs > 0) timer = startTimer(Math.max(leftMs, HOLD_CHECK_MS_MIN), checkHold);
      else expire();
    };
    const leftMs = this.#deadline - this.#workTime();
    let timer = startTimer(leftMs, checkHold);
    if (this.#stop) interrupt(this.#stop);
    else if (leftMs <= 0) expire();
    else {
      this.#interrupt = interrupt;
      this.#track((async () => await code())().then(resolve, reject));
    }
    try {
      return await promise;
    } catch (error) {
      this.#thrown = error;
      throw error;
    } finally {
      clearTimeout(timer);
      this.#interrupt = undefined;
    }
  }

  #track(call: Promise<void>): void {
    this.#calls.add(call);
    this.#owner.onActivity(this, "running");
    void call.then(() => {
      this.#calls.delete(call);
      if (this.#calls.size === 0) this.#owner.onActivity(this, "ending");
    });
  }

  #lossOf(reason: string): AtollError {
    const message = `job ${this.#job.id} is lost: ${reason}`;
    return AtollError.from({ code: "precondition_failed", cause: "message_lost", message });
  }
}

function hasOneOf(error: unknown, codes: string[]): boolean {
  return error instanceof AtollError && codes.includes(error.code);
}

function hasCause(error: unknown, cause: string): boolean {
  return error instanceof AtollError && error.cause === cause;
}
