import { once } from "node:events";
import * as http2 from "node:http2";
import type { AddressInfo } from "node:net";

import { Failure, Failure_Happened } from "../dist/cjs/generated/atoll/v1/atoll.js";

/** Forwards gRPC calls to a node, and loses answers on request. */
export class Proxy implements Disposable {
  /** Decides for each call whether its answer is lost, after the node has handled it. */
  drops: (method: string) => boolean = () => false;
  dropped = 0;
  /** The last request of each method, if it came in one piece. */
  readonly requests = new Map<string, Buffer>();
  /** Decides for each call whether the proxy answers as a shard that has forgotten the client id. */
  expires: () => boolean = () => false;
  /** Unless it passes streams of calls, it refuses them, and each call comes alone. */
  passesCalls = false;
  /** Decides for each response in a stream of calls whether it is lost. The stream then breaks. */
  dropsReplies: () => boolean = () => false;
  /** Whether that stream ends with the error of a node that stops, as if grpc-js had dropped its last replies. */
  endsAsStopping = false;
  /** The streaming methods for which it waits for the end of the requests, which never comes. */
  readonly buffered = new Set<string>();
  /** The methods that it answers itself, each with an encoded message. */
  readonly answers = new Map<string, Uint8Array>();
  /** The headers of requests that it leaves out, so that the node seems not to know them. */
  readonly hiddenHeaders = new Set<string>();
  /** How often each method was called. */
  readonly counts = new Map<string, number>();
  /** Decides for each call whether the proxy answers as a node that finds no leader. */
  lacksLeader: (method: string) => boolean = () => false;
  /** It cuts a request after so many bytes, as nginx does. */
  requestBytesMax = Infinity;
  cut = 0;
  /** The streams of calls that have not ended. */
  readonly openStreams = new Set<http2.ServerHttp2Stream>();
  /** A frozen proxy keeps its connections open, and forwards nothing. */
  isFrozen = false;
  readonly #server = http2.createServer({ maxSessionMemory: 1000 });
  readonly #sessions = new Set<http2.Http2Session>();
  readonly #node: http2.ClientHttp2Session;

  private constructor(node: string) {
    this.#node = http2.connect(`http://${node}`, { maxSessionMemory: 1000 });
    this.#sessions.add(this.#node);
    this.#server.on("session", (session) => this.#sessions.add(session));
    this.#server.on("stream", (caller, headers) => this.#forward(caller, headers));
  }

  static async start(node: string): Promise<Proxy> {
    const proxy = new Proxy(node);
    await once(proxy.#server.listen(0, "127.0.0.1"), "listening");
    return proxy;
  }

  get address(): string {
    return `127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  /** Sends GOAWAY, as a proxy that reloads does. Its requests go on. */
  reload(): void {
    for (const session of this.#sessions) if (session !== this.#node) session.close();
  }

  [Symbol.dispose](): void {
    this.#server.close();
    this.#sessions.forEach((session) => session.destroy());
  }

  #forward(caller: http2.ServerHttp2Stream, headers: http2.IncomingHttpHeaders): void {
    caller.on("error", () => undefined);
    if (this.isFrozen) return;
    const method = String(headers[":path"]).replace("/atoll.v1.", "");
    this.counts.set(method, (this.counts.get(method) ?? 0) + 1);
    if (method.endsWith("Calls/Open") && !this.passesCalls) {
      caller.respond({ "content-type": "application/grpc", "grpc-status": "12" }, { endStream: true });
      return;
    }
    if (this.buffered.has(method)) return;
    const answer = this.answers.get(method);
    if (answer) {
      const head = Buffer.alloc(5);
      head.writeUInt32BE(answer.length, 1);
      caller.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
      caller.on("wantTrailers", () => caller.sendTrailers({ "grpc-status": "0" })).end(Buffer.concat([head, answer]));
      return;
    }
    if (this.expires()) {
      const trailers = trailersOf("9", { codeName: "session_expired", happened: Failure_Happened.MAYBE });
      caller.respond({ "content-type": "application/grpc", ...trailers }, { endStream: true });
      return;
    }
    if (this.lacksLeader(method)) {
      const trailers = trailersOf("14", { codeName: "no_leader", happened: Failure_Happened.NO, retry: 1n });
      caller.respond({ "content-type": "application/grpc", ...trailers }, { endStream: true });
      return;
    }
    if (method === "Calls/Open") this.openStreams.add(caller.on("close", () => this.openStreams.delete(caller)));
    for (const name of this.hiddenHeaders) headers[name] = undefined;
    const node = this.#node.request(headers).on("error", () => undefined);
    let bytes = 0;
    caller.on("data", (data) => {
      bytes += data.length;
      if (bytes <= this.requestBytesMax) return;
      this.cut++;
      caller.close(http2.constants.NGHTTP2_INTERNAL_ERROR);
    });
    caller.on("data", (data) => this.isFrozen || node.write(data));
    caller.once("data", (data: Buffer) => this.requests.set(method, data.subarray(5)));
    caller.on("end", () => node.end());
    caller.on("close", () => node.close(http2.constants.NGHTTP2_CANCEL));
    node.on("response", (response) => {
      if (this.isFrozen || caller.closed) return;
      if (this.drops(method)) {
        this.dropped++;
        caller.close(http2.constants.NGHTTP2_INTERNAL_ERROR);
      } else if ("grpc-status" in response) {
        caller.respond(response, { endStream: true });
      } else {
        caller.respond(response, { waitForTrailers: true });
        node.on("data", (data) => {
          if (this.isFrozen || caller.closed) return;
          if (method !== "Calls/Open" || !this.dropsReplies()) return void caller.write(data);
          this.dropped++;
          if (!this.endsAsStopping) return caller.close(http2.constants.NGHTTP2_INTERNAL_ERROR);
          const stopping = { codeName: "shutting_down", happened: Failure_Happened.NO, retry: 1n };
          node.removeAllListeners("data").removeAllListeners("trailers");
          caller.on("wantTrailers", () => caller.sendTrailers(trailersOf("14", stopping))).end();
        });
        node.on("trailers", (trailers) => {
          caller.on("wantTrailers", () => caller.sendTrailers(trailers));
          node.on("end", () => this.isFrozen || caller.end());
        });
      }
    });
  }
}

function trailersOf(status: string, failure: Partial<Failure>): http2.OutgoingHttpHeaders {
  const encoded = Failure.encode(Failure.create(failure)).finish();
  return { "grpc-status": status, "atoll-failure-bin": Buffer.from(encoded).toString("base64") };
}
