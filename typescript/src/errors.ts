import type * as wire from "./generated/atoll/v1/atoll.js";

/** What is known about a failed call. */
type Failure = Pick<AtollError, "message" | "code"> & Partial<AtollError>;

/** A call has failed, after the retries that its timeout allowed. */
export class AtollError extends Error {
  /** A stable name that all clients share, such as "not_found". */
  readonly code!: string;
  /** Whether the call took effect. After "maybe", read before you write again. */
  readonly happened: "no" | "maybe" | "yes" = "no";
  /** Whether the same call can succeed: "now", "after" `retryAfterMs`, or "never". */
  readonly retry: "now" | "after" | "never" = "never";
  readonly retryAfterMs: number | undefined;
  /** More exact than the code, such as "lock_lost" or "message_lost". Only some errors have it. */
  override readonly cause: string | undefined;
  /** The refused field of a transaction's request, such as "parts[1].then[0]". */
  readonly step: string | undefined;

  constructor(failure: Failure) {
    super(failure.message);
    Object.assign(this, failure, { name: NAMES.get(new.target) ?? new.target.name });
  }

  /** Returns an error of the subclass that belongs to the failure's code. */
  static from(failure: Failure): AtollError {
    const [subclass = AtollError] = SUBCLASSES.find(([, codes]) => codes.includes(failure.code)) ?? [];
    return new subclass(failure);
  }
}

/** An argument is malformed, too large, or not supported by the keyspace's protocol. */
export class InvalidArgumentError extends AtollError {}
/** A keyspace, stream or lease does not exist, or nobody subscribes to a request's subject. */
export class NotFoundError extends AtollError {}
/** The name is in use. */
export class AlreadyExistsError extends AtollError {}
/** A lock is no longer held, or another worker has the message. */
export class PreconditionFailedError extends AtollError {}
/** The job whose result was asked for has become a dead letter, or was cancelled. */
export class JobFailedError extends PreconditionFailedError {}
/** The history that a watch needs was removed. */
export class CompactedError extends AtollError {}
/** A transaction conflicted with others until its timeout. */
export class ConflictError extends AtollError {}
/** The login failed, or the user lacks a permission. */
export class PermissionDeniedError extends AtollError {}
/** The cluster cannot serve the call at present. */
export class UnavailableError extends AtollError {}
/** A call, or the wait for a lock, has taken too long. */
export class TimeoutError extends AtollError {}

/** A minifier renames classes, but not these properties. */
const CLASSES = {
  AtollError,
  InvalidArgumentError,
  NotFoundError,
  AlreadyExistsError,
  PreconditionFailedError,
  JobFailedError,
  CompactedError,
  ConflictError,
  PermissionDeniedError,
  UnavailableError,
  TimeoutError,
};

const NAMES = new Map<unknown, string>(Object.entries(CLASSES).map(([name, it]) => [it, name]));

const SUBCLASSES: [typeof AtollError, string[]][] = [
  [InvalidArgumentError, ["invalid_argument", "too_large", "unsupported", "future_revision"]],
  [NotFoundError, ["not_found"]],
  [AlreadyExistsError, ["already_exists"]],
  [PreconditionFailedError, ["precondition_failed"]],
  [CompactedError, ["compacted"]],
  [ConflictError, ["conflict"]],
  [PermissionDeniedError, ["unauthenticated", "permission_denied"]],
  [UnavailableError, ["not_leader", "no_leader", "stale_epoch", "unreachable", "indeterminate"]],
  [UnavailableError, ["shutting_down", "overloaded", "disk_full", "damaged"]],
  [TimeoutError, ["deadline_exceeded"]],
];

/** @internal */
export function errorOfFailure({ message, codeName, happened, retry, cause, step }: wire.Failure): AtollError {
  return AtollError.from({
    message,
    code: codeName,
    happened: (["no", "maybe", "yes"] as const)[happened as number] ?? "maybe",
    retry: (["never", "now"] as const)[Number(retry)] ?? "after",
    retryAfterMs: retry > 1n ? Number(retry - 1n) : undefined,
    cause: cause || undefined,
    step: step || undefined,
  });
}

/** @internal */
export function hasCode(error: unknown, code: string): error is AtollError {
  return error instanceof AtollError && error.code === code;
}

/** @internal Returns a copy of an `AtollError` with another outcome, and any other error as it is. */
export function withOutcome<E>(error: E, happened: AtollError["happened"]): E | AtollError {
  if (!(error instanceof AtollError)) return error;
  const { message, code, retry, retryAfterMs, cause, step } = error;
  return AtollError.from({ message, code, happened, retry, retryAfterMs, cause, step });
}

/** @internal */
export function invalid(message: string): AtollError {
  return AtollError.from({ code: "invalid_argument", message });
}

/** @internal */
export function timedOut(message: string, happened: "no" | "maybe" = "no"): AtollError {
  return AtollError.from({ code: "deadline_exceeded", message, happened, retry: "now" });
}

/** @internal For the signal of each resource that is closed. A stack trace would cost a tenth of a lock's time. */
export function closedWithoutTrace(what: string): AtollError {
  const limit = Error.stackTraceLimit;
  // An assignment would throw under `--frozen-intrinsics`.
  Reflect.set(Error, "stackTraceLimit", 0);
  const error = closed(what);
  Reflect.set(Error, "stackTraceLimit", limit);
  return error;
}

/** @internal */
export function closed(what: string): AtollError {
  return AtollError.from({ code: "closed", message: `the ${what} is closed` });
}
