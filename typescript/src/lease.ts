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

/** `performance.now()` leaves out a suspend of the machine, and `Date.now()` can be set back. So both count. */
type Moment = { steady: number; wall: number };

/** A lease that is renewed in the background. Closing it deletes its keys. */
export class Lease extends Resource {
  /** @internal */
  protected override readonly kind: string = "lease";
  /** The id that the command line shows. */
  id = 0n;
  /** @internal The time between renewals. */
  protected intervalMs = 0;
  readonly #place: Place;
  readonly #renewed = new Condition();
  #validUntil: Moment = { steady: 0, wall: 0 };
  /** Until then nobody relies on the lease, so a late renewal does no harm. */
  #isConfirmed = false;
  #expiry: NodeJS.Timeout | undefined;

  /** @internal */
  constructor(connection: Connection, place: Place) {
    super(connection);
    this.#place = place;
  }

  /** The milliseconds for which the lease is certain to last. Once it is 0, it stays 0. */
  get validFor(): number {
    const left = this.#leftMs();
    return this.signal.aborted ? 0 : left;
  }

  /** Aborts when the lease may have ended, or is closed. */
  get signal(): AbortSignal {
    // The timer does not run while the event loop is blocked.
    if (this.#isConfirmed && this.#leftMs() === 0) this.#lose("was not renewed in time");
    return this.stopped;
  }

  /** @internal Asks for the lease, and starts its renewals. */
  async grant(options: LeaseOptions & { lockDelayMs?: Duration }): Promise<void> {
    const ttlMs = milliseconds("ttlMs", options.ttlMs, 1) ?? 15_000n;
    const request = { ...this.#place, ttlMs, lockDelayMs: milliseconds("lockDelayMs", options.lockDelayMs) };
    const sentAt = now();
    const limits = { timeoutMs: options.timeoutMs, signal: this.stopped };
    const granted = await this.connection.command(Coordination.grantLease, request, limits);
    this.id = granted.lease;
    this.intervalMs = Number(granted.ttlMs) / RENEWALS_PER_TTL;
    this.#validUntil = endOf(sentAt, Number(granted.ttlMs));
    this.#renew(sentAt.steady + this.intervalMs).catch((error: unknown) => this.stop(error));
  }

  /** @internal Waits until the lease was renewed recently. */
  async confirm(options: CallOptions): Promise<void> {
    const deadline = performance.now() + this.connection.timeoutOf(options);
    while (this.validFor < this.intervalMs) {
      const isRenewed = await this.#renewed.wait(deadline - performance.now(), this.stopped);
      if (!isRenewed) throw timedOut(`lease ${this.id} could not be renewed`);
    }
    this.#isConfirmed = true;
    this.#watchExpiry();
  }

  /** @internal */
  protected override async finish(): Promise<void> {
    clearTimeout(this.#expiry);
    if (this.id === 0n) return;
    try {
      await this.connection.poll(Coordination.revokeLease, { ...this.#place, lease: this.id }, {});
    } catch (error) {
      if (!hasCode(error, "not_found")) throw error;
    }
  }

  async #renew(dueAt: number): Promise<void> {
    const attemptMs = Math.min(this.intervalMs, ATTEMPT_MS_MAX);
    // The timeout is short, because a renewal counts from the start of the call.
    const options = { signal: this.stopped, attemptMs, timeoutMs: attemptMs };
    for (;;) {
      await sleep(dueAt - performance.now(), this.stopped);
      const sentAt = now();
      try {
        // The method is a stream, but one request with one response is also a unary call.
        const request = { ...this.#place, leases: [this.id] };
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
    const message = `lease ${this.id} ${reason}`;
    this.stop(AtollError.from({ code: "not_found", cause: "lease_not_found", message }));
  }
}

function now(): Moment {
  return { steady: performance.now(), wall: Date.now() };
}

function endOf(sentAt: Moment, ttlMs: number): Moment {
  const trustedMs = ttlMs * TRUSTED_SHARE;
  return { steady: sentAt.steady + trustedMs, wall: sentAt.wall + trustedMs };
}
