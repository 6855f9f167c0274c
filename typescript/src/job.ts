// What the handler of a runner gets, and the errors with which it decides about its job.

import type { Delivery } from "./delivery.js";
import { jobIdOf, postponementOf } from "./jobs.js";
import { Message } from "./message.js";
import type { Stream } from "./stream.js";
import { type Duration, durationMs, epochMs, isDuration, type Time } from "./time.js";

/** A message that a handler works on. */
export class Job extends Message {
  /** The handle that was passed to `work`. */
  readonly stream: Stream;
  /** How often the job has failed before. */
  readonly failures: number;
  /** Most handlers never ask for the signal, and making one takes several microseconds. */
  #controller: AbortController | undefined;
  readonly #job: string;

  /** @internal */
  constructor(stream: Stream, delivery: Delivery) {
    super(delivery.wire.message, delivery.partition);
    this.stream = stream;
    this.failures = delivery.failures;
    this.#job = delivery.wire.job;
  }

  /** The id that `publishJob` has returned. */
  get id(): string {
    return jobIdOf({ job: this.#job, partition: this.partition, offset: this.offset });
  }

  /** Aborts when the job is lost, or the grace period has ended. The handler's result is then ignored. */
  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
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
  override readonly name = "NeverRetry";

  // eslint-disable-next-line @typescript-eslint/no-useless-constructor -- It names the parameters.
  constructor(reason?: string, options?: { cause?: unknown }) {
    super(reason, options);
  }
}

/** A handler throws it to have its job come again after a duration or at a time. That uses no try. */
export class RetryLater extends Error {
  override readonly name = "RetryLater";
  /** The delay in milliseconds, or the time. */
  readonly until: number | Date;

  constructor(until: Duration | Time) {
    postponementOf(until);
    const converted = isDuration(until) ? durationMs("the delay", until) : new Date(epochMs("the due time", until));
    super(typeof converted === "number" ? `for ${converted} ms` : `until ${converted.toISOString()}`);
    this.until = converted;
  }
}
