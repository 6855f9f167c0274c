// The keys with the progress and the result of a job, as in docs/formats/job-outcomes.md.

import { bytes, type Data } from "./arguments.js";
import type { Delivery } from "./delivery.js";
import type { Stream } from "./stream.js";
import type { Transaction } from "./transaction.js";

/** @internal The outcome of a job that has the header `atoll-keep`. */
export class Outcome {
  readonly #stream: Stream<unknown>;
  readonly #name: Buffer;
  readonly #ttlMs: number;
  /** It tells the jobs of one name apart, and is larger for a later one. */
  readonly #order: string;

  static of(stream: Stream<unknown>, delivery: Delivery): Outcome | undefined {
    const [, ttlMs, name] = matchHeader(delivery, "atoll-keep", /^0*([1-9]\d*):(.+)$/s) ?? [];
    if (name === undefined) return undefined;
    // A job that has only copied the header must not write another job's outcome. A dead letter has lost its name.
    const isOwn = matchHeader(delivery, "atoll-job-name", /^.*$/s)?.[0] === name;
    const isRetried = delivery.wire.message?.headers.at(-1)?.name.toString() === "atoll-redriven-for";
    if (!isOwn && !isRetried) return undefined;
    return new Outcome(stream, delivery, Buffer.from(name, "latin1"), Math.min(Number(ttlMs), Number.MAX_SAFE_INTEGER));
  }

  private constructor(stream: Stream<unknown>, { appendedAt, offset }: Delivery, name: Buffer, ttlMs: number) {
    this.#stream = stream;
    this.#name = name;
    this.#ttlMs = ttlMs;
    this.#order = `${String(appendedAt.getTime()).padStart(15, "0")}.${String(offset).padStart(20, "0")}`;
  }

  async putProgress(progress: string): Promise<void> {
    await this.#stream.keyspace.put(this.#key("progress"), `${this.#order}\n${progress}`, { ttlMs: this.#ttlMs });
  }

  /** Writes the result or the error, unless a later job of the same name has ended. */
  async record(tx: Transaction, state: "done" | "failed", value: string): Promise<void> {
    const { keyspace } = this.#stream.name;
    const key = this.#key("result");
    const storedOrder = (await tx.get(keyspace, key))?.toString("latin1", 0, this.#order.length) ?? "";
    if (storedOrder <= this.#order) tx.put(keyspace, key, `${this.#order} ${state}\n${value}`, { ttlMs: this.#ttlMs });
  }

  #key(last: string): Buffer {
    return keyOf(this.#stream.name.stream, ".outcome/", this.#name, "/", last);
  }
}

/** @internal Names in headers can be any bytes, so the match has one character for each byte. */
export function matchHeader(delivery: Delivery, name: string, pattern: RegExp): RegExpExecArray | null {
  if (delivery.headers[name] === undefined) return null;
  const header = delivery.wire.message?.headers.findLast((it) => it.name.toString() === name);
  return pattern.exec(header?.value.toString("latin1") ?? "");
}

/** @internal */
export function keyOf(...parts: Data[]): Buffer {
  return Buffer.concat(parts.map(bytes));
}
