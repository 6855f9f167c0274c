// What the handler of a runner gets, and the errors with which it decides about its job.

import type { Data } from "./arguments.js";
import { jsonOf } from "./bodies.js";
import type { Delivery } from "./delivery.js";
import { isError, jobIdOf, postponementOf } from "./jobs.js";
import { Message } from "./message.js";
import { Outcome } from "./outcome.js";
import type { Stream } from "./stream.js";
import { type Duration, durationMs, epochMs, isDuration, type Time } from "./time.js";

/** What a function returns that may be asynchronous. */
export type Awaitable<T> = T | PromiseLike<T>;

/** A message that a handler works on. */
export class Job<Body = Data> extends Message {
  /** The handle that was passed to `work`. */
  readonly stream: Stream<Body>;
  /** How often the job has failed before. */
  readonly failures: number;
  readonly #delivery: Delivery;
  /** Most handlers never ask for the signal, and making one takes several microseconds. */
  #controller: AbortController | undefined;
  #decoded: { data: Body } | undefined;

  /** @internal */
  constructor(stream: Stream<Body>, delivery: Delivery) {
    super(delivery.wire.message, delivery.partition);
    this.stream = stream;
    this.failures = delivery.failures;
    this.#delivery = delivery;
  }

  /** The id that `publishJob` has returned. */
  get id(): string {
    return jobIdOf({ job: this.#delivery.wire.job, partition: this.partition, offset: this.offset });
  }

  /** The parsed body if the stream's handle is from `jsonStream`, and otherwise `body`. */
  get data(): Body {
    return this.#decoded ? this.#decoded.data : this.decode();
  }

  /** For the last job of a join: how many jobs it has waited for, and how many of those died or were cancelled. */
  get join(): { jobs: number; dead: number } | undefined {
    const { "atoll-join-jobs": jobs = "", "atoll-join-dead": dead = "" } = this.headers;
    return /^\d+$/.test(jobs) ? { jobs: Number(jobs), dead: /^\d+$/.test(dead) ? Number(dead) : 0 } : undefined;
  }

  /** The span of the publisher, as in W3C Trace Context. */
  get traceparent(): string | undefined {
    return this.headers.traceparent;
  }

  /** Aborts when the job is lost, or the grace period has ended. The handler's result is then ignored. */
  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  /** Stores a JSON value for `jobStatus` and `followJob`. It does nothing if the job was published without `keepMs`. */
  async progress(value: unknown): Promise<void> {
    const outcome = Outcome.of(this.stream, this.#delivery);
    // Another worker may have the job after an abort.
    if (outcome && !this.abortReason) await outcome.putProgress(jsonOf("the progress", value));
  }

  /** @internal Parses the body anew, because an earlier call of the handler may have changed `data`. */
  decode(): Body {
    try {
      this.#decoded = { data: this.stream.bodies.decode(this.body) };
    } catch (cause) {
      throw new NeverRetry("the body is not valid", { cause });
    }
    return this.#decoded.data;
  }

  /** @internal */
  get abortReason(): unknown {
    return this.#controller?.signal.reason as unknown;
  }

  /** @internal */
  abort(reason: Error): void {
    (this.#controller ??= new AbortController()).abort(reason);
  }
}

/** A handler throws it to make its job a dead letter at once. */
export class NeverRetry extends Error {
  declare readonly name: "NeverRetry";

  // eslint-disable-next-line @typescript-eslint/no-useless-constructor -- It names the parameters.
  constructor(reason?: string, options?: { cause?: unknown }) {
    super(reason, options);
  }
}

/** A handler throws it to have its job come again after a duration or at a time. That uses no try. */
export class RetryLater extends Error {
  declare readonly name: "RetryLater";
  /** The delay in milliseconds, or the time. A delay below zero counts as 0. */
  readonly until: number | Date;

  constructor(until: Duration | Time) {
    const converted = isDuration(until)
      ? Math.max(0, durationMs("the delay", until))
      : new Date(epochMs("the due time", until));
    postponementOf(converted);
    super(typeof converted === "number" ? `for ${converted} ms` : `until ${converted.toISOString()}`);
    this.until = converted;
  }
}

// A stack begins with the name that the error has during its construction, and `verdictOf` needs it there.
Object.defineProperty(NeverRetry.prototype, "name", { value: "NeverRetry", writable: true, configurable: true });
Object.defineProperty(RetryLater.prototype, "name", { value: "RetryLater", writable: true, configurable: true });

/**
 * @internal Recognizes the two errors, also as copies from another thread or process. Such a copy has lost its
 * class, and after `postMessage` also its name and its fields. It still has its message and its stack.
 */
export function verdictOf(error: unknown): NeverRetry | RetryLater | undefined {
  try {
    if (error instanceof NeverRetry || error instanceof RetryLater) return error;
    if (!isError(error)) return undefined;
    const name = error.name === "Error" ? /^\w+/.exec(error.stack ?? "")?.[0] : error.name;
    if (name === "NeverRetry") return new NeverRetry(error.message, { cause: error.cause });
    if (name !== "RetryLater") return undefined;
    const [word, value = ""] = error.message.split(" ");
    return new RetryLater(word === "for" ? Number(value) : new Date(value));
  } catch {
    // A program can throw any value, such as an error of its own with one of these names.
    return undefined;
  }
}
