// Joins: jobs that are followed by one last job. docs/formats/job-outcomes.md describes their keys.

import { bytes, type Data, isData } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import type { Delivery } from "./delivery.js";
import { invalid } from "./errors.js";
import { NamedJob, type NewStreamMessage, type StreamPublishJoinRequest } from "./generated/atoll/v1/streams.js";
import type { JobOptions, RetryOptions } from "./jobs.js";
import type { PublishOptions } from "./message.js";
import type { Fields } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { keyOf, matchHeader } from "./outcome.js";
import { sizeOf } from "./publisher.js";
import type { Stream } from "./stream.js";
import type { Transaction } from "./transaction.js";

const PAGE_JOBS_MAX = 256;
const PAGE_BYTES_MAX = 512 << 10;

/** The options are those of the last job, except for `each`. The timeout applies to each page of up to 256 jobs. */
export interface PublishJoinOptions extends Pick<JobOptions, "keepMs" | "headers">, RetryOptions, CallOptions {
  /** The name of the last job. By default the id of the join. */
  name?: Data;
  /** The options of all other jobs. */
  each?: Pick<PublishOptions, "key" | "headers"> & RetryOptions;
}

interface NewJoin {
  id: Data;
  stream: Stream<unknown>;
  bodies: Iterable<unknown>;
  lastStream: Stream<unknown>;
  lastBody: unknown;
}

/** @internal Converts all bodies before the first request, so that a wrong one leaves no unfinished join. */
export function joinRequestsOf(join: NewJoin, options: PublishJoinOptions): Fields<StreamPublishJoinRequest>[] {
  const { id, stream, bodies, lastStream, lastBody } = join;
  checkOptions(options, ["name", "keepMs", "headers", "tries", "backoff", "each", ...CALL]);
  const each = options.each ?? {};
  checkOptions(each, ["key", "headers", "tries", "backoff"]);
  if (isData(bodies) || typeof (bodies as Partial<Iterable<unknown>> | undefined)?.[Symbol.iterator] !== "function") {
    throw invalid("the bodies of a join must be an array, or another iterable of bodies");
  }
  if ((lastStream as Partial<Stream> | undefined)?.name?.keyspace !== stream.name.keyspace) {
    throw invalid(`the last job of a join needs a stream in keyspace ${stream.name.keyspace}, like the other jobs`);
  }
  const name = bytes(options.name ?? id);
  const last = { name, message: lastStream.messageOf(lastBody, { ...options, name }) };
  const all = Array.from(bodies, (body) => stream.messageOf(body, each));
  const common = { ...stream.name, id: bytes(id), total: all.length, lastStream: lastStream.name.stream, last };
  let page = { first: 0, messages: [] as Fields<NewStreamMessage>[] };
  let pageBytes = 0;
  const pages = [page];
  for (const [index, message] of all.entries()) {
    pageBytes += sizeOf(message);
    if (page.messages.length === PAGE_JOBS_MAX || (index > 0 && pageBytes > PAGE_BYTES_MAX)) {
      page = { first: index, messages: [] };
      pageBytes = sizeOf(message);
      pages.push(page);
    }
    page.messages.push(message);
  }
  return pages.map((it) => ({ ...common, ...it }));
}

/** @internal A job that has the header `atoll-join`. */
export class JoinMember {
  readonly #stream: Stream<unknown>;
  readonly #run: string;
  readonly #number: string;
  readonly #lastStream: Buffer;

  static of(stream: Stream<unknown>, delivery: Delivery): JoinMember | undefined {
    const match = matchHeader(delivery, "atoll-join", /^([\da-f]{32})\/(\d+):(.+)$/is);
    return match ? new JoinMember(stream, match) : undefined;
  }

  private constructor(stream: Stream<unknown>, [, run = "", number = "", lastStream = ""]: RegExpExecArray) {
    this.#stream = stream;
    this.#run = run;
    this.#number = number;
    this.#lastStream = Buffer.from(lastStream, "latin1");
  }

  /** Counts the job as ended, unless it was counted before. */
  async record(tx: Transaction, state: "done" | "failed"): Promise<void> {
    const { keyspace } = this.#stream.name;
    const own = this.#key(`job/${this.#number}`);
    const counter = this.#key("left");
    // A read of the counter in the transaction would conflict with the end of every other job.
    const [ownStream, left] = await Promise.all([tx.get(keyspace, own), this.#stream.keyspace.get(counter)]);
    // A job of another stream has only copied the header.
    if (!ownStream?.equals(this.#stream.name.stream)) return;
    tx.delete(keyspace, own);
    if (!left) return;
    if (left.toString() === "1") return this.#publishLast(tx, state);
    tx.requireOtherValue(keyspace, counter, "1");
    tx.increment(keyspace, counter, -1);
    if (state === "failed") tx.increment(keyspace, this.#key("dead"));
  }

  async #publishLast(tx: Transaction, state: "done" | "failed"): Promise<void> {
    const { keyspace } = this.#stream.name;
    const [encoded, dead] = await Promise.all(["last", "dead"].map((it) => tx.get(keyspace, this.#key(it))));
    for (const name of ["last", "left", "dead"]) tx.delete(keyspace, this.#key(name));
    if (!encoded) return;
    const last = NamedJob.decode(encoded);
    const deadCount = Number(dead?.toString() ?? 0) + (state === "failed" ? 1 : 0);
    last.message?.headers.push({ name: bytes("atoll-join-dead"), value: bytes(String(deadCount)) });
    tx.delete(keyspace, keyOf(this.#lastStream, ".outcome/", last.name, "/join/", this.#run));
    tx.publishEncoded(keyspace, this.#lastStream, last);
  }

  #key(last: string): Buffer {
    return keyOf(this.#lastStream, `.join/run/${this.#run}/${last}`);
  }
}
