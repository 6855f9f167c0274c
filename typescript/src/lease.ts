import { milliseconds } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { AtollError, hasCode, timedOut } from "./errors.js";
import { Coordination } from "./methods.js";
import { Resource } from "./resource.js";
import type { Duration } from "./time.js";
import { Condition, sleep, startTimer } from "./waiting.js";

/** The share of the TTL that the client relies on. The rest allows for clocks of unequal speed. */
const TRUSTED_SHARE = 0.9;
const RENEWALS_PER_TTL = 4;
const ATTEMPT_MS_MAX = 2000;
/** Timers stand still while the machine is suspended, so the end of a lease is checked this often. */
const CHECK_MS = 500;

export interface LeaseOptions extends CallOptions {
  /** The lease ends if it is not renewed for this time. By default 15,000, and at least 2,000. */
  ttlMs?: Duration;
}

/** The key selects the shard. A lease without it can hold any key. */
type Place = { keyspace: string; key?: Buffer };

/** @internal A lease that the cluster has granted. */
export interface Grant {
  readonly terms: Place & { ttlMs: bigint; lockDelayMs: bigint | undefined };
  readonly id: bigint;
  /** It may be longer than that of the terms. */
  readonly ttlMs: number;
  readonly sentAt: Moment;
  /** As the session of locks: the number of its current request. */
  lastRequest: bigint;
}

/** `performance.now()` leaves out a suspend of the machine, and `Date.now()` can be set back. So both count. */
type Moment = { steady: number; wall: number };

/** A lease that is renewed in the background. Closing it deletes its keys. */
export class Lease extends Resource {
  /** @internal */
  protected override readonly kind: string = "lease";
  /** @internal */
  granted: Grant | undefined;
  /** @internal Whether the program has read `id`, so that the lease may have keys. */
  protected isShown = false;
  readonly #place: Place;
  readonly #renewed = new Condition();
  #validUntil: Moment = { steady: 0, wall: 0 };
  /** Until then nobody relies on the lease, so a late renewal does no harm. */
  #isConfirmed = false;
  #firstRenewal: NodeJS.Timeout | undefined;
  #expiry: NodeJS.Timeout | undefined;

  /** @internal */
  constructor(connection: Connection, place: Place) {
    super(connection);
    this.#place = place;
  }

  /** The id that the command line shows. */
  get id(): bigint {
    this.isShown = true;
    return this.granted?.id ?? 0n;
  }

  /** @internal The time between renewals. */
  protected get intervalMs(): number {
    return (this.granted?.ttlMs ?? 0) / RENEWALS_PER_TTL;
  }

