// The calls of a leaderless keyspace that choose their copies, or that know about concurrent values.

import type { Connection, RepeatOptions } from "./connection.js";
import { invalid } from "./errors.js";
import {
  type LeaderlessRequest,
  LeaderlessRequest_Copies as WireCopies,
  type LeaderlessResponse,
  type LeaderlessWrite,
  type RangeRequest,
  type RangeResponse,
  type VersionId,
} from "./generated/atoll/v1/atoll.js";
import type { KeyCall, KeyResult } from "./key-call.js";
import { type Fields, Kv } from "./methods.js";

/** "auto" is a majority, or fewer replicas in a partition. "local" is a majority of those in the node's region. */
export type Copies = "auto" | "one" | "quorum" | "all" | "local";

/** All concurrent values of a key. */
export interface Versions {
  /** The latest comes first. There are none if the key does not exist. */
  values: Buffer[];
  /** Identifies these values for `putAfter` and `deleteAfter`. */
  context: string;
  /** Whether a majority of all replicas took part. */
  hasQuorum: boolean;
}

/** The result of a write. */
export interface Written {
  /** The replicas that are known to have it. */
  copies: number;
  replicas: number;
  /** Whether a majority of all replicas took part. */
  hasQuorum: boolean;
}

const LEVELS: Record<Copies, Fields<LeaderlessRequest>> = {
  auto: {},
  one: { copies: WireCopies.ONE },
  quorum: { copies: WireCopies.QUORUM },
  all: { copies: WireCopies.ALL },
  local: { copies: WireCopies.QUORUM, local: true },
};

/** Sends requests to one keyspace with one level of copies. They have no command ids. */
export class Replicas {
  readonly #connection: Connection;
  readonly #fields: Fields<LeaderlessRequest>;

  constructor(connection: Connection, keyspace: string, copies: Copies) {
    if (!Object.hasOwn(LEVELS, copies)) {
      throw invalid(`copies is ${copies}, but must be one of ${Object.keys(LEVELS).join(", ")}`);
    }
    this.#connection = connection;
    this.#fields = { keyspace, ...LEVELS[copies] };
  }

  async versions(key: Buffer, options: RepeatOptions): Promise<Versions> {
    const response = await this.#connection.read(Kv.leaderless, { ...this.#fields, versionsOf: key }, options);
    const all = response.versions?.versions ?? [];
    const context = all.map(({ id }) => textOf(id as VersionId)).join(",");
    return { values: all.map((it) => it.value), context, hasQuorum: response.hasQuorum };
  }

  async range(range: Fields<RangeRequest>, options: RepeatOptions): Promise<RangeResponse> {
    return (await this.#connection.read(Kv.leaderless, { ...this.#fields, range }, options)).range as RangeResponse;
  }

  async write(write: Fields<LeaderlessWrite>, options: RepeatOptions): Promise<Written> {
    const { written, hasQuorum } = await this.#write({ writes: [write] }, options);
    return { copies: written?.copies ?? 0, replicas: written?.replicas ?? 0, hasQuorum };
  }

  /** Sends a plain get, put or delete. */
  async send(call: KeyCall, options: RepeatOptions): Promise<KeyResult> {
    if (call.type === "get") return { kv: (await this.range({ start: call.key }, options)).kvs[0] };
    if (call.type === "delete") {
      const { written } = await this.#write({ writes: [{ key: call.request.start, delete: {} }] }, options);
      return { deleted: written?.replaced };
    }
    const { key, value, ttlMs } = call.request;
    await this.#write({ writes: [{ key, put: value }], ttlMs }, options);
    return { revision: 0n };
  }

  #write(request: Fields<LeaderlessRequest>, options: RepeatOptions): Promise<LeaderlessResponse> {
    return this.#connection.write(Kv.leaderless, { ...this.#fields, ...request }, options);
  }
}

/** Returns the fields of a write that replaces only the values of a context. */
export function replacing(context: string): Fields<LeaderlessWrite> {
  if (typeof context !== "string") throw invalidContext();
  return { only: true, versions: context === "" ? [] : context.split(",").map(idOf) };
}

function textOf({ node, incarnation, number, part }: VersionId): string {
  return `${node}.${incarnation}.${number}.${part}`;
}

function idOf(text: string): VersionId {
  if (!/^(\d+\.){3}\d{1,9}$/.test(text)) throw invalidContext();
  const [node, incarnation, number, part] = text.split(".").map(BigInt) as [bigint, bigint, bigint, bigint];
  if ([node, incarnation, number].some((it) => BigInt.asUintN(64, it) !== it)) throw invalidContext();
  return { node, incarnation, number, part: Number(part) };
}

function invalidContext(): Error {
  return invalid("the context is not from a read of versions");
}
