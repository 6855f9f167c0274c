// Keeps the calls on one key in the order in which they began.
//
// A node serves concurrent calls in any order, and a retry may go to another node. So a call is sent
// when the earlier calls on its key have ended. So that steady calls don't fall behind, those that
// have waited go together:
//
// - Consecutive calls of one kind form a batch, such as one request with many messages.
// - In a stream of calls, a call follows the one before it in the same message, and the node keeps
//   their order.
// - Reads don't wait for reads.
// - A read that has lost its response moves behind the writes that have followed it.

import type { SharedCall } from "./call-stream.js";
import { AtollError, timedOut } from "./errors.js";
import type { Guard } from "./generated/atoll/v1/atoll.js";
import { Condition, within } from "./waiting.js";

export const BATCH_CALLS_MAX = 256;
export const BATCH_BYTES_MAX = 256 << 10;
/** A batch costs a round trip, and a call that follows another costs a commit. So a longer run is a batch. */
const RUN_CALLS_MAX = 32;
/** The calls of one key that have not ended. */
const CALLS_MAX = 100_000;
const BYTES_MAX = 256 << 20;
/** A call whose deadline is so close to that of its batch waits for the batch's own error. */
const DEADLINE_SLACK_MS = 20;

export interface Turn<Item, R> {
  /** From {@link nameOf}. */
  key: string;
  item: Item;
  bytes: number;
  isRead?: boolean;
  /** Consecutive calls of one kind may form a batch. */
  kind?: string;
  /** Replaces that rule: whether a batch that begins with this call takes one of that kind. */
  takes?: (kind: string) => boolean;
  /** Sends a batch, which may be one call. Returns the result of each. */
  send: (items: Item[], limits: TurnLimits) => Promise<R>[];
}

export interface TurnLimits {
  timeoutMs: number;
  signal: AbortSignal | undefined;
  /** Without it, the call must be the first of its key. */
  place?: Place;
  batch?: Batch;
}

export interface Batch {
  /** The limits of each of its calls. */
  limits: Limits[];
  /** The batches of a key share it, until no call waits for that key. */
  accepted: Queue["accepted"];
}

export interface Limits {
  deadline: number;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

/** The calls of one key. */
interface Queue {
  last: Place | undefined;
  calls: number;
  bytes: number;
  /** The largest value of a batch that the cluster has accepted. */
  accepted: { valueBytes: number };
}

/** A call in the order of its key. */
export class Place {
  previous: Place | undefined;
  next: Place | undefined;
  /** Whether it can still get its result after the later calls have taken effect. */
  mayBeFollowed = true;
  /** The response to its command, which has the revision of a write. */
  response: Promise<unknown> | undefined;
  /** The writes that a read has given way to. */
  overtakenBy: Place[] | undefined;
  hasBegun = false;
  /** Whether it has begun before the earlier calls have ended. */
  follows = false;
  /** Its result, once the batch of an earlier call has taken it along. */
  batched: { result: Promise<unknown>; deadline: number; signal: AbortSignal | undefined } | undefined;
  readonly turn: Turn<unknown, unknown>;
  readonly limits: Limits;
  readonly #queue: Queue;
  #isFree = false;
  #attempt: SharedCall | undefined;
  /** The calls that follow each other in the message of its last attempt, unless it was alone there. */
  #chain: Place[] | undefined;
  #changed: Condition | undefined;

  constructor(queue: Queue, turn: Turn<unknown, unknown>, limits: Limits) {
    this.#queue = queue;
    this.turn = turn;
    this.limits = limits;
    this.#insertAfter(queue.last);
  }

  /** The attempt behind which a request of this size can be sent now. */
  attemptToFollow(bytes: number): SharedCall | undefined {
    const attempt = this.previous && this.previous.#attempt;
    return attempt?.stream.accepts(bytes, attempt) ? attempt : undefined;
  }

  /** Whether it is a write that waits for more of its kind, unless a call of another kind comes soon. */
  waitsForBatch(): boolean {
    if (this.turn.isRead || !this.previous || !takes(this.previous.turn, this.turn)) return false;
    let { next } = this;
    for (let left = RUN_CALLS_MAX; left > 0 && next; left--, next = next.next) {
      if (!takes(this.turn, next.turn)) return false;
    }
    return true;
  }

