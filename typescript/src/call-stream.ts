// Sends unary calls as the messages of one stream, `Calls.Open`.
//
// grpc-js needs far more time for a call than for a message. The calls of one turn of the event loop
// share a message. A stream takes calls only after the node has answered an empty message, which
// shows that all proxies on the way stream in both directions.
//
// To a proxy the stream is one request. Proxies limit the size and the duration of a request, and cut
// it at that limit with all calls in progress. So a stream asks for a successor long before that.

import { clearTimeout, setImmediate, setTimeout } from "node:timers";

import * as grpc from "@grpc/grpc-js";

import { AtollError, errorOfFailure, withOutcome } from "./errors.js";
import { CallsRequest, CallsResponse, type UnaryCall, type UnaryReply } from "./generated/atoll/v1/calls.js";
import { Calls, encode } from "./methods.js";
import { endOfTurn, ignore, onAbort, TIMER_MS_MAX } from "./waiting.js";

/** An open stream keeps the process alive, so it ends after this time without a call. */
export const IDLE_MS = 200;
const OPEN_MS_MAX = 2000;
/** Half of what a node accepts, which also counts the calls that were given up. */
const CALLS_MAX = 512;
const CALL_BYTES_MAX = 256 << 10;
/** nginx by default cuts a request after 1 MiB. That is also what a node accepts in one message. */
const STREAM_BYTES_MAX = 1000 << 10;
/** What a call adds to its request at most: the name of its method, its numbers, and its cancel. */
const CALL_OVERHEAD_BYTES = 96;
/** Traefik by default cuts a request after 60 s. Calls that wait need their time after this, too. */
const STREAM_MS = 5000;
/** nginx and HAProxy by default let a request have 64 KiB on the way. */
const WINDOW_BYTES = 48 << 10;
/** After a write has waited for its window, streams keep to `WINDOW_BYTES` for this time. */
const NARROW_MS = 10_000;
/** A write that has room in its window ends within so many turns of the event loop, however busy that is. */
const WRITE_TURNS_MAX = 3;
/** After a failure, the rest of a chain is sent again. */
const CHAIN_CALLS_MAX = 128;

/** The error of a call that has not begun, because the call that it follows has failed. */
export const SKIPPED = AtollError.from({
  code: "unreachable",
  message: "the call was not sent, because an earlier call on its key has failed",
  retry: "now",
});

export interface Attempt {
  path: string;
  metadata: grpc.Metadata;
  /** For a streaming call: how long it may wait for a response. It may change during the call. */
  timeoutMs: number;
  signal: AbortSignal | undefined;
  /** The node begins this call when that one has succeeded. */
  after?: SharedCall;
  /** It is sent alone, unless it follows another. Behind a proxy, it can then reach another node. */
  isRepeat?: boolean;
  /** It is sent alone, because its response may be large. */
  isLarge?: boolean;
  /** Gets the first response of a watch in a stream. */
  onEarlyResponse?: (response: Buffer) => void;
  /** Gets the id of the node's cluster, if the call asks for it and is sent alone. */
  onCluster?: (id: string) => void;
  /** Ends a unary call. It is set when the call begins. */
  cancel?: () => void;
  /** It is set if the call goes into a stream. */
  shared?: SharedCall;
}

/** An attempt in a stream. */
export interface SharedCall {
  readonly stream: CallStream;
  readonly id: number;
  /** Its position in its chain, from 1. */
  readonly depth: number;
  /** The calls of a chain share it. */
  readonly chain: { repliedAt: number };
  /** It is not sent yet, and no other call follows it. */
  isLast: boolean;
  readonly resolve: (response: Buffer) => void;
  readonly onEarlyResponse: Attempt["onEarlyResponse"];
  readonly reject: (error: unknown) => void;
  readonly bytes: number;
  readonly timeoutMs: number;
  readonly deadline: number;
  readonly stopListening: () => void;
}

/** What a stream tells its endpoint. */
export interface StreamOwner {
  onResponse(): void;
  /** Whether calls outside this stream wait for their responses. More calls may wait for those. */
  isBusy(): boolean;
  /** Returns the error of calls that have got no reply. */
  errorOf(status: Partial<grpc.StatusObject>, timeoutMs?: number): AtollError;
  onOpen(stream: CallStream): void;
  /** It needs a successor, and takes calls until that is open or its own room is used up. */
  onDue(stream: CallStream): void;
  /** It takes no further calls. */
  onRetire(stream: CallStream): void;
  /** It is retired, and its last call has ended. */
  onEnd(stream: CallStream): void;
  /** The streams to a node share it, since they take the same way. */
  readonly window: { narrowUntil: number };
}

