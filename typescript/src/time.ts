// Converts the caller's times and durations to milliseconds.
//
// Values of `Temporal` are recognized by their tag, since those of another context, as in Jest, are
// no instances of this context's classes.

import { invalid } from "./errors.js";
import { numberOf, typeOf } from "./options.js";

/** The type of a class of `Temporal`, or `never` for a program whose `lib` setting lacks it. */
type TemporalType<Name extends string> = typeof globalThis extends { Temporal: Record<Name, { prototype: infer T }> }
  ? T
  : never;

/** Milliseconds, or a `Temporal.Duration` without months and years. */
export type Duration = number | TemporalType<"Duration">;

/** A `Date` or a `Temporal.Instant`. */
export type Time = Date | TemporalType<"Instant">;

/** @internal The caller checks the range. A `Temporal.Duration` is rounded away from 0, which often means "none". */
export function durationMs(name: string, given: Duration): number {
  if (typeof given === "number") return given;
  if (!isTemporalDuration(given)) return numberOf(name, given, "a number or a Temporal.Duration");
  if (given.years !== 0 || given.months !== 0) {
    throw invalid(`${name} is ${given.toString()}, but months and years have no fixed length: use days`);
  }
  // `total` refuses weeks without a date.
  const hours = 24 * (7 * given.weeks + given.days) + given.hours;
  const seconds = 60 * (60 * hours + given.minutes) + given.seconds;
  const nanoseconds = 1000 * given.microseconds + given.nanoseconds;
  return 1000 * seconds + given.milliseconds + given.sign * Math.ceil(Math.abs(nanoseconds) / 1e6);
}

/** @internal The milliseconds since 1970. An instant is rounded up, so that nothing happens before it. */
export function epochMs(name: string, given: Time): number {
  if (isTemporalInstant(given)) return given.epochMilliseconds + (given.epochNanoseconds % 1_000_000n === 0n ? 0 : 1);
  if (typeof (given as Partial<Date> | undefined)?.getTime === "function") return given.getTime();
  throw invalid(`${name} has the type ${typeOf(given)}, but must be a Date or a Temporal.Instant`);
}

/** @internal Tells the two apart, for a call that takes both. */
export function isDuration(value: Duration | Time): value is Duration {
  return typeof value !== "object" || isTemporalDuration(value);
}

function isTemporalDuration(value: unknown): value is Temporal.Duration {
  return typeOf(value) === "Temporal.Duration";
}

function isTemporalInstant(value: unknown): value is Temporal.Instant {
  return typeOf(value) === "Temporal.Instant";
}