  /** Whether the call can be sent on its own. */
  isFree(): boolean {
    const { previous } = this;
    if (!this.#isFree && (!previous || (this.turn.isRead && previous.turn.isRead && previous.#isFree))) {
      this.#isFree = true;
      if (this.turn.isRead) this.next?.wake();
    }
    return this.#isFree;
  }

  /** Waits until the earlier calls have changed. */
  async wait(deadline: number, signal: AbortSignal | undefined): Promise<void> {
    await (this.#changed ??= new Condition()).wait(deadline - performance.now(), signal);
    if (performance.now() >= deadline) {
      throw timedOut(`the call has waited ${this.limits.timeoutMs} ms for earlier calls on its key`);
    }
  }

  /** An attempt has begun, behind that of the previous call if `after` is given. */
  onAttempt(after: SharedCall | undefined): void {
    const { previous } = this;
    this.#chain = after && previous ? (previous.#chain ??= [previous]) : undefined;
    this.#chain?.push(this);
  }

  /**
   * The last attempt has no response. If it is a read that writes have followed, a repeat could see their
   * effects. It then moves behind them, since they must end to tell their revisions, and returns true.
   */
  giveWay(): boolean {
    if (!this.turn.isRead) return false;
    // The attempt may still be running, so no write may follow its repeat.
    this.mayBeFollowed = false;
    // Nor may a write follow the attempt if that is still unsent, since the repeat runs beside it.
    this.#attempt = undefined;
    const followers = this.#chain?.slice(this.#chain.indexOf(this) + 1) ?? [];
    const writes = followers.filter((it) => !it.turn.isRead);
    if (writes.length === 0) return false;
    this.overtakenBy = writes;
    let last: Place | undefined;
    for (let it = this.next; it?.hasBegun; it = it.next) {
      if (writes.includes(it)) last = it;
    }
    if (!last) return true;
    this.remove();
    this.#insertAfter(last);
    this.#isFree = false;
    return true;
  }

  /** Lets the next call follow this attempt, if that comes after all earlier calls. */
  offer(attempt: SharedCall): void {
    if (!this.mayBeFollowed || (this.previous && attempt.depth === 1)) return;
    this.#attempt = attempt;
    this.next?.wake();
  }

  wake(): void {
    this.#changed?.notifyAll();
  }

  remove(): void {
    const { previous, next } = this;
    if (previous) previous.next = next;
    if (next) next.previous = previous;
    else this.#queue.last = previous;
    this.#queue.calls--;
    this.#queue.bytes -= this.turn.bytes;
    this.previous = this.next = undefined;
    next?.wake();
  }

  #insertAfter(previous: Place | undefined): void {
    this.previous = previous;
    this.next = previous?.next;
    if (previous) previous.next = this;
    if (this.next) this.next.previous = this;
    else this.#queue.last = this;
    this.#queue.calls++;
    this.#queue.bytes += this.turn.bytes;
  }
}

export class KeyOrder {
  readonly #queues = new Map<string, Queue>();

  async run<Item, R>(turn: Turn<Item, R>, timeoutMs: number, signal: AbortSignal | undefined): Promise<R> {
    const queue = this.#queues.get(turn.key) ?? { last: undefined, calls: 0, bytes: 0, accepted: { valueBytes: 0 } };
    checkRoom(queue, turn.bytes);
    this.#queues.set(turn.key, queue);
    const deadline = performance.now() + timeoutMs;
    const place = new Place(queue, turn as Turn<unknown, unknown>, { deadline, timeoutMs, signal });
    try {
      while (!place.batched && !place.isFree() && (!place.attemptToFollow(turn.bytes) || place.waitsForBatch())) {
        await place.wait(deadline, signal);
      }
    } catch (error) {
      // A call that an earlier batch has taken may have happened.
      if (!place.batched) {
        this.#remove(place, queue);
        throw error;
      }
    }
    if (place.batched) return resultInBatch(place) as Promise<R>;
    place.hasBegun = true;
    place.follows = !place.isFree();
    // Writes are batched only by the first call, since a batch may need several requests.
    const others = turn.isRead || !place.follows ? takeBatch(place) : [];
    if (others.length > 0) return this.#sendBatch(place, others, queue) as Promise<R>;
    try {
      const leftMs = Math.max(1, Math.round(deadline - performance.now()));
      return await (turn.send([turn.item], { timeoutMs: leftMs, signal, place })[0] as Promise<R>);
    } finally {
      this.#remove(place, queue);
    }
  }

