import {
  bytes,
  type Data,
  incrementOf,
  type IncrementOptions,
  type KeyRange,
  putOf,
  type PutOptions,
  rangeOf,
  spanOf,
  spanToDelete,
} from "./arguments.js";
import type { CallOptions, Command, Connection } from "./connection.js";
import { hasCode } from "./errors.js";
import type { Guard, KeyValue } from "./generated/atoll/v1/atoll.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { acquire, Election, guardOf, HeldLock, LOCK, type LockOptions } from "./lock.js";
import { type Fields, Kv, type Method } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { pagesOf, type ScanOptions } from "./scan.js";
import { Stream } from "./stream.js";
import { yieldIfDue } from "./waiting.js";
import { Watch, type WatchOptions } from "./watch.js";

/** A key with its value. */
export interface Entry {
  key: Buffer;
  value: Buffer;
  /** The revision of its shard at which the key was last written. */
  revision: bigint;
  createRevision: bigint;
  /** The number of writes since the key was created. */
  version: bigint;
}

/** A named set of keys, with its locks and streams. */
export class Keyspace {
  readonly name: string;
  /** @internal */
  readonly guards: Guard[];
  readonly #connection: Connection;

  /** @internal */
  constructor(connection: Connection, name: string, guards: Guard[]) {
    this.name = name;
    this.#connection = connection;
    this.guards = guards;
  }

  /** Returns a handle whose writes are refused once the lock has passed on. */
  guardedBy(held: HeldLock): Keyspace {
    return new Keyspace(this.#connection, this.name, [...this.guards, guardOf(held)]);
  }

  /** Returns the value, or undefined if the key does not exist. `toString()` makes it text. */
  async get(key: Data, options?: CallOptions): Promise<Buffer | undefined> {
    return (await this.entry(key, options))?.value;
  }

  async entry(key: Data, options?: CallOptions): Promise<Entry | undefined> {
    checkOptions(options);
    const request = { keyspace: this.name, key: bytes(key) };
    const turn = { key: [this.name, request.key], isRead: true };
    const { kv } = await this.#connection.inOrder(turn, options, (it) => this.#connection.read(Kv.get, request, it));
    return kv && entryOf(kv);
  }

  /** Returns the revision of the write. */
  async put(key: Data, value: Data, options: PutOptions & CallOptions = {}): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...putOf(key, value, options) };
    const send = (limits: CallOptions) => this.#write(Kv.put, request, limits);
    return (await this.#connection.inOrder({ key: [this.name, request.key] }, options, send)).revision;
  }

  /** Adds to the decimal number that is a key's value, and returns the sum. A missing key counts as 0. */
  async increment(
    key: Data,
    amount: number | bigint = 1,
    options: IncrementOptions & CallOptions = {},
  ): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...incrementOf(key, amount, options) };
    const send = (limits: CallOptions) => this.#connection.command(Kv.increment, request, limits);
    const turn = { key: [this.name, request.key] };
    if (this.guards.length > 0 || (request.min ?? request.max) !== undefined) {
      return (await this.#connection.inOrder(turn, options, send)).value;
    }
    // Equal increments are interchangeable. They run concurrently, and the first call gets the first result.
    const equal = { ...turn, kind: [request.amount, request.ttlMs].join(), item: send, bytes: 0 };
    const response = await this.#connection.inBatch(equal, options, (all, limits) =>
      byRevision(all.map((it) => it(limits))),
    );
    return response.value;
  }

  /** Returns whether the key existed. */
  async delete(key: Data, options?: CallOptions): Promise<boolean> {
    checkOptions(options);
    const request = { keyspace: this.name, guards: this.guards, start: bytes(key) };
    const send = (limits: CallOptions) => this.#write(Kv.delete, request, limits);
    return (await this.#connection.inOrder({ key: [this.name, request.start] }, options, send)).deleted > 0n;
  }

  /** Deletes the keys in one transaction, whose limits apply. Only `{ start: "" }` means all keys. */
  async deleteRange(range: KeyRange, options?: CallOptions): Promise<void> {
    checkOptions(options);
    const then = [{ delete: rangeOf(spanToDelete(range)) }];
    const parts = [{ keyspace: this.name, guards: this.guards, then }];
    await this.#connection.command(Kv.transact, { parts }, options);
  }

  /** Reads the keys in order. Each page shows another moment; a transaction's scan shows one. */
  async *scan(range: KeyRange = {}, options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    checkOptions(options, ["limit", "descending", ...CALL]);
    for await (const page of pagesOf(this.#connection, this.name, spanOf(range), options)) {
      for (const kv of page.kvs) {
        await yieldIfDue();
        options.signal?.throwIfAborted();
        yield entryOf(kv);
      }
    }
  }

  /** Watches a key or a range. The watch sees every change that is made after this call returns. */
  async watch(keys: Data | KeyRange, options: WatchOptions = {}): Promise<Watch> {
    checkOptions(options, ["position", ...CALL]);
    const watch = new Watch(this.#connection, this.name, keys, options);
    return watch.after(watch.start());
  }

  /** Grants a lease, which is renewed until it is closed. */
  async lease(options: LeaseOptions = {}): Promise<Lease> {
    checkOptions(options, ["ttlMs", "lockDelayMs", ...CALL]);
    const lease = new Lease(this.#connection, { keyspace: this.name });
    const confirmed = lease.grant(options).then(() => lease.confirm(options));
    return lease.after(confirmed, options.signal);
  }

  /** Waits for a lock. Requests are granted in the order of their arrival. */
  async lock(name: Data, options: LockOptions & { shared?: boolean } = {}): Promise<HeldLock> {
    checkOptions(options, ["shared", ...LOCK, ...CALL]);
    const claim = { keyspace: this.name, lock: bytes(name), shared: options.shared };
    return acquire(this.#connection, () => new HeldLock(this.#connection, claim), options);
  }

  election(name: Data): Election {
    return new Election(this.#connection, this.name, bytes(name));
  }

  /** Returns a handle, without checking that the stream exists. */
  stream(name: Data): Stream {
    return new Stream(this.#connection, this.name, bytes(name), this.guards);
  }

  async #write<Q extends Command, R>(method: Method<Q, R>, request: Fields<Q>, options?: CallOptions): Promise<R> {
    try {
      return await this.#connection.command(method, request, options);
    } catch (error) {
      // A leaderless keyspace has no command ids.
      if (!hasCode(error, "unsupported") || error.cause !== "leaderless") throw error;
      return this.#connection.write(method, request, options);
    }
  }
}

function entryOf({ key, value, modRevision, createRevision, version }: KeyValue): Entry {
  return { key, value, revision: modRevision, createRevision, version };
}

/** Sorts the results of writes in the order of their effects, with the failures last. */
function byRevision<R extends { revision: bigint }>(writes: Promise<R>[]): Promise<R>[] {
  const sorted = Promise.allSettled(writes).then((results) => {
    const done = results.flatMap((it) => (it.status === "fulfilled" ? [it.value] : []));
    const failed = writes.filter((_, index) => results[index]?.status === "rejected");
    return [...done.sort((a, b) => Number(a.revision - b.revision)), ...failed];
  });
  return writes.map(async (_, index) => (await sorted)[index] as R | Promise<R>);
}
