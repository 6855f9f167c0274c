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
import { acquire, Election, HeldLock, type LockOptions } from "./lock.js";
import { type Fields, Kv, type Method } from "./methods.js";
import { pagesOf, type ScanOptions } from "./scan.js";
import { Stream } from "./stream.js";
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
    return new Keyspace(this.#connection, this.name, [...this.guards, held.guard]);
  }

  /** Returns the value, or undefined if the key does not exist. `toString()` makes it text. */
  async get(key: Data, options?: CallOptions): Promise<Buffer | undefined> {
    return (await this.entry(key, options))?.value;
  }

  async entry(key: Data, options?: CallOptions): Promise<Entry | undefined> {
    const request = { keyspace: this.name, key: bytes(key) };
    const { kv } = await this.#connection.read(Kv.get, request, options);
    return kv && entryOf(kv);
  }

  /** Returns the revision of the write. */
  async put(key: Data, value: Data, options: PutOptions & CallOptions = {}): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...putOf(key, value, options) };
    return (await this.#write(Kv.put, request, options)).revision;
  }

  /** Adds to the decimal number that is a key's value, and returns the sum. A missing key counts as 0. */
  async increment(
    key: Data,
    amount: number | bigint = 1,
    options: IncrementOptions & CallOptions = {},
  ): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...incrementOf(key, amount, options) };
    return (await this.#connection.command(Kv.increment, request, options)).value;
  }

  /** Returns whether the key existed. */
  async delete(key: Data, options?: CallOptions): Promise<boolean> {
    const request = { keyspace: this.name, guards: this.guards, start: bytes(key) };
    return (await this.#write(Kv.delete, request, options)).deleted > 0n;
  }

  /** Deletes the keys in one transaction, whose limits apply. Only `{ start: "" }` means all keys. */
  async deleteRange(range: KeyRange, options?: CallOptions): Promise<void> {
    const then = [{ delete: rangeOf(spanToDelete(range)) }];
    const parts = [{ keyspace: this.name, guards: this.guards, then }];
    await this.#connection.command(Kv.transact, { parts }, options);
  }

  /** Reads the keys in order. Each page shows another moment; a transaction's scan shows one. */
  async *scan(range: KeyRange = {}, options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    for await (const page of pagesOf(this.#connection, this.name, spanOf(range), options)) {
      for (const kv of page.kvs) yield entryOf(kv);
    }
  }

  /** Watches a key or a range. The watch sees every change that is made after this call returns. */
  async watch(keys: Data | KeyRange, options: WatchOptions = {}): Promise<Watch> {
    const watch = new Watch(this.#connection, this.name, keys, options);
    return watch.after(watch.start());
  }

  /** Grants a lease, which is renewed until it is closed. */
  async lease(options: LeaseOptions = {}): Promise<Lease> {
    const lease = new Lease(this.#connection, { keyspace: this.name });
    const confirmed = lease.grant(options).then(() => lease.confirm(options));
    return lease.after(confirmed, options.signal);
  }

  /** Waits for a lock. Requests are granted in the order of their arrival. */
  async lock(name: Data, options: LockOptions & { shared?: boolean } = {}): Promise<HeldLock> {
    const claim = { keyspace: this.name, lock: bytes(name), shared: options.shared };
    return acquire(() => new HeldLock(this.#connection, claim), options);
  }

  election(name: Data): Election {
    return new Election(this.#connection, this.name, bytes(name));
  }

  /** Returns a handle, without checking that the stream exists. */
  stream(name: Data): Stream {
    return new Stream(this.#connection, this.name, bytes(name));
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
