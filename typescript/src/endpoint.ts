import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";

import * as grpc from "@grpc/grpc-js";

import type { Attempt, CallStream } from "./call-stream.js";
import { CallStreams } from "./call-streams.js";
import { AtollError, errorOfFailure, hasCode, timedOut } from "./errors.js";
import { Failure } from "./generated/atoll/v1/atoll.js";
import type { Settings } from "./settings.js";
import { ignore, onAbort } from "./waiting.js";

/** The header in which a client names its cluster, so that another cluster refuses the call. */
export const CLUSTER = "atoll-cluster";

/** The interval of the heartbeats that streaming calls ask for. */
export const HEARTBEAT_MS = 1000;

/**
 * A channel is replaced after failing for this time, which doubles for slow links. The node may have a
 * new address, or a firewall may have forgotten the connection. grpc-js would wait for minutes.
 */
const PATIENCE_MS = 1500;
const PATIENCE_MS_MAX = 6000;

/**
 * There are no keepalive pings, because grpc-js drops a connection with its calls if it pings after GOAWAY.
 * Each call has a deadline or heartbeats instead.
 */
const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  // A response of a watch has a whole transaction, which may be far larger than a value.
  "grpc.max_receive_message_length": 256 << 20,
  "grpc-node.flow_control_window": 4 << 20,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.dns_min_time_between_resolutions_ms": 1000,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.service_config_disable_resolution": 1,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_retries": 0,
  // grpc-js reports a write as done while it fits into this buffer, which would hide a full window from a stream.
  "grpc.per_rpc_retry_buffer_size": 32 << 10,
  "grpc.enable_channelz": 0,
};

export type StreamingCall = grpc.ClientDuplexStream<Buffer, Buffer>;

/** The channel to one node. It makes single attempts, with encoded messages. */
export class Endpoint {
  /** When the node last failed to answer, by `performance.now()`. */
  silentAt = -Infinity;
  /** When it last answered, also with an error. */
  answeredAt = -Infinity;
  readonly #address: string;
  readonly #newClient: () => grpc.Client;
  readonly #streams: CallStreams;
  #client: grpc.Client;
  /** When the node last answered, or the channel was made. */
  #heardAt = performance.now();
  /** When the first attempt began that has failed since then. */
  #failingSince: number | undefined;
  #patienceMs = PATIENCE_MS;
  /** Whether the last call that has failed was still waiting for DNS. */
  #isLookingUp = false;
  /** The calls in progress that were sent alone. A replaced channel stays open for its calls. */
  readonly #callsAlone = new Map<grpc.Client, number>();
  #isClosed = false;

