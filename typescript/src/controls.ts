// The pauses and limits of consumers, and schedules, with their form in the schema.

import { type Data, integer, milliseconds } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import { invalid } from "./errors.js";
import type * as wire from "./generated/atoll/v1/streams.js";
import { newMessage, type PublishOptions } from "./message.js";
import type { Fields } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { type Duration, epochMs, type Time } from "./time.js";

/** At most one of these. Without any, the pause lasts until `resume`. */
export interface PauseOptions extends CallOptions {
  forMs?: Duration;
  until?: Time;
}

/** A limit that is left out stays as it is, and 0 removes it. */
export interface LimitOptions extends CallOptions {
  /** The most messages that all workers have at once. */
  inProgress?: number;
  /** The most deliveries in any period of `perMs`. */
  rate?: number;
  /** By default a second. */
  perMs?: Duration;
}

export interface ScheduleOptions extends Omit<PublishOptions, "id">, CallOptions {
  /** At each multiple of this interval since 1970; whole seconds. */
  everyMs?: Duration;
  /** Or at the times of this expression, such as "0 9 * * MON-FRI". */
  cron?: string;
  /** That of `cron`, such as "Europe/Berlin"; by default UTC. */
  timeZone?: string;
  /** What is published after an outage; by default the latest occurrence. */
  missed?: "one" | "all" | "skip";
  /** Whether an occurrence is published while the last one is unacknowledged; by default it is. */
  overlap?: "allow" | "skip";
  /** How far it may fall behind before that counts as an outage; by default 10 seconds. */
  graceMs?: Duration;
}

export interface ConsumerControl {
  name: string;
  paused: boolean;
  pausedUntil: Date | undefined;
  inProgress: bigint | undefined;
  rate: { deliveries: bigint; periodMs: bigint } | undefined;
  /** "paused", "in_progress_limit" or "rate_limit". */
  waitReason: string | undefined;
}

export interface ScheduleInfo {
  name: string;
  paused?: boolean;
  /** The next three times; none while it is paused. */
  next: Date[];
  published: bigint;
  skipped: bigint;
  /** Why it can't publish now. */
  problem: string | undefined;
}

/** @internal */
export function pauseOf(options: PauseOptions): Fields<wire.StreamPauseRequest> {
  checkOptions(options, ["forMs", "until", ...CALL]);
  if (options.until && options.forMs !== undefined) throw invalid("a pause has forMs or until, not both");
  const untilMs = options.until == null ? undefined : integer("until", epochMs("until", options.until));
  return { forMs: milliseconds("forMs", options.forMs, 1), untilMs };
}

/** @internal */
export function limitsOf(options: LimitOptions = {}): Fields<wire.StreamLimitRequest> {
  checkOptions(options, ["inProgress", "rate", "perMs", ...CALL]);
  // Rounding up would exceed the limit.
  if (!Number.isInteger(options.rate ?? 0)) throw invalid(`rate is ${options.rate}, but must be whole: change perMs`);
  if (options.perMs !== undefined && options.rate === undefined) throw invalid("perMs needs rate");
  const deliveries = integer("rate", options.rate);
  const rate =
    deliveries === undefined ? undefined : { deliveries, periodMs: milliseconds("perMs", options.perMs ?? 1000) };
  return { inProgress: integer("inProgress", options.inProgress), rate };
}

/** @internal */
export function scheduleOf(body: Data, options: ScheduleOptions = {}): Fields<wire.Schedule> {
  const own = ["everyMs", "cron", "timeZone", "missed", "overlap", "graceMs"];
  checkOptions(options, [...own, "key", "subject", "headers", "delayMs", ...CALL]);
  const { cron, timeZone, missed, overlap } = options;
  const times = {
    everyMs: milliseconds("everyMs", options.everyMs, 1),
    graceMs: milliseconds("graceMs", options.graceMs, 1),
  };
  return { ...times, cron, timeZone, missed, overlap, message: newMessage(body, options) };
}

/** @internal */
export function consumerControl(control: wire.ConsumerControl): ConsumerControl {
  const { name, paused, pausedUntilMs, inProgressMax: inProgress, rate, waitReason } = control;
  const pausedUntil = pausedUntilMs === undefined ? undefined : new Date(Number(pausedUntilMs));
  return { name: name.toString(), paused, pausedUntil, inProgress, rate, waitReason: waitReason || undefined };
}

/** @internal */
export function scheduleInfo({ name, paused, next, published, skipped, problem }: wire.ScheduleStatus): ScheduleInfo {
  const times = next.map((time) => new Date(time));
  return { name: name.toString(), paused, next: times, published, skipped, problem: problem || undefined };
}
