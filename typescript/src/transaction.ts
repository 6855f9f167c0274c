// Optimistic transactions.
//
// Reads go to the cluster at once, and each adds compares that hold while its result is unchanged.
// Writes are buffered. The commit sends both in one `Kv.Transact`.

import { randomUUID } from "node:crypto";
import { setImmediate } from "node:timers/promises";

import {
  bytes,
  type Data,
  incrementOf,
  type IncrementOptions,
  integer,
  type KeyRange,
  milliseconds,
  putOf,
  type PutOptions,
  rangeOf,
  signed,
  spanOf,
} from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import type { Delivery, NakOptions } from "./delivery.js";
import { AtollError, closed, hasCode, invalid, withOutcome } from "./errors.js";
import * as wire from "./generated/atoll/v1/atoll.js";
import { type NamedJob, PublishedMessage } from "./generated/atoll/v1/streams.js";
import { dueTime, JOB, type JobOptions, namingOf, postponementOf, publishedJob, reasonText } from "./jobs.js";
import type { Keyspace } from "./keyspace.js";
import { guardOf, type HeldLock } from "./lock.js";
import { PUBLISH, type PublishOptions } from "./message.js";
import { type Fields, Kv } from "./methods.js";
import { checkOptions } from "./options.js";
import { pagesOf, type ScanOptions } from "./scan.js";
import type { Stream } from "./stream.js";
import type { Duration, Time } from "./time.js";
import { Contender, type KeyAddress, QueuedTime, Turn } from "./turn.js";
import { sleep } from "./waiting.js";

const { MOD_REVISION, COUNT, VALUE } = wire.Compare_Target;
const { EQUAL, LESS, NOT_EQUAL } = wire.Compare_Relation;
const SCAN_KEYS_MAX = 100_000;
const SCAN_BYTES_MAX = 64 << 20;
/** Short, because the cluster reserves the keys for the next try for only one to four seconds. */
const BACKOFF_MS_MAX = 20;
/** How long a transaction that gives up tries to free its keys. */
const RELEASE_MS = 2000;
/** A revision that no key reaches. */
const NEVER = 2n ** 62n;

type ScanLimits = Pick<ScanOptions, "limit" | "descending">;
/** With `duplicate`, no job was added, and `jobId` names the original one. */
type Publication = { readonly jobId: string; readonly duplicate: boolean };
type Pair = { key: Buffer; value: Buffer };

/** What a transaction has read and written in one keyspace. The maps use {@link textOf}. */
class Part {
  readonly reads = new Map<string, Promise<Buffer | undefined>>();
  /** What each of `reads` has found. */
  readonly revisions = new Map<string, bigint>();
  /** A delete has no `value`. */
  readonly writes = new Map<string, { key: Buffer; value?: Buffer }>();
  readonly increments = new Map<string, ReturnType<typeof incrementOf>>();
  readonly compares: Fields<wire.Compare>[] = [];
  readonly messages: Fields<wire.TxnStep>[] = [];

  steps(): Fields<wire.TxnStep>[] {
    const steps: Fields<wire.TxnStep>[] = [];
    for (const it of this.writes.values()) steps.push(it.value ? { put: it } : { delete: { start: it.key } });
    for (const increment of this.increments.values()) steps.push({ increment });
    return steps.concat(this.messages);
  }

  /** The number of an incremented key is known only after the commit. */
  checkReadable(isRead: (key: Buffer) => boolean): void {
    if (this.increments.size === 0) return;
    const found = [...this.increments.values()].find(({ key }) => isRead(key));
    if (found) throw invalid(`a transaction can't read key ${found.key.toString()} after it increments it`);
  }
}

/** One try of a transaction. Its reads see its own writes. */
export class Transaction {
  /** @internal The messages that it acknowledges or fails. */
  readonly deliveries = new Set<Delivery>();
  readonly #connection: Connection;
  readonly #options: CallOptions;
  readonly #contender: Contender;
  readonly #began = performance.now();
  readonly #turn: Turn;
  readonly #parts = new Map<string, Part>();
  /** Those of the previous try. */
  readonly #conflicted: Map<string, Part> | undefined;
  readonly #guards = new Set<wire.Guard>();
  /** The reads in progress. */
  readonly #reading = new Set<Promise<unknown>>();
  /** The results of the steps, after the commit. */
  #results: (() => Map<Fields<wire.TxnStep>, wire.TxnStepResult | undefined>) | undefined;
  #readCount = 0;
  #hasEnded = false;
  #needsJobIds = false;