  /** The milliseconds for which the lease is certain to last. Once it is 0, it stays 0. */
  get validFor(): number {
    const left = this.#leftMs();
    // The timer does not run while the event loop is blocked.
    if (this.#isConfirmed && left === 0) this.#lose("was not renewed in time");
    return this.isStopped ? 0 : left;
  }

  /** Aborts when the lease may have ended, or is closed. */
  get signal(): AbortSignal {
    if (this.#isConfirmed && this.#leftMs() === 0) this.#lose("was not renewed in time");
    return this.stopped;
  }

  /** @internal Asks for the lease, and starts its renewals. */
  async grant(options: LeaseOptions & { lockDelayMs?: Duration }): Promise<void> {
    const terms = this.termsOf(options);
    const sentAt = now();
    const limits = { timeoutMs: options.timeoutMs, signal: this.stopped };
    const { lease, ttlMs } = await this.connection.command(Coordination.grantLease, terms, limits);
    this.granted = { terms, id: lease, ttlMs: Number(ttlMs), sentAt, lastRequest: 1n };
    this.keepAlive(this.granted);
  }

  /** @internal Throws if the lease must not get keys. */
  checkOpen?(): void;

  /** @internal */
  protected termsOf(options: LeaseOptions & { lockDelayMs?: Duration }): Grant["terms"] {
    const { keyspace, key } = this.#place;
    const ttlMs = milliseconds("ttlMs", options.ttlMs, 1) ?? 15_000n;
    return { keyspace, key, ttlMs, lockDelayMs: milliseconds("lockDelayMs", options.lockDelayMs) };
  }

  /** @internal Starts the renewals. Most locks are released before the first one, so it begins with only a timer. */
  protected keepAlive(grant: Grant): void {
    this.#validUntil = endOf(grant.sentAt, grant.ttlMs);
    const renew = () => void this.#renew(grant).catch((error: unknown) => this.stop(error));
    const dueMs = grant.sentAt.steady + this.intervalMs - performance.now();
    if (!this.isStopped) this.#firstRenewal = startTimer(dueMs, renew);
  }

  /** @internal */
  override stop(reason: unknown): void {
    clearTimeout(this.#firstRenewal);
    clearTimeout(this.#expiry);
    super.stop(reason);
  }

  /** @internal Waits until the lease was renewed recently. */
  async confirm(options: CallOptions): Promise<void> {
    const deadline = performance.now() + this.connection.timeoutOf(options);
    while (this.validFor < this.intervalMs) {
      const isRenewed = await this.#renewed.wait(deadline - performance.now(), this.stopped);
      if (!isRenewed) throw timedOut(`lease ${this.granted?.id} could not be renewed`);
    }
    this.#isConfirmed = true;
    this.#watchExpiry();
  }

  /** @internal */
  protected override async finish(): Promise<void> {
    if (!this.granted) return;
    const { keyspace, key } = this.granted.terms;
    try {
      await this.connection.poll(Coordination.revokeLease, { keyspace, key, lease: this.granted.id }, {});
    } catch (error) {
      if (!hasCode(error, "not_found")) throw error;
    }
  }

  async #renew({ terms: { keyspace, key }, id }: Grant): Promise<void> {
    const attemptMs = Math.min(this.intervalMs, ATTEMPT_MS_MAX);
    // The timeout is short, because a renewal counts from the start of the call.
    const options = { signal: this.stopped, attemptMs, timeoutMs: attemptMs };
    for (;;) {
      const sentAt = now();
      let dueAt: number;
      try {
        // The method is a stream, but one request with one response is also a unary call.
        const request = { keyspace, key, leases: [id] };
        const { leases } = await this.connection.poll(Coordination.keepAlive, request, options);
        const ttlMs = Number(leases[0]?.ttlMs ?? 0);
        if (ttlMs === 0) this.#lose("has ended");
        if (this.#isConfirmed && this.validFor === 0) return;
        this.#validUntil = endOf(sentAt, ttlMs);
        this.#renewed.notifyAll();
        dueAt = sentAt.steady + this.intervalMs;
      } catch (error) {
        if (!(error instanceof AtollError) || error.retry === "never") throw error;
        dueAt = sentAt.steady + attemptMs / 2;
      }
      await sleep(dueAt - performance.now(), this.stopped);
    }
  }

  #leftMs(): number {
    const { steady, wall } = this.#validUntil;
    return Math.max(0, Math.min(steady - performance.now(), wall - Date.now()));
  }

  #watchExpiry(): void {
    const { validFor } = this;
    if (validFor > 0) this.#expiry = startTimer(Math.min(validFor, CHECK_MS), () => this.#watchExpiry())?.unref();
  }

  #lose(reason: string): void {
    const message = `lease ${this.granted?.id} ${reason}`;
    this.stop(AtollError.from({ code: "not_found", cause: "lease_not_found", message }));
  }
}

/** @internal Whether its first renewal is not due yet. */
export function isFresh({ sentAt, ttlMs }: Grant): boolean {
  return Math.max(performance.now() - sentAt.steady, Date.now() - sentAt.wall) < ttlMs / RENEWALS_PER_TTL;
}

function now(): Moment {
  return { steady: performance.now(), wall: Date.now() };
}

function endOf(sentAt: Moment, ttlMs: number): Moment {
  const trustedMs = ttlMs * TRUSTED_SHARE;
  return { steady: sentAt.steady + trustedMs, wall: sentAt.wall + trustedMs };
}