  /** A batch lasts until its last deadline, and its first call keeps the place until then. */
  #sendBatch(first: Place, others: Place[], queue: Queue): Promise<unknown> {
    const all = [first, ...others];
    const deadline = Math.max(...all.map((it) => it.limits.deadline));
    const signal = all.every((it) => it.limits.signal === first.limits.signal) ? first.limits.signal : undefined;
    const timeoutMs = Math.max(1, Math.round(deadline - performance.now()));
    const items = all.map((it) => it.turn.item);
    const batch = { limits: all.map((it) => it.limits), accepted: queue.accepted };
    const results = first.turn.send(items, { timeoutMs, signal, place: first.turn.isRead ? first : undefined, batch });
    all.forEach((place, index) => (place.batched = { result: results[index] as Promise<unknown>, deadline, signal }));
    others.forEach((place) => place.wake());
    void Promise.allSettled(results).then(() => this.#remove(first, queue));
    return resultInBatch(first);
  }

  #remove(place: Place, queue: Queue): void {
    place.remove();
    if (!queue.last) this.#queues.delete(place.turn.key);
  }
}

/** Names a key of a keyspace, or of one of its streams. */
export function nameOf(keyspace: string, key: Buffer, stream?: Buffer): string {
  const scope = stream ? `${stream.length}:${stream.toString("latin1")}` : "";
  return `${keyspace || "default"}\0${scope}\0${key.toString("latin1")}`;
}

/** Only calls with the same guards can form a batch. */
export function kindOfGuards(guards: Guard[]): string {
  return guards.map((it) => `${it.keyspace} ${it.keyspaceId} ${it.lock.toString("hex")} ${it.token}`).join();
}

function checkRoom({ calls, bytes }: Queue, added: number): void {
  if (calls < CALLS_MAX && (calls === 0 || bytes + added <= BYTES_MAX)) return;
  const message = `call refused: ${calls} calls with ${bytes} bytes wait for its key, limit ${CALLS_MAX} calls and ${BYTES_MAX} bytes`;
  throw AtollError.from({ code: "overloaded", message, retry: "now" });
}

function takes(first: Turn<unknown, unknown>, { kind }: Turn<unknown, unknown>): boolean {
  return kind !== undefined && first.kind !== undefined && (first.takes?.(kind) ?? kind === first.kind);
}

/** Takes the calls that can join `first` out of the order. */
function takeBatch(first: Place): Place[] {
  const others: Place[] = [];
  if (!first.next) return others;
  const now = performance.now();
  let { bytes } = first.turn;
  for (let it = first.next as Place | undefined; it && takes(first.turn, it.turn); it = first.next) {
    bytes += it.turn.bytes;
    const isOver = it.limits.deadline <= now || it.limits.signal?.aborted;
    if (isOver || it.hasBegun || others.length + 1 >= BATCH_CALLS_MAX || bytes > BATCH_BYTES_MAX) break;
    others.push(it);
    it.remove();
  }
  return others;
}

/** Returns a call's result, unless its own timeout or signal ends it before its batch. */
async function resultInBatch({ batched, limits, turn }: Place): Promise<unknown> {
  const { result, deadline, signal } = batched as NonNullable<Place["batched"]>;
  const endsEarlier = limits.deadline + DEADLINE_SLACK_MS < deadline;
  if (!endsEarlier && limits.signal === signal) return result;
  const leftMs = endsEarlier ? limits.deadline - performance.now() : Infinity;
  const settled = result.then(() => true);
  if (await within(settled, leftMs, limits.signal)) return result;
  throw timedOut(`the call has got no response within ${limits.timeoutMs} ms`, turn.isRead ? "no" : "maybe");
}
