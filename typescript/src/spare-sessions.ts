// The sessions of released locks, which the next locks of the client use instead of new leases.
//
// A session serves one lock at a time, so revoking it still ends exactly one request. It is not renewed
// while it is spare. It belongs to one shard, and the client asks for the shards of a keyspace only after
// a session was missing in one.

import type { Connection } from "./connection.js";
import { type Grant, isFresh } from "./lease.js";
import { Admin, Coordination } from "./methods.js";
import { ignore, within } from "./waiting.js";

/** Spare sessions are revoked at this interval, which is well below the shortest TTL. */
const SWEEP_MS = 1000;
/** They count against the limits of leases. */
const SPARES_MAX = 256;
/** They hold nothing and end with their TTL, so a client that closes waits no longer for them. */
const CLOSE_MS_MAX = 500;

const byConnection = new WeakMap<Connection, SpareSessions>();

/** What a lock needs of its session. */
type Terms = Grant["terms"];

export class SpareSessions {
  readonly #connection: Connection;
  /** By {@link #kindOf}. */
  readonly #spares = new Map<string, Grant[]>();
  /** The first keys of the shards of each keyspace, as far as they are known. */
  readonly #shards = new Map<string, Buffer[]>();
  readonly #describing = new Set<string>();
  #count = 0;
  #timer: NodeJS.Timeout | undefined;

  static of(connection: Connection): SpareSessions {
    return byConnection.getOrInsertComputed(connection, () => new SpareSessions(connection));
  }

  private constructor(connection: Connection) {
    this.#connection = connection;
  }

  take(terms: Terms): Grant | undefined {
    const spare = this.#spares.get(this.#kindOf(terms))?.pop();
    if (!spare) return undefined;
    this.#count--;
    if (isFresh(spare)) return spare;
    void this.#revoke(spare);
    return undefined;
  }

  /** The session must hold nothing, and no request for it may be on its way. */
  keep(spare: Grant): void {
    if (this.#count >= SPARES_MAX) return void this.#revoke(spare);
    this.#count++;
    this.#spares.getOrInsertComputed(this.#kindOf(spare.terms), () => []).push(spare);
    this.#connection.resources.add(this);
    this.#timer ??= setTimeout(() => void this.close(), SWEEP_MS).unref();
  }

  /** A shard has refused a session from `take`, perhaps because that belongs to another shard. */
  onRefusal(spare: Grant): void {
    void this.#revoke(spare);
    const { keyspace: name } = spare.terms;
    if (this.#describing.has(name)) return;
    this.#describing.add(name);
    void this.#connection
      .poll(Admin.describeKeyspace, { name }, {})
      .then(({ keyspace }) => this.#shards.set(name, keyspace?.shards.map((it) => it.start) ?? []), ignore)
      .finally(() => this.#describing.delete(name));
  }

  /** Revokes the sessions that are spare now. */
  async close(): Promise<void> {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#connection.resources.delete(this);
    const revokes = [...this.#spares.values()].flat().map((it) => this.#revoke(it));
    this.#spares.clear();
    this.#count = 0;
    await within(Promise.all(revokes), CLOSE_MS_MAX);
  }

  #kindOf({ keyspace, key, ttlMs, lockDelayMs }: Terms): string {
    const shard = this.#shards.get(keyspace)?.findLastIndex((start) => start.compare(key as Buffer) <= 0);
    return `${shard} ${ttlMs} ${lockDelayMs} ${keyspace}`;
  }

  async #revoke({ terms: { keyspace, key }, id }: Grant): Promise<void> {
    await this.#connection.poll(Coordination.revokeLease, { keyspace, key, lease: id }, {}).catch(ignore);
  }
}
