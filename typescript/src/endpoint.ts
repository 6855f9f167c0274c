import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";

import * as grpc from "@grpc/grpc-js";

import { AtollError, timedOut } from "./errors.js";
import { Failure } from "./generated/atoll/v1/atoll.js";
import type { Settings } from "./settings.js";
import { ignore, onAbort } from "./waiting.js";

/** The interval of the heartbeats that streaming calls ask for. */
export const HEARTBEAT_MS = 1000;

const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  // A response of a watch has a whole transaction, which may be far larger than a value.
  "grpc.max_receive_message_length": 256 << 20,
  "grpc-node.flow_control_window": 4 << 20,
  // Replaces a connection that broke without notice.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 20_000,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.service_config_disable_resolution": 1,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_retries": 0,
  "grpc.enable_channelz": 0,
};

export type StreamingCall = grpc.ClientDuplexStream<Buffer, Buffer>;

export interface Attempt {
  path: string;
  metadata: grpc.Metadata;
  /** For a streaming call: how long it may wait for a response. It may change during the call. */
  timeoutMs: number;
  signal: AbortSignal | undefined;
  /** Ends a unary call. It is set when the call begins. */
  cancel?: () => void;
}

/** The channel to one node. It makes single attempts, with encoded messages. */
export class Endpoint {
  /** When the node last failed to answer, by `performance.now()`. */
  silentAt = -Infinity;
  readonly #address: string;
  readonly #client: grpc.Client;

  constructor(address: string, tls: Settings["tls"]) {
    this.#address = address;
    const host = address.replace(/^\[|\]?:\d+$/g, "");
    const verify: grpc.VerifyOptions = { checkServerIdentity: (_, cert) => checkServerIdentity(host, cert) };
    const credentials = tls
      ? grpc.credentials.createSsl(tls.ca, tls.key, tls.cert, verify)
      : grpc.credentials.createInsecure();
    // grpc-js would send an IP address as the server name, which TLS forbids. `verify` checks the address.
    const serverName = tls && isIP(host) ? { "grpc.ssl_target_name_override": "atoll.invalid" } : {};
    this.#client = new grpc.Client(`dns:${address}`, credentials, { ...CHANNEL_OPTIONS, ...serverName });
  }

  /** Uses the channel directly, because `makeUnaryRequest` captures a stack trace for each call. */
  call(attempt: Attempt, request: Buffer): Promise<Buffer> {
    const { path, metadata, timeoutMs, signal } = attempt;
    return new Promise((resolve, reject) => {
      const call = this.#client.getChannel().createCall(path, Date.now() + timeoutMs, null, null, null);
      let isCancelled = false;
      attempt.cancel = () => {
        isCancelled = true;
        call.cancelWithStatus(grpc.status.CANCELLED, "aborted");
      };
      const stopListening = onAbort(signal, attempt.cancel);
      let response: Buffer | undefined;
      call.start(metadata, {
        onReceiveMetadata: ignore,
        onReceiveMessage: (message: Buffer) => {
          response = message;
          call.startRead();
        },
        onReceiveStatus: (status) => {
          stopListening();
          if (response && status.code === grpc.status.OK) resolve(response);
          else reject(isCancelled ? (signal?.reason as Error) : this.#errorOf(status));
        },
      });
      call.startRead();
      call.sendMessageWithContext({}, request);
      call.halfClose();
    });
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
        silentMs = undefined;
        yield response as Buffer;
        silentMs = 0;
      }
    } catch (error) {
      signal?.throwIfAborted();
      if ((silentMs ?? 0) <= attempt.timeoutMs) throw this.#errorOf(error as grpc.ServiceError);
      this.silentAt = performance.now();
      throw timedOut(`node ${this.#address} has sent nothing for ${attempt.timeoutMs} ms`);
    } finally {
      stopListening();
      end();
    }
  }

  close(): void {
    this.#client.close();
  }

  #errorOf(status: Partial<grpc.ServiceError>): AtollError {
    const [trailer] = status.metadata?.get("atoll-failure-bin") ?? [];
    if (trailer instanceof Buffer) return decodeFailure(trailer);
    const details = status.details ?? status.message ?? "";
    const message = `call to node ${this.#address} failed: ${details}`;
    if (status.code === grpc.status.UNIMPLEMENTED) {
      return AtollError.from({ code: "unsupported", message: `node ${this.#address} lacks the call, so upgrade it` });
    }
    if (status.code === grpc.status.OUT_OF_RANGE) {
      return AtollError.from({ code: "too_large", message });
    }
    this.silentAt = performance.now();
    if (status.code === grpc.status.DEADLINE_EXCEEDED) return timedOut(message, "maybe");
    // With these two messages, grpc-js reports a call that it has not sent.
    if (/^(No connection established|Name resolution failed)/.test(details)) {
      return AtollError.from({ code: "unreachable", message, retry: "now" });
    }
    return AtollError.from({ code: "indeterminate", message, happened: "maybe", retry: "now" });
  }
}

function decodeFailure(trailer: Buffer): AtollError {
  const { message, codeName, happened, retry, cause, step } = Failure.decode(trailer);
  return AtollError.from({
    message,
    code: codeName,
    happened: (["no", "maybe", "yes"] as const)[happened as number] ?? "maybe",
    retry: (["never", "now"] as const)[Number(retry)] ?? "after",
    retryAfterMs: retry > 1n ? Number(retry - 1n) : undefined,
    cause: cause || undefined,
    step: step || undefined,
  });
}
