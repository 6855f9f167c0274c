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
import { jsonBodies, type JsonStreamOptions, RAW_BODIES } from "./bodies.js";
import type { CallOptions, Command, Connection, RepeatOptions } from "./connection.js";
import { AtollError, hasCode } from "./errors.js";
import type { Guard, KeyValue, LeaderlessWrite } from "./generated/atoll/v1/atoll.js";
import { type Increment, kindOf, sendIncrements } from "./increments.js";
import type { KeyCall, KeyResult, PutCall } from "./key-call.js";
import { nameOf, type TurnLimits } from "./key-order.js";
import { sendLeaderless } from "./leaderless.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { acquire, Election, guardOf, HeldLock, LOCK, type LockOptions } from "./lock.js";
import { type Fields, Kv, type Method } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { readInOrder } from "./ordered-read.js";
import { sendSeries, SERIES_FORMAT } from "./put-series.js";
import { pagesOf, type ScanOptions } from "./scan.js";
import { Stream } from "./stream.js";
import { type Copies, replacing, Replicas, type Versions, type Written } from "./versions.js";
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
  /** If the caller has chosen them, all calls on keys go through `#replicas`. */
  readonly #copies: Copies | undefined;
  readonly #replicas: Replicas;
  /** The start of the kind of each plain get, put and delete. Only calls with the same copies are sent together. */
  readonly #kindPrefix: string;

  /** @internal */
  constructor(connection: Connection, name: string, guards: Guard[], copies?: Copies) {
    this.#copies = copies;
    this.#replicas = new Replicas(connection, name, copies ?? "auto");
    this.#kindPrefix = `copies ${copies ?? ""}: `;
    this.name = name;
    this.#connection = connection;
    this.guards = guards;
  }

  /** Returns a handle whose writes are refused once the lock is lost or released, wherever their keys lie. */
  guardedBy(held: HeldLock): Keyspace {
    return new Keyspace(this.#connection, this.name, [...this.guards, guardOf(held)], this.#copies);
  }

  /** Returns the value, or undefined if the key does not exist. `toString()` makes it text. */
  async get(key: Data, options?: CallOptions): Promise<Buffer | undefined> {
    return (await this.entry(key, options))?.value;
  }

  async entry(key: Data, options?: CallOptions): Promise<Entry | undefined> {
    checkOptions(options);
    const wanted = bytes(key);
    const send = (all: KeyCall[], limits: TurnLimits) => {
      const read = this.#read(wanted, limits);
      // Each caller may change its buffers.
      const copy = ({ kv }: KeyResult) => ({ kv: kv && { ...kv, key: bytes(kv.key), value: bytes(kv.value) } });
      return all.length === 1 ? [read] : all.map(() => read.then(copy));
    };
    const item: KeyCall = { type: "get", key: wanted };
    const kind = `${this.#kindPrefix}get`;
    const turn = { key: nameOf(this.name, wanted), item, bytes: wanted.length, isRead: true, kind, send };
    const { kv } = await this.#connection.inOrder(turn, options);
    return kv && entryOf(kv);
  }

  /** Returns the revision of the write, or 0 in a leaderless keyspace. */
  async put(key: Data, value: Data, options: PutOptions & CallOptions = {}): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...putOf(key, value, options) };
    const size = request.key.length + request.value.length;
    return (await this.#writeInOrder({ type: "put", request }, request.key, size, options)).revision as bigint;
  }

  /** Adds to the decimal number that is a key's value, and returns the sum. A missing key counts as 0. */
  async increment(
    key: Data,
    amount: number | bigint = 1,
    options: IncrementOptions & CallOptions = {},
  ): Promise<bigint> {
    const request = { keyspace: this.name, guards: this.guards, ...incrementOf(key, amount, options) };
    const send = (all: Increment[], limits: TurnLimits) => sendIncrements(this.#connection, all, limits);
    const turn = {
      key: nameOf(this.name, request.key),
      item: request,
      bytes: request.key.length,
      kind: kindOf(request),
      send,
    };
    return this.#connection.inOrder(turn, options);
  }

  /** Returns whether the key existed. */
  async delete(key: Data, options?: CallOptions): Promise<boolean> {
    checkOptions(options);
    const request = { keyspace: this.name, guards: this.guards, start: bytes(key) };
    const { start } = request;
    return Boolean((await this.#writeInOrder({ type: "delete", request }, start, start.length, options)).deleted);
  }

  /** Deletes the keys in one transaction, whose limits apply. Only `{ start: "" }` means all keys. */
  async deleteRange(range: KeyRange, options?: CallOptions): Promise<void> {
    checkOptions(options);
    const then = [{ delete: rangeOf(spanToDelete(range)) }];
    const parts = [{ keyspace: this.name, guards: this.guards, then }];
    await this.#connection.command(Kv.transact, { parts }, options);
  }

  /** Reads the keys in order. In a strict keyspace, they all show the moment at which the iteration begins. */
  async *scan(range: KeyRange = {}, options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    checkOptions(options, ["limit", "descending", "maxAgeMs", ...CALL]);
    const readPage = this.#copies && this.#replicas.range.bind(this.#replicas);
    for await (const page of pagesOf(this.#connection, this.name, spanOf(range), options, readPage)) {
      for (const kv of page.kvs) {
        const pause = yieldIfDue();
        if (pause) await pause;
        options.signal?.throwIfAborted();
        yield entryOf(kv);
      }
    }
  }

  /** Returns all concurrent values of a key in a leaderless keyspace. */
  async versions(key: Data, options?: CallOptions): Promise<Versions> {
    const wanted = bytes(key);
    return this.#aloneInOrder(wanted, wanted.length, (limits) => this.#replicas.versions(wanted, limits), options);
  }

  /** Sets a key of a leaderless keyspace as `put` does, and returns how many replicas took part. */
  async putCopies(key: Data, value: Data, options?: CallOptions): Promise<Written> {
    return this.#writeVersion({ key: bytes(key), put: bytes(value) }, options);
  }

  /** Replaces only the values that `versions` has returned with this context. Others stay beside the new one. */
  async putAfter(context: string, key: Data, value: Data, options?: CallOptions): Promise<Written> {
    return this.#writeVersion({ ...replacing(context), key: bytes(key), put: bytes(value) }, options);
  }

  /** Deletes only the values that `versions` has returned with this context. */
  async deleteAfter(context: string, key: Data, options?: CallOptions): Promise<Written> {
    return this.#writeVersion({ ...replacing(context), key: bytes(key), delete: {} }, options);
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
    return new Stream(this.#connection, this, bytes(name), RAW_BODIES);
  }

  /** As `stream`, for bodies that are JSON. Its calls take values, and handlers find them in `job.data`. */
  jsonStream<Body, Result = unknown>(name: Data, options: JsonStreamOptions<Body> = {}): Stream<Body, Result> {
    return new Stream(this.#connection, this, bytes(name), jsonBodies(options));
  }

  #writeInOrder(item: KeyCall, key: Buffer, size: number, options: CallOptions | undefined): Promise<KeyResult> {
    const put = item.type === "put" ? item.request : undefined;
    const isPlain = this.guards.length === 0 && !put?.lease;
    const kind = isPlain ? `${this.#kindPrefix}${item.type} ${put?.ttlMs ?? ""}` : undefined;
    // The protocol is looked up when the batch is formed, since an earlier write may have shown it by then.
    const takes = (other: string) =>
      this.#isLeaderless() ? other.startsWith(this.#kindPrefix) : other === kind && !!put && this.#takesSeries();
    const send = (all: KeyCall[], limits: TurnLimits) => {
      if (all.length === 1) return [this.#send(item, limits)];
      if (this.#isLeaderless()) return this.#sendLeaderless(all, limits);
      return sendSeries(this.#connection, all as PutCall[], limits, (call, own) => this.#send(call, own));
    };
    const turn = { key: nameOf(this.name, key), item, bytes: size, kind, takes, send };
    return this.#connection.inOrder(turn, options);
  }

  #isLeaderless(): boolean {
    return this.#copies !== undefined || this.#connection.isLeaderless.get(this.name) === true;
  }

  #takesSeries(): boolean {
    return this.#connection.knownFormat >= SERIES_FORMAT && this.#connection.isLeaderless.get(this.name) === false;
  }

  #writeVersion(write: Fields<LeaderlessWrite> & { key: Buffer }, options: CallOptions | undefined): Promise<Written> {
    if (this.guards.length > 0) throw lacking("guards");
    const size = write.key.length + (write.put?.length ?? 0);
    return this.#aloneInOrder(write.key, size, (limits) => this.#replicas.write(write, limits), options);
  }

  /** Makes a call that joins no batch, between the other calls on its key. */
  #aloneInOrder<R>(key: Buffer, size: number, call: (limits: TurnLimits) => Promise<R>, options?: CallOptions) {
    checkOptions(options);
    const send = (_: unknown[], limits: TurnLimits) => [call(unfollowed(limits))];
    return this.#connection.inOrder({ key: nameOf(this.name, key), item: undefined, bytes: size, send }, options);
  }

  async #sendWithCopies(call: KeyCall, limits: TurnLimits): Promise<KeyResult> {
    if (call.type !== "get" && this.guards.length > 0) throw lacking("guards");
    if (call.type === "put" && call.request.lease) throw lacking("leases");
    return this.#replicas.send(call, unfollowed(limits));
  }

  #send(call: KeyCall, limits: TurnLimits): Promise<KeyResult> {
    if (this.#copies) return this.#sendWithCopies(call, limits);
    if (call.type === "get") return this.#read(call.key, limits);
    return call.type === "put"
      ? this.#write(Kv.put, call.request, limits)
      : this.#write(Kv.delete, call.request, limits);
  }

  /** Once a write has shown that the keyspace is still leaderless, the others don't try a command id. */
  #sendLeaderless(calls: KeyCall[], batchLimits: TurnLimits): Promise<KeyResult>[] {
    if (this.#copies) return sendLeaderless(calls, batchLimits, (call, limits) => this.#sendWithCopies(call, limits));
    const connection = this.#connection;
    let isLeaderless = false;
    return sendLeaderless(calls, batchLimits, async (call, limits) => {
      if (isLeaderless && call.type === "put") return connection.write(Kv.put, call.request, limits);
      if (isLeaderless && call.type === "delete") return connection.write(Kv.delete, call.request, limits);
      const result = await this.#send(call, limits);
      isLeaderless ||= call.type !== "get" && connection.isLeaderless.get(this.name) === true;
      return result;
    });
  }

  #read(key: Buffer, limits: TurnLimits): Promise<KeyResult> {
    if (this.#copies) return this.#sendWithCopies({ type: "get", key }, limits);
    // A leaderless keyspace has no revisions at which the read could be repeated.
    if (limits.place) limits.place.mayBeFollowed = this.#connection.isLeaderless.get(this.name) === false;
    return readInOrder(this.#connection, { keyspace: this.name, key }, limits);
  }

  async #write<Q extends Command, R>(method: Method<Q, R>, request: Fields<Q>, limits: TurnLimits): Promise<R> {
    try {
      return await this.#command(method, request, limits);
    } catch (error) {
      if (!hasCode(error, "unsupported") || error.cause !== "leaderless") throw error;
      this.#connection.isLeaderless.set(this.name, true);
      if (limits.place) limits.place.mayBeFollowed = false;
      return this.#connection.write(method, request, limits);
    }
  }

  /**
   * A leaderless keyspace has no command ids, so the repeat of a write would undo the calls that follow
   * it. None follows until the keyspace has turned out to be strict.
   */
  async #command<Q extends Command, R>(method: Method<Q, R>, request: Fields<Q>, limits: RepeatOptions): Promise<R> {
    const { isLeaderless } = this.#connection;
    if (limits.place) limits.place.mayBeFollowed = isLeaderless.get(this.name) === false;
    const response = await this.#connection.command(method, request, limits);
    isLeaderless.set(this.name, false);
    return response;
  }
}

/** The repeat of a leaderless call would see or undo the calls that have followed it. */
function unfollowed(limits: TurnLimits): TurnLimits {
  if (limits.place) limits.place.mayBeFollowed = false;
  return limits;
}

function lacking(what: string): AtollError {
  const message = `a call with copies or versions is for a leaderless keyspace, which has no ${what}`;
  return AtollError.from({ code: "unsupported", message, cause: "leaderless" });
}

function entryOf({ key, value, modRevision, createRevision, version }: KeyValue): Entry {
  return { key, value, revision: modRevision, createRevision, version };
}
