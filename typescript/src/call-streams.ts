// Decides when the calls to a node go into a stream.
//
// A stream is opened once calls come in quick succession. Until it is open, and with older nodes or
// proxies that can't stream, each call is sent alone.

import * as grpc from "@grpc/grpc-js";

import { type Attempt, CallStream, IDLE_MS, type StreamOwner } from "./call-stream.js";
import { Kv, Streams } from "./methods.js";
import { ignore } from "./waiting.js";

/** Their requests and responses are usually small. */
const METHODS = [
  ...[Kv.get, Kv.put, Kv.delete, Kv.increment, Kv.txn, Kv.transact],
  ...[Streams.publish, Streams.publishNamedJob, Streams.cancelNamedJob, Streams.fetch],
];
const PATHS = new Set(METHODS.map((it) => it.path));
/** So many calls without an idle time between them open a stream. */
const CALLS_MIN = 4;
/** The pause after a stream has ended. It doubles while none can be opened. */
const PAUSE_MS = 1000;
const PAUSE_MS_MAX = 60_000;
const CHECK_MS_MAX = 2000;
const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
/** A `HealthCheckRequest`: field 1 with the 14 bytes of the service's name. */
const HEALTH_REQUEST = Buffer.from("\x0a\x0eatoll.v1.Calls");

type Owner = Omit<StreamOwner, "onEnd"> & { channel(): grpc.ChannelInterface };

export class CallStreams {
  readonly #owner: Owner;
  #stream: CallStream | undefined;
  /** The health check that is in progress. */
  #check: ReturnType<grpc.ChannelInterface["createCall"]> | undefined;
  #isSupported = false;
  #calls = 0;
  #activeAt = -Infinity;
  #pauseMs = PAUSE_MS;
  #pausedUntil = 0;

  constructor(owner: Owner) {
    this.#owner = owner;
  }

  /** Returns the stream, if it takes this call. */
  streamFor({ path, metadata, isRepeat }: Attempt, bytes: number): CallStream | undefined {
    if (isRepeat || !PATHS.has(path)) return undefined;
    // A stream has the token with which it was opened.
    if (this.#stream?.metadata === metadata) return this.#stream.accepts(bytes) ? this.#stream : undefined;
    this.leave();
    const now = performance.now();
    this.#calls = now - this.#activeAt < IDLE_MS ? this.#calls + 1 : 1;
    this.#activeAt = now;
    if (this.#calls < CALLS_MIN || this.#check || now < this.#pausedUntil) return undefined;
    if (this.#isSupported) this.#open(metadata);
    else this.#checkSupport(metadata);
    return undefined;
  }

  /** The wait for a response is no idle time. */
  onResponse(now: number): void {
    this.#activeAt = now;
  }

  /** Keeps a stream in which a call has succeeded since that time. */
  leave(usedSince = Infinity): void {
    if (this.#stream && this.#stream.succeededAt < usedSince) this.#stream.retire();
  }

  close(): void {
    this.leave();
    this.#check?.cancelWithStatus(grpc.status.CANCELLED, "closed");
    this.#pausedUntil = Infinity;
  }

  /** Any client may check health. An older node would write a refusal of the stream to its audit log. */
  #checkSupport(metadata: grpc.Metadata): void {
    const call = this.#owner.channel().createCall(HEALTH_CHECK, Date.now() + CHECK_MS_MAX, null, null, null);
    this.#check = call;
    call.start(new grpc.Metadata(), {
      onReceiveMetadata: ignore,
      onReceiveMessage: () => call.startRead(),
      onReceiveStatus: ({ code }) => {
        this.#check = undefined;
        if (code === grpc.status.OK && this.#pausedUntil !== Infinity) this.#open(metadata);
        else this.#pause();
      },
    });
    call.startRead();
    call.sendMessageWithContext({}, HEALTH_REQUEST);
    call.halfClose();
  }

  #open(metadata: grpc.Metadata): void {
    const onEnd = ({ hasOpened, wasIdle }: CallStream) => {
      this.#stream = undefined;
      this.#isSupported = wasIdle;
      if (hasOpened) this.#pauseMs = PAUSE_MS;
      if (!wasIdle) this.#pause();
    };
    this.#stream = new CallStream(this.#owner.channel(), metadata, { ...this.#owner, onEnd });
  }

  #pause(): void {
    this.#pausedUntil = Math.max(this.#pausedUntil, performance.now() + this.#pauseMs);
    this.#pauseMs = Math.min(2 * this.#pauseMs, PAUSE_MS_MAX);
  }
}
