// Locks and elections.
//
// Each request for a lock has a lease of its own as its session. Revoking that lease releases the
// lock or leaves the queue, and no delayed attempt can take the lock afterwards.

import { bytes, type Data, integer } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { HEARTBEAT_MS } from "./endpoint.js";
import { AtollError, hasCode, timedOut } from "./errors.js";
import { type Guard, LockMode_Kind } from "./generated/atoll/v1/atoll.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { Coordination } from "./methods.js";
import { Feed } from "./resource.js";
import { ignore, onAbort } from "./waiting.js";

/** Each repeat of a waiting request is a write, so repeats are at least this far apart. */
const WAIT_ATTEMPT_MS_MIN = 2000;
const WAIT_ATTEMPT_MS_MAX = 30_000;

/** The signal ends the wait. It does not release a lock that was granted. */
export interface LockOptions extends LeaseOptions {
  /** Fails with `TimeoutError` if others have the lock for so long. By default there is no limit. */
  waitMs?: number;
  /** How long the lock stays unavailable if its holder's TTL runs out. */
  lockDelayMs?: number;
}

interface Claim {
  keyspace: string;
  lock: Buffer;
  shared?: boolean;
  value?: Buffer;
}

interface Granted {
  session: Lease;
  guard: Guard;
}

/** A lock that this process holds. */
export class HeldLock implements AsyncDisposable {
  /** The fencing token, which is larger than all earlier tokens of the lock. */
  readonly token: bigint;
  /** Aborts when the lock may be lost, or is released. */
  readonly signal: AbortSignal;
  /** @internal */
  readonly guard: Guard;
  /** @internal */
  protected readonly session: Lease;

  /** @internal */
  constructor({ session, guard }: Granted) {
    this.token = guard.token;
    this.signal = session.signal;
    this.guard = guard;
    this.session = session;
  }

  /** The milliseconds for which the lock is certain to be held. Once it is 0, it stays 0. */
  get validFor(): number {
    return this.session.validFor;
  }

  /** Also succeeds if the lock was lost. */
  release(): Promise<void> {
    return this.session.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}

/** The leadership of an election. `release` resigns. */
export class Leader extends HeldLock {
  /** Changes the value that observers see. */
  async proclaim(value: Data, options?: CallOptions): Promise<void> {
    const request = { ...this.guard, session: this.session.id, value: bytes(value) };
    await this.session.connection.command(Coordination.proclaim, request, options);
  }
}

/** The leader of an election, as others see it. */
export interface Leadership {
  value: Buffer;
  token: bigint;
}

export class Election {
  readonly #connection: Connection;
  readonly #claim: Claim;

  /** @internal */
  constructor(connection: Connection, keyspace: string, lock: Buffer) {
    this.#connection = connection;
    this.#claim = { keyspace, lock };
  }

  /** Waits until this process leads. Observers then see `value`, such as its address. */
  async campaign(value: Data, options: LockOptions = {}): Promise<Leader> {
    const claim = { ...this.#claim, value: bytes(value) };
    return new Leader(await acquire(this.#connection, claim, options));
  }

  async leader(options?: CallOptions): Promise<Leadership | undefined> {
    const { state } = await this.#connection.read(Coordination.showLock, this.#claim, options);
    return state?.leadership && { value: state.leadership.value, token: state.leadership.token };
  }

  /** Yields the current leader, and then the changes. Without a leader, it yields undefined. */
  observe(options: CallOptions = {}): Feed<Leadership | undefined> {
    return new Observer(this.#connection, this.#claim, options);
  }
}

class Observer extends Feed<Leadership | undefined> {
  readonly #claim: Claim;
  readonly #timeoutMs: number | undefined;

  constructor(connection: Connection, claim: Claim, options: CallOptions) {
    super(connection, options.signal);
    this.#claim = claim;
    this.#timeoutMs = options.timeoutMs;
  }

  protected async *items(): AsyncGenerator<Leadership | undefined, void> {
    const request = Coordination.observe.encode({ ...this.#claim, heartbeatMs: HEARTBEAT_MS });
    const responses = this.connection.stream(Coordination.observe, {
      timeoutMs: this.#timeoutMs,
      signal: this.stopped,
      isHeartbeat: (response) => response.heartbeat,
      start: (call) => call.end(request),
    });
    let last: string | undefined;
    for await (const { heartbeat, leadership } of responses) {
      // Each node begins with the current leader, which may be known already.
      const current = leadership ? `${leadership.token} ${leadership.value.toString("hex")}` : "";
      if (heartbeat || current === last) continue;
      last = current;
      yield leadership && { value: leadership.value, token: leadership.token };
    }
  }
}

/** @internal */
export async function acquire(connection: Connection, claim: Claim, options: LockOptions): Promise<Granted> {
  const { keyspace, lock } = claim;
  const { signal } = options;
  const waitEnds = performance.now() + Number(integer("waitMs", options.waitMs) ?? Infinity);
  for (let isFirst = true; ; isFirst = false) {
    // A request that has begun to wait also outlasts an outage.
    const timeoutMs = isFirst || options.waitMs !== undefined ? options.timeoutMs : Infinity;
    const session = await Lease.grant(connection, keyspace, lock, { ...options, timeoutMs });
    const stopListening = onAbort(signal, () => session.fail(signal?.reason));
    try {
      signal?.throwIfAborted();
      const token = await requestLock(session, claim, waitEnds, options);
      if (token !== 0n) {
        await session.confirm({ timeoutMs });
        return { session, guard: { keyspace, lock, token, keyspaceId: 0 } };
      }
    } catch (error) {
      session.fail(error);
      signal?.throwIfAborted();
      // If the session has expired, as in a paused process, the request joins the queue again.
      if (!(error instanceof AtollError)) throw error;
      if (error.cause !== "lease_not_found") throw error.with({ happened: "no" });
    } finally {
      stopListening();
    }
    await session.close().catch(ignore);
    if (performance.now() >= waitEnds) {
      throw timedOut(`lock ${lock.toString()} was not free within ${options.waitMs ?? 0} ms`);
    }
  }
}

/** Returns the token, or 0 if the wait or the session has ended. */
async function requestLock(
  session: Lease,
  claim: Claim,
  waitEnds: number,
  { timeoutMs }: CallOptions,
): Promise<bigint> {
  const { connection, stopped: signal } = session;
  const mode = { kind: claim.shared ? LockMode_Kind.SHARED : LockMode_Kind.EXCLUSIVE };
  const request = { ...claim, mode, session: session.id, request: 1n };
  if (waitEnds !== Infinity) {
    // However short the wait is, a free lock is granted.
    const { token } = await connection.write(Coordination.acquire, request, { signal, timeoutMs });
    if (token !== 0n) return token;
  }
  const attemptMs = Math.min(Math.max(session.intervalMs, WAIT_ATTEMPT_MS_MIN), WAIT_ATTEMPT_MS_MAX);
  for (let leftMs; (leftMs = waitEnds - performance.now()) > 0;) {
    try {
      const options = { signal, attemptMs, timeoutMs: leftMs, waits: true };
      const waiting = { ...request, waitForever: true };
      return (await connection.poll(Coordination.acquire, waiting, options)).token;
    } catch (error) {
      if (!hasCode(error, "deadline_exceeded")) throw error;
    }
  }
  return 0n;
}
