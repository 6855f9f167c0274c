// Keeps the calls on one key in the order in which they began.
//
// A node serves concurrent calls in any order, and a retry may go to another node. So a call is sent
// only after the earlier calls on its key have ended. Consecutive reads are sent together,
// and so are the writes of a batch.

import { timedOut } from "./errors.js";
import { Condition } from "./waiting.js";

const BATCH_CALLS_MAX = 256;
const BATCH_BYTES_MAX = 256 << 10;
/** The calls of a batch share the deadline of the first, so they must begin at about the same time. */
const BATCH_OPEN_MS = 20;

export interface Turn {
  /** The keyspace, the stream if there is one, and the key. */
  key: (string | Buffer)[];
  isRead?: boolean;
}

/** A call that may share its turn with the calls of the same `kind` that directly follow it. */
export interface BatchTurn<Item> extends Turn {
  kind: string;
  item: Item;
  bytes: number;
}

interface Batch {
  kind: string;
  limits: Limits;
  items: unknown[];
  bytes: number;
  closesAt: number;
  results: Promise<Promise<unknown>[]>;
}

interface Limits {
  timeoutMs: number;
  signal: AbortSignal | undefined;
  /** The timeout counts from the last success of an earlier call, so that a long burst does not fail. */
  restarts: boolean;
}

interface Call {
  isRead: boolean;
  started?: Condition;
}

class Queue {
  readonly waiting = new Set<Call>();
  readonly running = new Set<Call>();
  succeededAt = 0;
  /** The last call, if it is a batch. */
  batch: Batch | undefined;

  advance(): void {
    for (const call of this.waiting) {
      const [other] = this.running;
      if (other && !(other.isRead && call.isRead)) return;
      this.waiting.delete(call);
      this.running.add(call);
      call.started?.notifyAll();
    }
  }
}

export class KeyOrder {
  readonly #queues = new Map<string, Queue>();

  /** As `run`. `send` gets the items of a batch, and returns a result for each. */
  async runBatched<Item, R>(
    turn: BatchTurn<Item>,
    limits: Limits,
    send: (items: Item[], timeoutMs: number) => Promise<R>[],
  ): Promise<R> {
    const queue = this.#queues.get(nameOf(turn.key));
    if (queue?.batch && fits(queue.batch, turn, limits)) {
      const index = queue.batch.items.push(turn.item) - 1;
      queue.batch.bytes += turn.bytes;
      return (await queue.batch.results)[index] as Promise<R>;
    }
    const items = [turn.item];
    const results = new Promise<Promise<R>[]>((resolve, reject) => {
      const close = () => {
        if (queue?.batch?.items === items) queue.batch = undefined;
      };
      const sendAll = async (timeoutMs: number) => {
        close();
        const sent = send(items, timeoutMs);
        resolve(sent);
        await Promise.allSettled(sent);
        return Promise.any(sent);
      };
      this.run(turn, limits, sendAll).finally(close).catch(reject);
    });
    const closesAt = performance.now() + BATCH_OPEN_MS;
    // Without earlier calls, the item was sent at once.
    if (queue) queue.batch = { kind: turn.kind, limits, items, bytes: turn.bytes, closesAt, results };
    return (await results)[0] as Promise<R>;
  }

  /** Calls `send` with the time that is left. */
  async run<R>({ key, isRead = false }: Turn, limits: Limits, send: (timeoutMs: number) => Promise<R>): Promise<R> {
    const name = nameOf(key);
    const queue = this.#queues.get(name) ?? new Queue();
    this.#queues.set(name, queue);
    const call: Call = { isRead };
    const began = performance.now();
    let leftMs = limits.timeoutMs;
    queue.batch = undefined;
    queue.waiting.add(call);
    queue.advance();
    try {
      while (queue.waiting.has(call)) {
        await (call.started ??= new Condition()).wait(leftMs, limits.signal);
        const from = limits.restarts ? Math.max(began, queue.succeededAt) : began;
        leftMs = Math.floor(from + limits.timeoutMs - performance.now());
        if (leftMs <= 0) throw timedOut(`the call has waited ${limits.timeoutMs} ms for earlier calls on its key`);
      }
      const result = await send(leftMs);
      queue.succeededAt = performance.now();
      return result;
    } finally {
      queue.waiting.delete(call);
      queue.running.delete(call);
      queue.advance();
      if (queue.running.size === 0) this.#queues.delete(name);
    }
  }
}

function fits(batch: Batch, turn: BatchTurn<unknown>, limits: Limits): boolean {
  const hasRoom = batch.items.length < BATCH_CALLS_MAX && batch.bytes + turn.bytes <= BATCH_BYTES_MAX;
  const hasSameLimits = (["signal", "timeoutMs", "restarts"] as const).every((it) => batch.limits[it] === limits[it]);
  return batch.kind === turn.kind && hasRoom && hasSameLimits && performance.now() < batch.closesAt;
}

function nameOf(key: Turn["key"]): string {
  return JSON.stringify(key.map((it) => (Buffer.isBuffer(it) ? it.toString("latin1") : it || "default")));
}
