// Decides when the calls to a node go into a stream.
//
// A stream is opened once calls come in quick succession. Until it is open, and with proxies that
// can't stream, each call is sent alone.
//
// A stream that is due takes calls until its successor is open. Then it is retired, and ends with its last
// call. A call follows another only in the same stream, so otherwise it waits for that call's reply.

import * as grpc from "@grpc/grpc-js";

import { type Attempt, CallStream, IDLE_MS, type StreamOwner } from "./call-stream.js";
import { Coordination, Kv, Streams } from "./methods.js";

/** They may wait for other clients. */
const WAITING = [Kv.watch, Kv.awaitTurn, Coordination.acquire, Streams.fetch, Streams.getJobStatus];
/** Their requests and responses are usually small. */
const METHODS = [
  ...[Kv.get, Kv.range, Kv.put, Kv.putSeries, Kv.delete, Kv.increment, Kv.txn, Kv.transact, Kv.leaderless],
  ...[Coordination.grantLease, Coordination.revokeLease, Coordination.release, Coordination.proclaim],
  ...[Streams.publish, Streams.publishNamedJob, Streams.cancelNamedJob, Streams.cancelJob, Streams.runJobNow],
  ...WAITING,
];
const PATHS = new Set(METHODS.map((it) => it.path));
const WAITING_PATHS = new Set(WAITING.map((it) => it.path));
/** So many calls without an idle time between them open a stream. */
const CALLS_MIN = 4;
/**
 * A node allows a connection 16 streams, and a call that waits keeps its retired stream open. While so many
 * retired streams are open, such calls go alone.
 */
const RETIRED_MAX = 8;
/** The pause after a stream has failed. It doubles while none can be opened. */
const PAUSE_MS = 1000;
const PAUSE_MS_MAX = 60_000;

type Owner = Pick<StreamOwner, "onResponse" | "isBusy" | "errorOf"> & { channel(): grpc.ChannelInterface };

export class CallStreams {
  readonly #owner: Owner;
  readonly #streamOwner: StreamOwner;
  #stream: CallStream | undefined;
  /** It takes the place of `#stream` when it has opened. */
  #successor: CallStream | undefined;
  /** The retired streams that still have calls. */
  readonly #retired = new Set<CallStream>();
  /** The channel whose connection is being watched. */
  #watched: grpc.ChannelInterface | undefined;
  #calls = 0;
  #activeAt = -Infinity;
  #pauseMs = PAUSE_MS;
  #pausedUntil = 0;

  constructor(owner: Owner) {
    this.#owner = owner;
    this.#streamOwner = {
      ...owner,
      isBusy: () => owner.isBusy() || this.#retired.size > 0,
      onOpen: (stream) => this.#onOpen(stream),
      onDue: (stream) => (this.#successor ??= this.#open(stream.metadata)),
      onRetire: (stream) => this.#onRetire(stream),
      onEnd: (stream) => this.#retired.delete(stream),
      window: { narrowUntil: -Infinity },
    };
  }

  /** Returns the stream, if it takes this call. */
  streamFor({ path, metadata, isRepeat, isLarge }: Attempt, bytes: number): CallStream | undefined {
    if (isRepeat || isLarge || !PATHS.has(path)) return undefined;
    const isCrowded = this.#retired.size >= RETIRED_MAX || this.#stream?.takesWaitingCalls === false;
    if (isCrowded && WAITING_PATHS.has(path)) return undefined;
    // A stream has the token with which it was opened.
    if (this.#stream?.metadata === metadata) return this.#stream.accepts(bytes) ? this.#stream : undefined;
    this.leave();
    const now = performance.now();
    this.#calls = now - this.#activeAt < IDLE_MS ? this.#calls + 1 : 1;
    this.#activeAt = now;
    if (this.#calls < CALLS_MIN || now < this.#pausedUntil) return undefined;
    this.#stream = this.#open(metadata);
    return undefined;
  }

  /** The wait for a response is no idle time. */
  onResponse(now: number): void {
    this.#activeAt = now;
  }

  /** Keeps a stream that has opened since that time, or in which a call has succeeded. */
  leave(usedSince = Infinity): void {
    if (this.#stream && this.#stream.succeededAt < usedSince) this.#stream.retire();
  }

  close(): void {
    this.leave();
    this.#pausedUntil = Infinity;
  }

  #open(metadata: grpc.Metadata): CallStream {
    return new CallStream(this.#owner.channel(), metadata, this.#streamOwner);
  }

  #onOpen(stream: CallStream): void {
    this.#pauseMs = PAUSE_MS;
    if (stream === this.#successor) {
      const due = this.#stream;
      this.#stream = stream;
      this.#successor = undefined;
      due?.retire();
    }
    this.#watchConnection();
  }

  #onRetire(stream: CallStream): void {
    this.#retired.add(stream);
    if (stream !== this.#stream && stream !== this.#successor) return;
    // A stream that is due must not go on without a successor, and a successor is no use on its own.
    this.#retireBoth();
    if (!stream.wasIdle) this.#pause();
  }

  #retireBoth(): void {
    const streams = [this.#stream, this.#successor];
    this.#stream = this.#successor = undefined;
    for (const stream of streams) stream?.retire();
  }

  /**
   * A proxy that reloads sends GOAWAY, and later cuts the requests that remain. grpc-js shows GOAWAY only as a
   * change of the channel's state. A watcher can't be removed, so all streams share one.
   */
  #watchConnection(): void {
    const channel = this.#owner.channel();
    if (channel === this.#watched) return;
    this.#watched = channel;
    const onChange = () => {
      if (channel !== this.#watched) return;
      this.#watched = undefined;
      // Nothing has failed, so the next call opens a stream without a pause.
      if (channel === this.#owner.channel()) this.#retireBoth();
    };
    const { READY } = grpc.connectivityState;
    if (channel.getConnectivityState(false) === READY) channel.watchConnectivityState(READY, Infinity, onChange);
    else onChange();
  }

  #pause(): void {
    this.#pausedUntil = Math.max(this.#pausedUntil, performance.now() + this.#pauseMs);
    this.#pauseMs = Math.min(2 * this.#pauseMs, PAUSE_MS_MAX);
  }
}