  /** @internal */
  constructor(connection: Connection, options: CallOptions, contender: Contender, previous?: Transaction) {
    this.#connection = connection;
    this.#options = options;
    this.#contender = contender;
    this.#turn = new Turn(connection, options, contender);
    this.#conflicted = previous ? previous.#parts : undefined;
  }

  async get(keyspace: Keyspace | string, key: Data): Promise<Buffer | undefined> {
    const part = this.#part(keyspace);
    const wanted = bytes(key);
    const text = textOf(wanted);
    part.checkReadable((it) => it.equals(wanted));
    const written = part.writes.get(text);
    if (!written && !part.reads.has(text))
      part.reads.set(text, this.#track(this.#get(nameOf(keyspace), wanted, text, part)));
    const value = written ? written.value : await part.reads.get(text);
    // The caller may change its copy.
    return value && bytes(value);
  }

  /** Returns at most 100,000 keys and 64 MiB. A key that appears in the range is a conflict too. */
  scan(keyspace: Keyspace | string, range: KeyRange = {}, options: ScanLimits = {}): Promise<Pair[]> {
    return this.#track(this.#scan(keyspace, range, options));
  }

  put(keyspace: Keyspace | string, key: Data, value: Data, options: PutOptions = {}): void {
    const put = putOf(key, value, options);
    checkOptions(options, ["ttlMs", "lease"]);
    this.#part(keyspace).writes.set(textOf(put.key), put);
  }

  /** Adds at the commit, and causes no retry. The key can't be read afterwards, or also be put or deleted. */
  increment(keyspace: Keyspace | string, key: Data, amount: number | bigint = 1, options: IncrementOptions = {}): void {
    const step = incrementOf(key, amount, options);
    checkOptions(options, ["min", "max", "ttlMs"]);
    const { increments } = this.#part(keyspace);
    const earlier = increments.get(textOf(step.key));
    if (earlier && [earlier, step].some((it) => (it.min ?? it.max) !== undefined)) {
      throw invalid(`key ${step.key.toString()} is incremented twice, so it can have no bound`);
    }
    const sum = signed("amount", step.amount + (earlier?.amount ?? 0n));
    increments.set(textOf(step.key), { ...step, amount: sum, ttlMs: earlier?.ttlMs ?? step.ttlMs });
  }

  delete(keyspace: Keyspace | string, key: Data): void {
    const deleted = bytes(key);
    this.#part(keyspace).writes.set(textOf(deleted), { key: deleted });
  }

  publish<Body>(stream: Stream<Body>, body: NoInfer<Body>, options: PublishOptions = {}): void {
    checkOptions(options, PUBLISH);
    const publish = { stream: stream.name.stream, messages: [stream.messageOf(body, options)] };
    this.#addStep(stream, { publish });
  }

  /** As `publish`. Read the result after the commit. */
  publishJob<Body>(stream: Stream<Body>, body: NoInfer<Body>, options: JobOptions = {}): Publication {
    return this.#addJob(stream, body, options);
  }

  /** Publishes a job that is due at `time`. Read the result after the commit. */
  publishAt<Body>(
    stream: Stream<Body>,
    body: NoInfer<Body>,
    time: Time,
    options: Omit<JobOptions, "delayMs"> = {},
  ): Publication {
    return this.#addJob(stream, body, options, { dueAtMs: dueTime(time) });
  }

  #addJob<Body>(
    stream: Stream<Body>,
    body: Body,
    options: JobOptions,
    due?: { dueAtMs: bigint | undefined },
  ): Publication {
    checkOptions(options, JOB);
    const message = stream.messageOf(body, options);
    const naming = namingOf(options);
    // With an id or a name, the result names the partition.
    if (!message.id?.length && !naming) message.id = bytes(randomUUID());
    const name = stream.name.stream;
    const unnamed = due
      ? { publishAt: { stream: name, message, ...due } }
      : { publish: { stream: name, messages: [message] } };
    const step = naming ? { publishNamed: { stream: name, job: { ...naming, message, ...due } } } : unnamed;
    // An earlier job's result would pass for this one's. A job with an id may be a repeat of that very job.
    if (naming && options.keepMs && !message.id?.length) {
      this.delete(stream.name.keyspace, Buffer.concat([name, bytes(".outcome/"), naming.name, bytes("/result")]));
    }
    const result = this.#addStep(stream, step);
    this.#needsJobIds = true;
    return {
      get duplicate() {
        return Boolean(result().publish?.messages[0]?.duplicate);
      },
      get jobId() {
        return publishedJob(PublishedMessage.create(result().publish?.messages[0])).id;
      },
    };
  }

