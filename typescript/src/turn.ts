// The reads of a transaction on keys where transactions take turns.
//
// The leader of a key decides whether it has a queue, and whose turn it is. A try waits for at most
// one key, so that two transactions never wait for each other.

import { randomBytes } from "node:crypto";

import type { CallOptions, Connection } from "./connection.js";
import { hasCode, withOutcome } from "./errors.js";
import type { KeyValue } from "./generated/atoll/v1/atoll.js";
import { Kv } from "./methods.js";
import { ignore } from "./waiting.js";

/** How long the cluster lets a transaction have its turn. */
const TURN_MS = 1000;

/** Random bytes for each transaction would take longer than its read. */
let lastNumber = randomBytes(8).readBigUInt64LE() >> 1n;

/** Adds up the time that transactions wait for their turn. It does not count against the hold of a job. */
export class QueuedTime {
  #endedMs = 0;
  #since: number | undefined;

  /** Includes a wait that has not ended. */
  get totalMs(): number {
    return this.#endedMs + (this.#since === undefined ? 0 : performance.now() - this.#since);
  }

  begin(): void {
    this.#since ??= performance.now();
  }

  end(): void {
    this.#endedMs = this.totalMs;
    this.#since = undefined;
  }
}

/** What all tries of a transaction share. */
export class Contender {
  readonly number = ++lastNumber;
  readonly began = performance.now();
  readonly deadline: number;
  readonly queued: QueuedTime;
  /** How long its function has run, without the slowest read of each run, which an outage may have delayed. */
  workedMs = 0;

  constructor(timeoutMs: number, queued: QueuedTime) {
    this.deadline = this.began + timeoutMs;
    this.queued = queued;
  }
}

export interface KeyAddress {
  keyspace: string;
  key: Buffer;
}

/** The place of one try in the queue of a key. */
export class Turn {
  slowestReadMs = 0;
  readonly #connection: Connection;
  readonly #options: CallOptions;
  readonly #contender: Contender;
  /** It waits for this key, or has the turn. */
  #place: KeyAddress | undefined;
  #wait: Promise<KeyValue | undefined> | undefined;
  #hasEnded = false;

  constructor(connection: Connection, options: CallOptions, contender: Contender) {
    this.#connection = connection;
    this.#options = options;
    this.#contender = contender;
  }

  /** `conflictedRevision` is what the previous try has read, if it then failed to put the key. */
  async get(keyspace: string, key: Buffer, conflictedRevision: bigint | undefined): Promise<KeyValue | undefined> {
    const began = performance.now();
    const txn = { number: this.#contender.number, conflictedRevision };
    const response = await this.#connection.read(Kv.get, { keyspace, key, txn }, this.#options);
    const kv = response.queued ? await this.#readInTurn({ keyspace, key }) : response.kv;
    this.onRead(began);
    return kv;
  }

  /** A get, with its wait for the turn, or a page of a scan has ended. */
  onRead(began: number): void {
    this.slowestReadMs = Math.max(this.slowestReadMs, performance.now() - began);
  }

  /** Lets the next transaction go on. That needs no call if this one has committed a put of the key. */
  end(hasPut: (place: KeyAddress) => boolean = () => false): void {
    const place = this.#place;
    this.#hasEnded = true;
    this.#place = undefined;
    if (!place || hasPut(place)) return;
    const txn = { number: this.#contender.number, leave: true };
    // If this fails, the turn runs out.
    this.#connection.poll(Kv.get, { ...place, txn }, { timeoutMs: TURN_MS }).catch(ignore);
  }

  async #readInTurn(place: KeyAddress): Promise<KeyValue | undefined> {
    if (!this.#wait) return (this.#wait = this.#waitFor(place));
    // A value from before the turn would be outdated by then.
    await this.#wait.catch(ignore);
    return this.#readAtOnce(place);
  }

  async #waitFor(place: KeyAddress): Promise<KeyValue | undefined> {
    const { number, began, deadline, queued } = this.#contender;
    const since = performance.now();
    queued.begin();
    try {
      for (let now = since; !this.#hasEnded; now = performance.now()) {
        // A turn that begins at the last moment would be wasted, and so would all after it.
        if (now + Math.min(TURN_MS, (now - since) / 4) >= deadline) break;
        this.#place = place;
        const txn = { number, ageMs: BigInt(Math.round(now - began)) };
        const response = await this.#connection.poll(Kv.awaitTurn, { ...place, txn }, this.#options);
        if (!response.queued) return response.kv;
      }
    } catch (error) {
      // During a rolling upgrade, the client may have moved on to a node of 0.5.0.
      if (!hasCode(error, "unsupported")) throw withOutcome(error, "no");
    } finally {
      queued.end();
    }
    return this.#readAtOnce(place);
  }

  async #readAtOnce(place: KeyAddress): Promise<KeyValue | undefined> {
    return (await this.#connection.read(Kv.get, place, this.#options)).kv;
  }
}