export class CallStream {
  readonly metadata: grpc.Metadata;
  hasOpened = false;
  /** Nodes of 0.5.0 refuse them. */
  takesWatches = true;
  /** It has ended because it had no calls. */
  wasIdle = false;
  /** When it opened or a call last succeeded, by `performance.now()`. */
  succeededAt = -Infinity;
  readonly #call: ReturnType<grpc.ChannelInterface["createCall"]>;
  readonly #owner: StreamOwner;
  readonly #awaited = new Map<number, SharedCall>();
  #unsent: CallsRequest = { calls: [], cancels: [] };
  /** The bytes of all calls that it has taken. */
  #bytes = 0;
  #awaitedBytes = 0;
  #lastId = 0;
  /** The id of the last call that was written. */
  #sentId = 0;
  #isScheduled = false;
  /** The request that is being written. */
  #writing: CallsRequest | undefined;
  #isRetired = false;
  #timer: NodeJS.Timeout;
  readonly #ageTimer = setTimeout(() => this.#owner.onDue(this), STREAM_MS).unref();
  /** One timer serves the deadlines of all calls. It ends at the first of them, or earlier. */
  #expiry: { at: number; timer: NodeJS.Timeout } | undefined;

  constructor(channel: grpc.ChannelInterface, metadata: grpc.Metadata, owner: StreamOwner) {
    this.metadata = metadata;
    this.#owner = owner;
    this.#call = channel.createCall(Calls.open.path, Infinity, null, null, null);
    this.#call.start(metadata, {
      onReceiveMetadata: ignore,
      onReceiveMessage: (message: Buffer) => this.#onMessage(message),
      onReceiveStatus: (status) => this.#onEnd(status),
    });
    this.#call.startRead();
    this.#call.sendMessageWithContext({}, Buffer.alloc(0));
    this.#timer = setTimeout(() => this.retire(), OPEN_MS_MAX).unref();
  }

  /** Calls that wait for other clients leave half of the room to those that they may be waiting for. */
  get takesWaitingCalls(): boolean {
    return this.#awaited.size < CALLS_MAX / 2;
  }

  /** Whether it takes a request of this size now, behind `after` if that is given. */
  accepts(bytes: number, after?: SharedCall): boolean {
    if (!this.hasOpened || this.#isRetired || this.#awaited.size >= CALLS_MAX) return false;
    if (this.#unsent.calls.length >= CALLS_MAX) return false;
    if (bytes > CALL_BYTES_MAX || this.#bytes + bytes + CALL_OVERHEAD_BYTES > STREAM_BYTES_MAX) return false;
    // In a narrow window the call would delay all later ones. Alone, it has a window of its own.
    if (this.#awaitedBytes + bytes > WINDOW_BYTES && performance.now() < this.#owner.window.narrowUntil) return false;
    return (
      !after || (after.stream === this && after.isLast && after.id > this.#sentId && after.depth < CHAIN_CALLS_MAX)
    );
  }

  call(attempt: Attempt, request: Buffer): Promise<Buffer> {
    const { path: method, signal, after } = attempt;
    const timeoutMs = Math.min(Math.max(attempt.timeoutMs, 1), TIMER_MS_MAX);
    const id = ++this.#lastId;
    const call: UnaryCall = { id: BigInt(id), method, request, timeoutMs, after: BigInt(after?.id ?? 0) };
    if (after) after.isLast = false;
    this.#unsent.calls.push(call);
    const bytes = request.length + CALL_OVERHEAD_BYTES;
    this.#bytes += bytes;
    this.#awaitedBytes += bytes;
    if (this.#bytes > STREAM_BYTES_MAX / 2) this.#owner.onDue(this);
    this.#sendSoon();
    return new Promise((resolve, reject) => {
      attempt.cancel = () => {
        if (!this.#awaited.has(id)) return;
        this.#unsent.cancels.push(call.id);
        this.#sendSoon();
        this.#take(id)?.reject(signal?.reason);
      };
      const deadline = performance.now() + timeoutMs;
      this.#expireBy(deadline);
      const stopListening = onAbort(signal, attempt.cancel);
      const depth = (after?.depth ?? 0) + 1;
      const chain = after?.chain ?? { repliedAt: -Infinity };
      attempt.shared = {
        stream: this,
        id,
        depth,
        chain,
        isLast: true,
        resolve,
        onEarlyResponse: attempt.onEarlyResponse,
        reject,
        bytes,
        timeoutMs,
        deadline,
        stopListening,
      };
      this.#awaited.set(id, attempt.shared);
    });
  }

  /** Takes no further calls, and ends when those in progress have ended. */
  retire(): void {
    if (!this.#isRetired) {
      this.#isRetired = true;
      this.#owner.onRetire(this);
    }
    clearTimeout(this.#timer);
    clearTimeout(this.#ageTimer);
    if (this.#awaited.size > 0) return;
    this.#owner.onEnd(this);
    clearTimeout(this.#expiry?.timer);
    this.#call.cancelWithStatus(grpc.status.CANCELLED, "no longer needed");
  }

  #expireBy(at: number): void {
    if (this.#expiry && this.#expiry.at <= at) return;
    clearTimeout(this.#expiry?.timer);
    this.#expiry = { at, timer: setTimeout(() => this.#expire(), Math.max(1, Math.ceil(at - performance.now()))) };
  }

  #expire(): void {
    this.#expiry = undefined;
    const now = performance.now();
    for (const { id, timeoutMs, deadline } of this.#awaited.values()) {
      if (deadline > now) {
        this.#expireBy(deadline);
      } else {
        this.#take(id)?.reject(this.#owner.errorOf({ code: grpc.status.DEADLINE_EXCEEDED }, timeoutMs));
      }
    }
  }

  #sendSoon(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    setImmediate(() => {
      this.#isScheduled = false;
      this.#send();
    });
  }

  /** grpc-js takes one message at a time. */
  #send(): void {
    const request = this.#unsent;
    if (this.#writing || request.calls.length + request.cancels.length === 0) return;
    if (this.#isRetired && this.#awaited.size === 0) return;
    this.#writing = request;
    this.#unsent = { calls: [], cancels: [] };
    this.#sentId = this.#lastId;
    const callback = () => {
      this.#writing = undefined;
      if (!this.#isScheduled) this.#send();
    };
    this.#call.sendMessageWithContext({ callback }, encode(CallsRequest, request));
    if (this.#awaitedBytes > WINDOW_BYTES) this.#watchWrite(request, WRITE_TURNS_MAX);
  }

  /** grpc-js does not tell the size of the window. A write that has to wait shows that it is narrow. */
  #watchWrite(request: CallsRequest, turnsLeft: number): void {
    if (this.#writing !== request) return;
    if (turnsLeft > 0) setImmediate(() => this.#watchWrite(request, turnsLeft - 1));
    else this.#owner.window.narrowUntil = performance.now() + NARROW_MS;
  }

  #onMessage(message: Buffer): void {
    this.#owner.onResponse();
    const now = performance.now();
    if (!this.hasOpened && !this.#isRetired) {
      this.hasOpened = true;
      this.succeededAt = now;
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => this.#endIfIdle(), IDLE_MS).unref();
      this.#owner.onOpen(this);
    }
    for (const reply of CallsResponse.decode(message).replies) this.#onReply(reply, now);
    this.#call.startRead();
    // The calls that follow from these replies need not wait for the event loop. Acks take one turn themselves.
    void endOfTurn()
      .then(endOfTurn)
      .then(() => this.#send());
  }

  #onReply({ id, response, failure, hasMore }: UnaryReply, now: number): void {
    if (hasMore) return this.#awaited.get(Number(id))?.onEarlyResponse?.(response as Buffer);
    const call = this.#take(Number(id));
    if (call) call.chain.repliedAt = now;
    if (response) this.succeededAt = now;
    if (response) call?.resolve(response);
    else call?.reject(failure ? errorOfFailure(failure) : SKIPPED);
  }

  #onEnd(status: grpc.StatusObject): void {
    this.retire();
    if (this.#awaited.size === 0) return;
    const error = this.#owner.errorOf(status);
    for (const id of [...this.#awaited.keys()]) {
      // The stream may have been refused for a reason of its own, so each call is repeated alone.
      const code = error.retry === "never" ? "indeterminate" : error.code;
      const broken = AtollError.from({ code, message: error.message, retry: "now" });
      this.#take(id)?.reject(withOutcome(broken, id <= this.#sentId ? "maybe" : "no"));
    }
  }

  #take(id: number): SharedCall | undefined {
    const call = this.#awaited.get(id);
    if (!call) return undefined;
    this.#awaited.delete(id);
    this.#awaitedBytes -= call.bytes;
    call.stopListening();
    if (this.#awaited.size === 0) {
      if (this.#isRetired) this.retire();
      else this.#timer.refresh();
    }
    return call;
  }

  #endIfIdle(): void {
    if (this.#awaited.size > 0) return;
    this.wasIdle = !this.#owner.isBusy();
    if (this.wasIdle) this.retire();
    else this.#timer.refresh();
  }
}
