// Locks and elections.
//
// Each request for a lock has a lease of its own as its session. Revoking that lease releases the
// lock or leaves the queue, and no delayed attempt can take the lock afterwards.
//
// If the lock was granted without any repeat, there is no such attempt. Its session is then kept for
// the next lock, which saves the grant and the revoke.

import { bytes, type Data, milliseconds } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { AtollError, hasCode, invalid, timedOut, withOutcome } from "./errors.js";
import { type AcquireResponse, type Guard, LockMode_Kind, type ObserveResponse } from "./generated/atoll/v1/atoll.js";
import { type Grant, isFresh, Lease, type LeaseOptions } from "./lease.js";
import { Coordination } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { Feed } from "./resource.js";
import { SpareSessions } from "./spare-sessions.js";
import type { Duration } from "./time.js";
import { ignore, within } from "./waiting.js";

/** Each repeat of a waiting request is a write, so repeats are at least this far apart. */
const WAIT_ATTEMPT_MS_MIN = 2000;
const WAIT_ATTEMPT_MS_MAX = 30_000;
/** A call that has timed out waits so long to leave the queue, and then leaves it in the background. */
const LEAVE_MS_MAX = 100;

/** @internal */
export const LOCK = ["ttlMs", "waitMs", "lockDelayMs"];

/** The signal ends the wait. It does not release a lock that was granted. */
export interface LockOptions extends LeaseOptions {
  /** Fails with `TimeoutError` if others have the lock for so long. By default this call's `timeoutMs`, or no limit. */
  waitMs?: Duration;
  /** How long the lock stays unavailable if its holder's TTL runs out. */
  lockDelayMs?: Duration;
}

interface Claim {
  keyspace: string;
  lock: Buffer;
  shared?: boolean;
  value?: Buffer;
}

/** A lock that this process holds. `validFor` and `signal` say whether it is still certain to hold it. */
export class HeldLock extends Lease {
  /** @internal */
  protected override readonly kind: string = "held lock";
  /** @internal The token is 0 until the lock is granted. */
  readonly guard: Guard;
  readonly #claim: Claim;
  /** An attempt to acquire the lock may still be on its way. */
  #hasRepeated = false;
  readonly #onRepeat = () => (this.#hasRepeated = true);
  /** It is released, and its session may serve another lock. */
  #isSpared = false;

  /** @internal */
  constructor(connection: Connection, claim: Claim) {
    super(connection, { keyspace: claim.keyspace, key: claim.lock });
    this.guard = { keyspace: claim.keyspace, lock: claim.lock, token: 0n, keyspaceId: 0 };
    this.#claim = claim;
  }

  /** The fencing token, which is larger than all earlier tokens of the lock. */
  get token(): bigint {
    return this.guard.token;
  }

  /** Also succeeds if the lock was lost. */
  release(): Promise<void> {
    return this.close();
  }

  /** @internal Leaves the token at 0 if the wait or the session ends. */
  async request(waitEnds: number, options: LockOptions): Promise<void> {
    let granted = await this.#trySpareSession(options);
    if (!granted) {
      await this.grant(options);
      // However short the wait is, a free lock is granted.
      if (waitEnds !== Infinity) granted = await this.#tryOnce(options);
    }
    if (!granted?.token) granted = await this.#waitForGrant(waitEnds);
    this.guard.token = granted?.token ?? 0n;
    // The token means nothing in a keyspace that takes the name later.
    this.guard.keyspaceId = granted?.keyspaceId ?? 0;
    if (this.token !== 0n) await this.confirm(options);
  }

  /** @internal The cluster would accept the key, since the session has not ended. */
  override checkOpen(): void {
    if (!this.#isSpared) return;
    const message = `lease ${this.granted?.id} has ended with the release of its lock`;
    throw AtollError.from({ code: "not_found", cause: "lease_not_found", message });
  }

  /** @internal A rate quota may delay the end of the lease, but not a release. */
  protected override async finish(): Promise<void> {
    if (this.token === 0n) return super.finish();
    const session = this.granted as Grant;
    const { keyspace, lock, token } = this.guard;
    const release = this.connection.poll(Coordination.release, { keyspace, lock, token, session: session.id }, {});
    // A session that is due for its first renewal ends. So the next lock can count its TTL from the grant.
    if (isFresh(session) && !this.#hasRepeated && !this.isShown) return this.#spare(session, release);
    const [revoked, released] = await Promise.allSettled([super.finish(), release]);
    if (revoked.status === "rejected" && released.status === "rejected") throw revoked.reason;
  }

  async #spare(session: Grant, release: Promise<unknown>): Promise<void> {
    this.#isSpared = true;
    try {
      await release;
    } catch (error) {
      // After a timeout, the session ends with its TTL.
      if (!isRefusal(error)) throw error;
      return super.finish();
    }
    SpareSessions.of(this.connection).keep(session);
  }

  /** It does not wait, so that an outage ends it as it would end the grant of a new session. */
  async #trySpareSession(options: LockOptions): Promise<AcquireResponse | undefined> {
    const spares = SpareSessions.of(this.connection);
    const spare = spares.take(this.termsOf(options));
    if (!spare) return undefined;
    spare.lastRequest++;
    this.granted = spare;
    try {
      const response = await this.#tryOnce(options);
      this.keepAlive(spare);
      return response;
    } catch (error) {
      if (!isRefusal(error) || this.isStopped) throw error;
      this.granted = undefined;
      spares.onRefusal(spare);
      return undefined;
    }
  }

