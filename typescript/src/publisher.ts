import { randomUUID } from "node:crypto";

import { bytes } from "./arguments.js";
import type { CallOptions, Connection, RepeatOptions } from "./connection.js";
import { AtollError, withOutcome } from "./errors.js";
import type { Guard, TxnStep } from "./generated/atoll/v1/atoll.js";
import { type NewStreamMessage, PublishedMessage } from "./generated/atoll/v1/streams.js";
import { type Fields, Kv, Streams } from "./methods.js";
import type { StreamName } from "./stream.js";
import { ignore } from "./waiting.js";

/** A stream knows an id for two minutes, so a later repeat could store the message twice. */
const PUBLISH_MS_MAX = 100_000;

type NewMessage = Fields<NewStreamMessage> & { dueAtMs?: bigint };

/** @internal Publishes each message once, and those of one key in order. */
export class Publisher {
  readonly #connection: Connection;
  readonly #name: StreamName;
  readonly #guards: Guard[];

  constructor(connection: Connection, name: StreamName, guards: Guard[]) {
    this.#connection = connection;
    this.#name = name;
    this.#guards = guards;
  }

  async publish(message: NewMessage, options: CallOptions) {
    const hasId = Boolean(message.id?.length);
    if (!hasId) message.id = bytes(randomUUID());
    const { offset, partition, duplicate } = await this.#inOrder(message, options);
    return { offset, partition, duplicate: duplicate && hasId };
  }

  #inOrder(message: NewMessage, options: CallOptions): Promise<PublishedMessage> {
    const send = (limits: CallOptions) => this.#sendOne(message, limits);
    const name = [message.key, message.subject].find((it) => it?.length);
    if (!name) return send(options);
    const key = [this.#name.keyspace, this.#name.stream, name];
    if (this.#guards.length > 0 || message.dueAtMs !== undefined)
      return this.#connection.inOrder({ key }, options, send);
    const turn = { key, kind: "publish", item: message, bytes: sizeOf(message) };
    return this.#connection.inBatch(turn, options, (all, limits) =>
      all.length === 1 ? [send(limits)] : this.#sendBatch(all, limits, options),
    );
  }

  /** If the batch is refused, its messages are sent one at a time, so that each gets its own result. */
  #sendBatch(messages: NewMessage[], limits: CallOptions, options: CallOptions): Promise<PublishedMessage>[] {
    const began = performance.now();
    let deadline = began + this.#connection.timeoutOf(limits);
    const untilFull: RepeatOptions = { ...this.#capped(limits), endsAt: (error) => error.cause === "stream_full" };
    const batch = this.#connection.write(Streams.publish, { ...this.#name, messages }, untilFull);
    const sendAlone = async (message: NewMessage, refusal: unknown) => {
      if (!(refusal instanceof AtollError)) throw refusal;
      const isInDoubt = refusal.happened !== "no";
      const timeoutMs = Math.min(deadline, isInDoubt ? began + PUBLISH_MS_MAX : Infinity) - performance.now();
      if (timeoutMs <= 0) throw refusal;
      try {
        const published = await this.#sendOne(message, { signal: limits.signal, timeoutMs });
        if (options.timeoutMs === undefined) deadline = performance.now() + this.#connection.timeoutOf();
        return published;
      } catch (error) {
        // A temporary error has used up the time of the later messages too.
        if (error instanceof AtollError && error.retry !== "never") deadline = 0;
        throw isInDoubt ? withOutcome(error, "maybe") : error;
      }
    };
    let previous: Promise<unknown> = batch.catch(ignore);
    return messages.map((message, index) => {
      const result = previous
        .then(() => batch)
        .then(
          (response) => PublishedMessage.create(response.messages[index]),
          (refusal: unknown) => sendAlone(message, refusal),
        );
      previous = result.catch(ignore);
      return result;
    });
  }

  async #sendOne(message: NewMessage, options: CallOptions): Promise<PublishedMessage> {
    const { dueAtMs } = message;
    if (dueAtMs !== undefined)
      return this.#transact({ publishAt: { stream: this.#name.stream, message, dueAtMs } }, options);
    const publish = { ...this.#name, messages: [message] };
    if (this.#guards.length > 0) return this.#transact({ publish }, options);
    const response = await this.#connection.write(Streams.publish, publish, this.#capped(options));
    return PublishedMessage.create(response.messages[0]);
  }

  async #transact(step: Fields<TxnStep>, options: CallOptions): Promise<PublishedMessage> {
    const limits = this.#capped(options);
    const deadline = performance.now() + limits.timeoutMs;
    const parts = [{ keyspace: this.#name.keyspace, guards: this.#guards, then: [step] }];
    // The repeat of a transaction has no results. A further one finds the message's id, and returns its offset.
    for (let isStored = false; ; isStored = true) {
      try {
        const { txn } = await this.#connection.command(Kv.transact, { parts }, limits);
        const published = txn?.results[0]?.publish?.messages[0];
        if (published) return published;
      } catch (error) {
        throw isStored ? withOutcome(error, "yes") : error;
      }
      limits.timeoutMs = Math.max(1, deadline - performance.now());
    }
  }

  #capped(options: CallOptions) {
    return { signal: options.signal, timeoutMs: Math.min(this.#connection.timeoutOf(options), PUBLISH_MS_MAX) };
  }
}

function sizeOf({ body, id, key, subject, headers = [] }: NewMessage): number {
  const fields = [body, id, key, subject, ...headers.flatMap((it) => [it.name, it.value])];
  return fields.reduce((sum, it) => sum + (it?.length ?? 0), 0);
}
