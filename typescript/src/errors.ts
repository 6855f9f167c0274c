/** What is known about a failed call. */
export interface Failure {
  message: string;
  code: string;
  happened?: "no" | "maybe" | "yes";
  retry?: "now" | "after" | "never";
  retryAfterMs?: number;
  cause?: string;
  step?: string;
}

/** A call has failed, after the retries that its timeout allowed. */
export class AtollError extends Error {
  /** A stable name that all clients share, such as "not_found". */
  readonly code: string;
  /** Whether the call took effect. After "maybe", read before you write again. */
  readonly happened: "no" | "maybe" | "yes";
  /** Whether the same call can succeed: "now", "after" `retryAfterMs`, or "never". */
  readonly retry: "now" | "after" | "never";
  readonly retryAfterMs: number | undefined;
  /** More exact than the code, such as "lock_lost" or "message_lost". Only some errors have it. */
  override readonly cause: string | undefined;
  /** The refused field of a transaction's request, such as "parts[1].then[0]". */
  readonly step: string | undefined;

  constructor(failure: Failure) {
    super(failure.message);
    this.name = new.target.name;
    this.code = failure.code;
    this.happened = failure.happened ?? "no";
    this.retry = failure.retry ?? "never";
    this.retryAfterMs = failure.retryAfterMs;
    this.cause = failure.cause;
    this.step = failure.step;
  }

  /** Returns an error of the subclass that belongs to the failure's code. */
  static from(failure: Failure): AtollError {
    return new (CLASSES[failure.code] ?? AtollError)(failure);
  }

  /** @internal */
  with(changes: Partial<Failure>): AtollError {
    const { message, code, happened, retry, retryAfterMs, cause, step } = this;
    const failure = { message, code, happened, retry, retryAfterMs, cause, step };
    return AtollError.from({ ...failure, ...changes });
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

const CLASSES: Record<string, typeof AtollError> = {
  invalid_argument: InvalidArgumentError,
  too_large: InvalidArgumentError,
  unsupported: InvalidArgumentError,
  future_revision: InvalidArgumentError,
  not_found: NotFoundError,
  already_exists: AlreadyExistsError,
  precondition_failed: PreconditionFailedError,
  compacted: CompactedError,
  conflict: ConflictError,
  unauthenticated: PermissionDeniedError,
  permission_denied: PermissionDeniedError,
  not_leader: UnavailableError,
  no_leader: UnavailableError,
  stale_epoch: UnavailableError,
  unreachable: UnavailableError,
  shutting_down: UnavailableError,
  overloaded: UnavailableError,
  disk_full: UnavailableError,
  damaged: UnavailableError,
  indeterminate: UnavailableError,
  deadline_exceeded: TimeoutError,
};

/** @internal */
export function hasCode(error: unknown, code: string): error is AtollError {
  return error instanceof AtollError && error.code === code;
}

/** @internal */
export function invalid(message: string): AtollError {
  return AtollError.from({ code: "invalid_argument", message });
}

/** @internal */
export function timedOut(message: string, happened: "no" | "maybe" = "no"): AtollError {
  return AtollError.from({ code: "deadline_exceeded", message, happened, retry: "now" });
}

/** @internal */
export function closed(what: string): AtollError {
  return AtollError.from({ code: "closed", message: `the ${what} is closed` });
}