  #tryOnce({ timeoutMs }: CallOptions): Promise<AcquireResponse> {
    const options = { signal: this.stopped, timeoutMs, onRepeat: this.#onRepeat };
    return this.connection.write(Coordination.acquire, this.#requestOf({ waitForever: false }), options);
  }

  async #waitForGrant(waitEnds: number): Promise<AcquireResponse | undefined> {
    const request = this.#requestOf({ waitForever: true });
    const attemptMs = Math.min(Math.max(this.intervalMs, WAIT_ATTEMPT_MS_MIN), WAIT_ATTEMPT_MS_MAX);
    for (let leftMs; (leftMs = waitEnds - performance.now()) > 0;) {
      try {
        const options = { signal: this.stopped, attemptMs, timeoutMs: leftMs, waits: true, onRepeat: this.#onRepeat };
        return await this.connection.poll(Coordination.acquire, request, options);
      } catch (error) {
        if (!hasCode(error, "deadline_exceeded")) throw error;
        this.#onRepeat();
      }
    }
    return undefined;
  }

  #requestOf({ waitForever }: { waitForever: boolean }) {
    const { keyspace, lock, value, shared } = this.#claim;
    const { id: session, lastRequest: request } = this.granted as Grant;
    const mode = { kind: shared ? LockMode_Kind.SHARED : LockMode_Kind.EXCLUSIVE };
    return { keyspace, lock, value, mode, session, request, waitForever };
  }
}

/** The leadership of an election. `release` resigns. */
export class Leader extends HeldLock {
  /** @internal */
  protected override readonly kind = "leader";
  /** Changes the value that observers see. */
  async proclaim(value: Data, options?: CallOptions): Promise<void> {
    checkOptions(options);
    const request = { ...this.guard, session: this.granted?.id, value: bytes(value) };
    await this.connection.command(Coordination.proclaim, request, options);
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
    checkOptions(options, [...LOCK, ...CALL]);
    const claim = { ...this.#claim, value: bytes(value) };
    return acquire(this.#connection, () => new Leader(this.#connection, claim), options);
  }

  async leader(options?: CallOptions): Promise<Leadership | undefined> {
    checkOptions(options);
    const { state } = await this.#connection.read(Coordination.showLock, this.#claim, options);
    return state?.leadership && { value: state.leadership.value, token: state.leadership.token };
  }

  /** Yields the current leader, and then the changes. Without a leader, it yields undefined. */
  observe(options: CallOptions = {}): Feed<Leadership | undefined> {
    checkOptions(options);
    return new Observer(this.#connection, this.#claim, options);
  }
}

class Observer extends Feed<Leadership | undefined> {
  /** @internal */
  protected override readonly kind = "observer";
  readonly #responses: AsyncIterable<ObserveResponse>;

  constructor(connection: Connection, claim: Claim, options: CallOptions) {
    super(connection, options.signal);
    this.#responses = this.follow(Coordination.observe, options, () => claim);
  }

  protected async *items(): AsyncGenerator<Leadership | undefined, void> {
    let last: string | undefined;
    for await (const { heartbeat, leadership } of this.#responses) {
      // Each node begins with the current leader, which may be known already.
      const current = leadership ? `${leadership.token} ${leadership.value.toString("hex")}` : "";
      if (heartbeat || current === last) continue;
      last = current;
      yield leadership && { value: leadership.value, token: leadership.token };
    }
  }
}

/** @internal Requests the lock with a session from `create`, and with a new one whenever that ends. */
export async function acquire<Held extends HeldLock>(
  connection: Connection,
  create: () => Held,
  options: LockOptions,
): Promise<Held> {
  const isLimited = options.waitMs === undefined && options.timeoutMs !== undefined;
  const waitMs = isLimited ? connection.timeoutOf(options) : Number(milliseconds("waitMs", options.waitMs) ?? Infinity);
  const waitEnds = performance.now() + waitMs;
  const deadline = isLimited ? waitEnds : Infinity;
  for (let isFirst = true; ; isFirst = false) {
    // A request that has begun to wait also outlasts an outage.
    const timeoutMs = isFirst || options.waitMs !== undefined ? options.timeoutMs : Infinity;
    const held = create();
    try {
      const request = held.after(held.request(waitEnds, { ...options, timeoutMs }), options.signal);
      const hasEnded = await within(request, deadline - performance.now());
      if (hasEnded && held.token !== 0n) return held;
    } catch (error) {
      options.signal?.throwIfAborted();
      // If the session has expired, as in a paused process, the request joins the queue again.
      // If the keyspace is gone instead, the next session is not granted.
      if (!held.granted || !hasCode(error, "not_found")) throw withOutcome(error, "no");
    }
    await within(held.close(), isLimited ? LEAVE_MS_MAX : Infinity).catch(ignore);
    if (performance.now() >= waitEnds) {
      throw timedOut(`lock ${held.guard.lock.toString()} was not free within ${waitMs} ms`);
    }
  }
}

/** @internal */
export function guardOf(held: HeldLock): Guard {
  const guard = (held as Partial<HeldLock> | undefined)?.guard;
  if (!guard) throw invalid("a guard needs the awaited result of lock or campaign");
  return guard;
}

function isRefusal(error: unknown): boolean {
  return error instanceof AtollError && error.retry === "never";
}
