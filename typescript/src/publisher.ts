import { randomUUID } from "node:crypto";

import { bytes } from "./arguments.js";
import type { CallOptions, Connection, RepeatOptions } from "./connection.js";
import { AtollError, timedOut, withOutcome } from "./errors.js";
import type { Guard, TxnStep } from "./generated/atoll/v1/atoll.js";
import { type NewStreamMessage, PublishedMessage } from "./generated/atoll/v1/streams.js";
import { type PublishedJob, publishedJob } from "./jobs.js";
import { BATCH_BYTES_MAX, BATCH_CALLS_MAX, kindOfGuards, nameOf, type TurnLimits } from "./key-order.js";
import { type Fields, Kv, Streams } from "./methods.js";
import type { StreamName } from "./stream.js";
import { endOfTurn, ignore } from "./waiting.js";

/** A stream knows an id for two minutes, so a later repeat could store the message twice. */
const PUBLISH_MS_MAX = 100_000;

type NewMessage = Fields<NewStreamMessage> & { dueAtMs?: bigint; needsJobId?: boolean };
type NamedJob = { name: Buffer; keepExisting: boolean; message: Fields<NewStreamMessage>; dueAtMs: bigint | undefined };
/** A message that waits for earlier ones of its key. */
type Waiting = { message: NewMessage; deadline: number; signal: AbortSignal | undefined };
/** The messages without a key that are published in one turn of the event loop. */
type Unordered = { all: Waiting[]; bytes: number; limits: CallOptions; results: Promise<Promise<PublishedMessage>[]> };

/** @internal Publishes each message once, and those of one key in order. */
export class Publisher {
  readonly #connection: Connection;
  readonly #name: StreamName;
  readonly #guards: Guard[];
  /** With partitions, a batch would make each message wait for the shards of the others. */
  #isUnpartitioned = false;
  #unordered: Unordered | undefined;

  constructor(connection: Connection, name: StreamName, guards: Guard[]) {
    this.#connection = connection;
    this.#name = name;
    this.#guards = guards;
  }

  async publish(message: NewMessage, options: CallOptions) {
    const hasId = Boolean(message.id?.length);
    if (!hasId) message.id = bytes(randomUUID());
    const { offset, partition, duplicate, job } = await this.#inOrder(message, options);
    this.#isUnpartitioned = partition === undefined;
    return { offset, partition, duplicate: duplicate && hasId, job };
  }