  constructor(address: string, tls: Settings["tls"]) {
    this.#address = address;
    const host = address.replace(/^\[|\]?:\d+$/g, "");
    const verify: grpc.VerifyOptions = { checkServerIdentity: (_, cert) => checkServerIdentity(host, cert) };
    const credentials = tls
      ? grpc.credentials.createSsl(tls.ca, tls.key, tls.cert, verify)
      : grpc.credentials.createInsecure();
    // grpc-js would send an IP address as the server name, which TLS forbids. `verify` checks the address.
    const serverName = tls && isIP(host) ? { "grpc.ssl_target_name_override": "atoll.invalid" } : {};
    this.#newClient = () => new grpc.Client(`dns:${address}`, credentials, { ...CHANNEL_OPTIONS, ...serverName });
    this.#client = this.#newClient();
    this.#streams = new CallStreams({
      channel: () => this.#client.getChannel(),
      onResponse: () => this.#onResponse(),
      isBusy: () => this.#callsAlone.size > 0,
      errorOf: (status, timeoutMs = 0) => this.#errorOf(status, performance.now() - timeoutMs),
    });
  }

  /** Makes a unary call, in the stream of calls if that takes it. */
  call(attempt: Attempt, request: Buffer): Promise<Buffer> {
    const stream = attempt.after?.stream ?? this.#streams.streamFor(attempt, request.length);
    return stream ? stream.call(attempt, request) : this.#callAlone(attempt, request);
  }

  /** Yields up to two responses of a watch, if the stream of calls takes it. */
  beginWatch(attempt: Attempt, request: Buffer): AsyncGenerator<Buffer> | undefined {
    const stream = this.#streams.streamFor(attempt, request.length);
    if (!stream?.takesWatches) return undefined;
    const first = Promise.withResolvers<Buffer>();
    attempt.onEarlyResponse = first.resolve;
    const last = stream.call(attempt, request);
    last.then(first.resolve, first.reject);
    return responsesOf(stream, first.promise, last);
  }

  /** A call has failed or is slow. That is the fault of its shard if others have succeeded `since` it began. */
  leaveStreamUnlessUsed(since: number): void {
    this.#streams.leave(since);
  }

  /** Opens a streaming call, passes it to `start`, and yields its responses. */
  async *stream(attempt: Attempt, start: (call: StreamingCall) => void): AsyncGenerator<Buffer> {
    const { path, metadata, signal } = attempt;
    const same = (message: Buffer) => message;
    const call = this.#client.makeBidiStreamRequest(path, same, same, metadata);
    call.on("error", ignore);
    // Only the time in which the caller waits is counted. A blocked event loop counts as one tick.
    let silentMs: number | undefined = 0;
    let timer: NodeJS.Timeout | undefined;
    const tick = (passedMs: number) => {
      if (silentMs !== undefined) silentMs += passedMs;
      const leftMs = attempt.timeoutMs - (silentMs ?? 0);
      const nextMs = Math.min(HEARTBEAT_MS / 2, leftMs + 1);
      if (leftMs < 0) call.cancel();
      else timer = setTimeout(tick, nextMs, nextMs).unref();
    };
    tick(0);
    const end = () => {
      clearTimeout(timer);
      call.cancel();
    };
    const stopListening = onAbort(signal, end);
    try {
      start(call);
      for await (const response of call) {
        this.#onResponse();
        silentMs = undefined;
        yield response as Buffer;
        silentMs = 0;
      }
    } catch (error) {
      signal?.throwIfAborted();
      if ((silentMs ?? 0) <= attempt.timeoutMs) throw this.#errorOf(error as grpc.ServiceError, performance.now());
      this.#onSilence(performance.now() - attempt.timeoutMs);
      // A silent stream does not tell what it has waited for, so only a call can renew that.
      this.#isLookingUp = false;
      throw timedOut(`node ${this.#address} has sent nothing for ${attempt.timeoutMs} ms`);
    } finally {
      stopListening();
      end();
    }
  }

  close(): void {
    this.#isClosed = true;
    this.#streams.close();
    for (const client of new Set([this.#client, ...this.#callsAlone.keys()])) client.close();
  }

  /** Uses the channel directly, because `makeUnaryRequest` captures a stack trace for each call. */
  #callAlone(attempt: Attempt, request: Buffer): Promise<Buffer> {
    const { path, metadata, timeoutMs, signal } = attempt;
    const began = performance.now();
    return new Promise((resolve, reject) => {
      const client = this.#client;
      const call = client.getChannel().createCall(path, Date.now() + timeoutMs, null, null, null);
      this.#countCalls(client, 1);
      let isCancelled = false;
      attempt.cancel = () => {
        isCancelled = true;
        call.cancelWithStatus(grpc.status.CANCELLED, "aborted");
      };
      const stopListening = onAbort(signal, attempt.cancel);
      let response: Buffer | undefined;
      call.start(metadata, {
        onReceiveMetadata: (headers) => headers.get(CLUSTER).forEach((id) => attempt.onCluster?.(String(id))),
        onReceiveMessage: (message: Buffer) => {
          this.#onResponse();
          // Its name or its connection was only slow.
          if (client !== this.#client && !isReady(this.#client)) this.#use(client);
          response = message;
          call.startRead();
        },
        onReceiveStatus: (status) => {
          this.#countCalls(client, -1);
          stopListening();
          if (response && status.code === grpc.status.OK) resolve(response);
          else reject(isCancelled ? (signal?.reason as Error) : this.#errorOf(status, began));
        },
      });
      call.startRead();
      call.sendMessageWithContext({}, request);
      call.halfClose();
    });
  }

  #onResponse(): void {
    this.#heardAt = this.answeredAt = performance.now();
    this.#failingSince = undefined;
    this.#isLookingUp = false;
    this.#patienceMs = PATIENCE_MS;
    this.#streams.onResponse(this.#heardAt);
  }

  /** An attempt that `began` at this time has got no answer. */
  #onSilence(began: number): void {
    this.silentAt = performance.now();
    this.#failingSince = Math.max(this.#heardAt, Math.min(this.#failingSince ?? began, began));
    // A new channel would begin a slow lookup again.
    if (this.#isClosed || this.#isLookingUp || this.silentAt - this.#failingSince < this.#patienceMs) return;
    this.#heardAt = this.silentAt;
    this.#failingSince = undefined;
    this.#patienceMs = Math.min(2 * this.#patienceMs, PATIENCE_MS_MAX);
    this.#use(this.#newClient());
  }

  #use(client: grpc.Client): void {
    if (this.#isClosed) return;
    const old = this.#client;
    this.#client = client;
    this.#streams.leave();
    this.#countCalls(old, 0);
  }

  #countCalls(client: grpc.Client, change: number): void {
    const calls = (this.#callsAlone.get(client) ?? 0) + change;
    if (calls > 0) return void this.#callsAlone.set(client, calls);
    this.#callsAlone.delete(client);
    // Streaming calls that have begun run on.
    if (client !== this.#client) client.close();
  }

  #errorOf(status: Partial<grpc.ServiceError>, began: number): AtollError {
    const [trailer] = status.metadata?.get("atoll-failure-bin") ?? [];
    if (trailer instanceof Buffer) {
      // A channel keeps its connection to another cluster, also once the name leads to the right one again.
      if (status.metadata?.get(CLUSTER)[0] === "other") this.#onSilence(began);
      else this.#onResponse();
      return errorOfFailure(Failure.decode(trailer));
    }
    const details = status.details ?? status.message ?? "";
    const message = `call to node ${this.#address} failed: ${details}`;
    if (status.code === grpc.status.UNIMPLEMENTED) {
      return AtollError.from({ code: "unsupported", message: `node ${this.#address} lacks the call, so upgrade it` });
    }
    if (status.code === grpc.status.OUT_OF_RANGE) {
      return AtollError.from({ code: "too_large", message });
    }
    this.#isLookingUp = details.includes("waiting for name resolution");
    this.#onSilence(began);
    if (status.code === grpc.status.DEADLINE_EXCEEDED) {
      const what = this.#isLookingUp ? "was not found by its name" : "has not answered";
      return timedOut(`node ${this.#address} ${what} in time`, "maybe");
    }
    // With these messages, grpc-js reports a call that it has not sent.
    if (/^(No connection established|Name resolution failed|Channel closed before call started)/.test(details)) {
      return AtollError.from({ code: "unreachable", message, retry: "now" });
    }
    return AtollError.from({ code: "indeterminate", message, happened: "maybe", retry: "now" });
  }
}

async function* responsesOf(stream: CallStream, first: Promise<Buffer>, last: Promise<Buffer>): AsyncGenerator<Buffer> {
  try {
    yield await first;
    yield await last;
  } catch (error) {
    if (!hasCode(error, "unsupported")) throw error;
    // The watch goes on alone, which also brings back a refusal that has another cause.
    stream.takesWatches = false;
  }
}

function isReady(client: grpc.Client): boolean {
  return client.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
}