  /** The transaction also commits if the cancel comes too late. Read `isCancelled` after the commit. */
  cancelJob(stream: Stream<unknown>, id: string): { readonly isCancelled: boolean } {
    return this.#addCancel(stream, { cancel: { stream: stream.name.stream, job: bytes(id).toString() } });
  }

  /** As `cancelJob`, for the jobs of a name that wait. */
  cancelNamedJob(stream: Stream<unknown>, name: Data): { readonly isCancelled: boolean } {
    return this.#addCancel(stream, { cancelNamed: { stream: stream.name.stream, name: bytes(name) } });
  }

  #addCancel(stream: Stream<unknown>, step: Fields<wire.TxnStep>): { readonly isCancelled: boolean } {
    const result = this.#addStep(stream, step);
    return {
      get isCancelled() {
        return Boolean(result().delete?.deleted);
      },
    };
  }

  /** If the worker has lost the message, the transaction fails with the cause "message_lost". */
  ack(delivery: Delivery): void {
    this.#part(delivery.keyspace).messages.push({ ack: delivery.receipt });
    delivery.guards.forEach((guard) => this.#guards.add(guard));
    this.deliveries.add(delivery);
  }

  nak(delivery: Delivery, options: NakOptions = {}): void {
    checkOptions(options, ["delayMs", "reason"]);
    const { keyspace, receipt } = delivery;
    const nak = {
      delivery: receipt,
      pauseMs: milliseconds("delayMs", options.delayMs),
      reason: reasonText(options.reason),
    };
    this.#part(keyspace).messages.push({ nak });
    this.deliveries.add(delivery);
  }

  /** Makes the message a dead letter, whatever tries it has left. `reason` is a text or an exception. */
  reject(delivery: Delivery, reason?: unknown): void {
    const { keyspace, receipt } = delivery;
    this.#part(keyspace).messages.push({ reject: { delivery: receipt, reason: reasonText(reason) } });
    this.deliveries.add(delivery);
  }

  /** Gives the message back for a duration or until a time. That uses no try. */
  postpone(delivery: Delivery, until: Duration | Time): void {
    const { keyspace, receipt } = delivery;
    const postpone = { delivery: receipt, ...postponementOf(until) };
    this.#part(keyspace).messages.push({ postpone });
    this.deliveries.add(delivery);
  }

  /** If the lock has passed on, a transaction that writes fails with the cause "lock_lost". */
  guardedBy(held: HeldLock): void {
    this.#checkOpen();
    this.#guards.add(guardOf(held));
  }

  /** @internal The transaction conflicts if the key has this value at the commit. Other changes of the key don't matter. */
  requireOtherValue(keyspace: string, key: Buffer, value: Data): void {
    this.#part(keyspace).compares.push({ key, target: VALUE, relation: NOT_EQUAL, value: bytes(value) });
  }

  /** @internal Publishes a job that already has its form in the schema. */
  publishEncoded(keyspace: string, stream: Buffer, job: NamedJob): void {
    this.#part(keyspace).messages.push({ publishNamed: { stream, job } });
  }

  /** @internal Lets a try whose function has been given up end without a call, although that function still runs. */
  abandon(): void {
    this.#hasEnded = true;
    this.#reading.clear();
    this.#readCount = 0;
  }

  /** @internal Ends the try's turn on a key, or its wait for one. */
  endTurn(hasCommitted: boolean): void {
    const hasPut = ({ keyspace, key }: KeyAddress) =>
      Boolean(this.#parts.get(keyspace)?.writes.get(textOf(key))?.value);
    this.#turn.end(hasCommitted ? hasPut : undefined);
  }

  /** @internal A read that the function has not awaited counts too, with the steps that follow from it at once. */
  async awaitReads(): Promise<void> {
    while (this.#reading.size > 0) {
      await Promise.allSettled(this.#reading);
      await setImmediate();
    }
  }

  /** @internal Commits the writes, or with "reads" only checks that the reads fit together. */
  async end(
    what: "all" | "reads",
    priority: string,
    queuedMs: number,
  ): Promise<{ succeeded: boolean; priority: string }> {
    if (this.#reading.size > 0) await this.awaitReads();
    this.#hasEnded = true;
    this.#contender.workedMs += performance.now() - this.#began - this.#turn.slowestReadMs;
    const parts: { keyspace: string; compare: Part["compares"]; then: Part["messages"]; guards: wire.Guard[] }[] = [];
    for (const [keyspace, part] of this.#parts) {
      const then = what === "all" ? part.steps() : [];
      if (part.compares.length + then.length > 0) parts.push({ keyspace, compare: part.compares, then, guards: [] });
    }
    const writes = parts.some((part) => part.then.length > 0);
    // One read shows one moment. With a priority, the call also releases the reserved keys.
    if (!writes && this.#readCount < (priority ? 1 : 2)) return { succeeded: true, priority };
    if (writes) parts[0]?.guards.push(...this.#guards);
    if (what === "all") this.deliveries.forEach((delivery) => delivery.onCommit(true));
    try {
      const request = {
        parts,
        priority,
        jobIds: this.#needsJobIds,
        number: this.#contender.number,
        queuedMs: BigInt(Math.round(queuedMs)),
        workedMs: BigInt(Math.round(this.#contender.workedMs)),
      };
      const response = await this.#connection.command(Kv.transact, request, this.#options);
      if (response.txn?.succeeded && writes) {
        const { results } = response.txn;
        // Most transactions never ask for them.
        let byStep: Map<Fields<wire.TxnStep>, wire.TxnStepResult | undefined> | undefined;
        this.#results = () =>
          (byStep ??= new Map(parts.flatMap((part) => part.then).map((step, index) => [step, results[index]])));
      }
      return { succeeded: response.txn?.succeeded ?? false, priority: response.priority || priority };
    } catch (error) {
      if (hasCode(error, "conflict") && error.happened === "no") return { succeeded: false, priority };
      if (isUnknownStep(error)) {
        const message = "transaction refused: its node is too old for reject, postpone and named jobs, so upgrade it";
        throw AtollError.from({ code: "unsupported", message, happened: error.happened });
      }
      throw writes ? error : withOutcome(error, "no");
    }
  }

  /** @internal Frees the keys that this try has left reserved, by a commit whose compares always hold. */
  async release(priority: string): Promise<void> {
    const parts = [...this.#parts].map(([keyspace, part]) => {
      const keys = [...part.compares, ...[...part.writes.values()].map(({ key }) => ({ key }))];
      return { keyspace, compare: keys.map((it) => ({ ...it, target: MOD_REVISION, relation: LESS, number: NEVER })) };
    });
    const request = { parts: parts.filter((part) => part.compare.length > 0), priority };
    // After a failure, the reservation ends by itself.
    await this.#connection.command(Kv.transact, request, { timeoutMs: RELEASE_MS }).catch(() => undefined);
  }

  /** Returns a function that gives the step's result. */
  #addStep(stream: Stream<unknown>, step: Fields<wire.TxnStep>): () => wire.TxnStepResult {
    this.#part(stream.name.keyspace).messages.push(step);
    stream.guards.forEach((guard) => this.#guards.add(guard));
    return () => {
      if (!this.#results) throw invalid("a step has a result only after its transaction has committed");
      const result = this.#results().get(step);
      if (result) return result;
      const message = "the transaction has committed, but the response with its results was lost";
      throw AtollError.from({ code: "indeterminate", message, happened: "yes" });
    };
  }

  async #get(keyspace: string, key: Buffer, text: string, part: Part): Promise<Buffer | undefined> {
    const before = this.#conflicted?.get(keyspace);
    const conflicted = before?.writes.get(text)?.value ? before.revisions.get(text) : undefined;
    const kv = await this.#turn.get(keyspace, key, conflicted);
    part.revisions.set(text, kv?.modRevision ?? 0n);
    part.compares.push({ key, target: MOD_REVISION, relation: EQUAL, number: kv?.modRevision });
    this.#readCount++;
    return kv?.value;
  }

  async #scan(keyspace: Keyspace | string, range: KeyRange, limits: ScanLimits): Promise<Pair[]> {
    checkOptions(limits, ["limit", "descending"]);
    const { descending } = limits;
    const limit = limits.limit === undefined ? undefined : Number(integer("limit", limits.limit));
    const part = this.#part(keyspace);
    const span = spanOf(range);
    const isInside = (key: Buffer) => key.compare(span.start) >= 0 && (!span.end || key.compare(span.end) < 0);
    part.checkReadable(isInside);
    const writes = [...part.writes.values()].filter(({ key }) => isInside(key));
    const deletes = writes.filter((it) => !it.value).length;
    const stored = limit === undefined ? undefined : limit + deletes;
    const options = { ...this.#options, descending, limit: stored };
    const found = new Map<string, Pair>();
    let size = 0;
    let pageBegan = performance.now();
    for await (const page of pagesOf(this.#connection, nameOf(keyspace), span, options)) {
      this.#turn.onRead(pageBegan);
      pageBegan = performance.now();
      // A put makes a key newer than the page, and a delete changes the count.
      const { start: key, end } = rangeOf(page);
      part.compares.push(
        { key, end, target: MOD_REVISION, relation: LESS, number: page.revision + 1n },
        { key, end, target: COUNT, relation: EQUAL, number: page.kvs.length },
      );
      this.#readCount++;
      for (const { key, value } of page.kvs) {
        found.set(textOf(key), { key, value });
        size += key.length + value.length;
      }
      if (found.size > SCAN_KEYS_MAX || size > SCAN_BYTES_MAX) {
        const message = `transaction scans at least ${found.size} keys and ${size} bytes, limit ${SCAN_KEYS_MAX} keys and ${SCAN_BYTES_MAX} bytes`;
        throw AtollError.from({ code: "too_large", message });
      }
    }
    for (const { key, value } of writes) {
      if (value) found.set(textOf(key), { key: bytes(key), value: bytes(value) });
      else found.delete(textOf(key));
    }
    const direction = descending ? -1 : 1;
    return [...found.values()].sort((a, b) => direction * a.key.compare(b.key)).slice(0, limit);
  }

  #track<T>(read: Promise<T>): Promise<T> {
    this.#reading.add(read);
    const forget = () => void this.#reading.delete(read);
    read.then(forget, forget);
    // The program gets its own promise, so that Node reports a failure that it does not handle.
    return read.then((it) => it);
  }

  /** The guards of a handle apply to the whole transaction. */
  #part(keyspace: Keyspace | string): Part {
    this.#checkOpen();
    if (typeof keyspace !== "string") keyspace.guards.forEach((guard) => this.#guards.add(guard));
    return this.#parts.getOrInsertComputed(nameOf(keyspace), () => new Part());
  }

  #checkOpen(): void {
    if (this.#hasEnded) throw closed("transaction");
  }
}

/** @internal After `timeoutMs`, a conflict leads to no further try. It adds its waits for turns to `queued`. */
export async function runTransaction<T>(
  connection: Connection,
  body: (tx: Transaction) => T | Promise<T>,
  options: CallOptions,
  timeoutMs = connection.timeoutOf(options),
  queued = new QueuedTime(),
): Promise<T> {
  const contender = new Contender(timeoutMs, queued);
  let queuedAtFirstConflict: number | undefined;
  let priority = "";
  let reserving: Transaction | undefined;
  let tx = new Transaction(connection, options, contender);
  try {
    for (let tries = 1; ; tries++) {
      let result: PromiseSettledResult<T>;
      try {
        result = { status: "fulfilled", value: await body(tx) };
      } catch (reason) {
        result = { status: "rejected", reason };
      }
      // An exception counts only if the reads that led to it fit together.
      const queuedMs = queued.totalMs - (queuedAtFirstConflict ?? queued.totalMs);
      const outcome = await tx.end(result.status === "fulfilled" ? "all" : "reads", priority, Math.max(queuedMs, 0));
      tx.endTurn(outcome.succeeded && result.status === "fulfilled");
      if (outcome.succeeded) {
        if (result.status === "rejected") throw result.reason;
        tx.deliveries.forEach((delivery) => delivery.end());
        return result.value;
      }
      tx.deliveries.forEach((delivery) => delivery.onCommit(false));
      if (priority) reserving = tx;
      if (performance.now() >= contender.deadline) {
        const message = `transaction has conflicted with others ${tries} times in ${timeoutMs} ms`;
        throw AtollError.from({ code: "conflict", message, retry: "now" });
      }
      priority = outcome.priority;
      queuedAtFirstConflict ??= queued.totalMs;
      await sleep(Math.random() * Math.min(2 ** tries, BACKOFF_MS_MAX), options.signal);
      tx = new Transaction(connection, options, contender, tx);
    }
  } catch (error) {
    tx.endTurn(false);
    // Of several messages, it is not known which one is lost.
    const isLost = error instanceof AtollError && error.cause === "message_lost" && tx.deliveries.size === 1;
    tx.deliveries.forEach((delivery) => (isLost ? delivery.end() : delivery.failLater(error)));
    await reserving?.release(priority);
    throw error;
  }
}

/** Released nodes have no cause for this refusal, and this package sends no empty step. */
function isUnknownStep(error: unknown): error is AtollError {
  return hasCode(error, "invalid_argument") && error.message.endsWith("a step is empty or unknown");
}

function nameOf(keyspace: Keyspace | string): string {
  return (typeof keyspace === "string" ? keyspace : keyspace.name) || "default";
}

/** A string with one character for each byte. */
function textOf(key: Buffer): string {
  return key.toString("latin1");
}