  /** The calls with one name keep their order, so that the last one's job stays. */
  publishNamed(job: NamedJob, options: CallOptions): Promise<PublishedJob> {
    const key = nameOf(this.#name.keyspace, job.name, this.#name.stream);
    const send = (_: unknown[], limits: TurnLimits) => [this.#sendNamed(job, limits)];
    return this.#connection.inOrder({ key, item: job, bytes: sizeOf(job.message), send }, options);
  }

  async #sendNamed(job: NamedJob, limits: TurnLimits): Promise<PublishedJob> {
    if (this.#guards.length === 0) {
      const { job: id, duplicate } = await this.#connection.command(
        Streams.publishNamedJob,
        { ...this.#name, job },
        limits,
      );
      return { id, duplicate };
    }
    const hasId = Boolean(job.message.id?.length);
    if (!hasId) job.message.id = bytes(randomUUID());
    // The id of a job that was kept out is not stored, so a further transaction must not come after later calls.
    if (limits.place) limits.place.mayBeFollowed = !job.keepExisting;
    const step = { publishNamed: { stream: this.#name.stream, job } };
    const [published] = await this.#transact(
      { then: [step], jobIds: true },
      { ...limits, timeoutMs: Math.min(limits.timeoutMs, PUBLISH_MS_MAX) },
    );
    const { id, duplicate } = publishedJob(published as PublishedMessage);
    return { id, duplicate: duplicate && (hasId || job.keepExisting) };
  }

  #inOrder(message: NewMessage, options: CallOptions): Promise<PublishedMessage> {
    const name = message.key?.length ? message.key : message.subject;
    if (!name?.length) return this.#sendUnordered(message, options);
    const { keyspace, stream } = this.#name;
    const item = { message, deadline: performance.now() + this.#connection.timeoutOf(options), signal: options.signal };
    const send = (all: Waiting[], limits: TurnLimits) =>
      all.length === 1 ? [this.#sendOne(message, limits)] : this.#sendBatch(all, limits, "in order");
    const kind = ["publish", message.dueAtMs !== undefined, kindOfGuards(this.#guards)].join();
    return this.#connection.inOrder(
      { key: nameOf(keyspace, name, stream), item, bytes: sizeOf(message), kind, send },
      options,
    );
  }

  #sendUnordered(message: NewMessage, options: CallOptions): Promise<PublishedMessage> {
    const isPlain = this.#guards.length === 0 && message.dueAtMs === undefined;
    if (!isPlain || !this.#isUnpartitioned) return this.#sendOne(message, options);
    const { signal } = options;
    const timeoutMs = this.#connection.timeoutOf(options);
    const size = sizeOf(message);
    let batch = this.#unordered;
    const hasRoom = batch && batch.all.length < BATCH_CALLS_MAX && batch.bytes + size <= BATCH_BYTES_MAX;
    if (!batch || !hasRoom || batch.limits.signal !== signal || batch.limits.timeoutMs !== timeoutMs) {
      const all: Waiting[] = [];
      const limits = { signal, timeoutMs };
      const send = () => {
        if (this.#unordered?.all === all) this.#unordered = undefined;
        return all.length === 1 ? [this.#sendOne(message, limits)] : this.#sendBatch(all, limits, "at once");
      };
      batch = this.#unordered = { all, bytes: 0, limits, results: endOfTurn().then(send) };
    }
    batch.bytes += size;
    const index = batch.all.push({ message, deadline: performance.now() + timeoutMs, signal }) - 1;
    return batch.results.then((results) => results[index] as Promise<PublishedMessage>);
  }

  /** If the batch is refused, each message is sent alone, so that it gets its own result. */
  #sendBatch(all: Waiting[], limits: CallOptions, resend: "in order" | "at once"): Promise<PublishedMessage>[] {
    const began = performance.now();
    const untilFull: RepeatOptions = { ...limits, endsAt: (error) => error.cause === "stream_full" };
    const batch = this.#send(
      all.map((it) => it.message),
      untilFull,
    );
    const sendAlone = async ({ message, deadline, signal }: Waiting, refusal: unknown) => {
      if (!(refusal instanceof AtollError)) throw refusal;
      const isInDoubt = refusal.happened !== "no";
      const timeoutMs = Math.min(deadline, isInDoubt ? began + PUBLISH_MS_MAX : Infinity) - performance.now();
      // A temporary error has ended the batch only because its time was over.
      if (refusal.retry !== "never" && !untilFull.endsAt?.(refusal)) throw refusal;
      if (timeoutMs <= 0) {
        throw timedOut(`deadline passed after its batch was refused: ${refusal.message}`, isInDoubt ? "maybe" : "no");
      }
      try {
        return await this.#sendOne(message, { signal, timeoutMs });
      } catch (error) {
        throw isInDoubt ? withOutcome(error, refusal.happened) : error;
      }
    };
    let previous: Promise<unknown> = batch.catch(ignore);
    return all.map((waiting, index) => {
      const result = previous
        .then(() => batch)
        .then(
          (published) => published[index] as PublishedMessage,
          (refusal: unknown) => sendAlone(waiting, refusal),
        );
      if (resend === "in order") previous = result.catch(ignore);
      return result;
    });
  }

  async #sendOne(message: NewMessage, options: RepeatOptions): Promise<PublishedMessage> {
    return (await this.#send([message], options))[0] as PublishedMessage;
  }

  /** All messages have a due time, or none has. */
  async #send(messages: NewMessage[], options: RepeatOptions): Promise<PublishedMessage[]> {
    const { keyspace, stream } = this.#name;
    const { signal, place, endsAt } = options;
    const limits = { signal, place, endsAt, timeoutMs: Math.min(this.#connection.timeoutOf(options), PUBLISH_MS_MAX) };
    const jobIds = messages.some((it) => it.needsJobId);
    if (this.#guards.length === 0 && messages[0]?.dueAtMs === undefined) {
      return (await this.#connection.write(Streams.publish, { keyspace, stream, messages, jobIds }, limits)).messages;
    }
    const stepOf = (message: NewMessage): Fields<TxnStep> =>
      message.dueAtMs === undefined
        ? { publish: { stream, messages: [message] } }
        : { publishAt: { stream, message, dueAtMs: message.dueAtMs } };
    return this.#transact({ then: messages.map(stepOf), jobIds }, limits);
  }

  async #transact(
    { then, jobIds }: { then: Fields<TxnStep>[]; jobIds: boolean },
    limits: RepeatOptions & { timeoutMs: number },
  ): Promise<PublishedMessage[]> {
    const deadline = performance.now() + limits.timeoutMs;
    const parts = [{ keyspace: this.#name.keyspace, guards: this.#guards, then }];
    // The repeat of a transaction has no results. A further one finds the messages' ids, and returns their offsets.
    for (let isStored = false; ; isStored = true) {
      try {
        const { txn } = await this.#connection.command(Kv.transact, { parts, jobIds }, limits);
        if (txn?.results.length) return txn.results.map((it) => PublishedMessage.create(it.publish?.messages[0]));
      } catch (error) {
        throw isStored ? withOutcome(error, "yes") : error;
      }
      limits.timeoutMs = Math.max(1, deadline - performance.now());
    }
  }
}

/** @internal */
export function sizeOf({ body, id, key, subject, headers = [] }: NewMessage): number {
  const fields = [body, id, key, subject, ...headers.flatMap((it) => [it.name, it.value])];
  return fields.reduce((sum, it) => sum + (it?.length ?? 0), 0);
}
