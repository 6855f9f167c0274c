import { checkServerIdentity } from "node:tls";

import type { BinaryWriter } from "@bufbuild/protobuf/wire";
import * as grpc from "@grpc/grpc-js";

import { CallsRequest, CallsResponse, UnaryCall, type UnaryReply } from "../dist/cjs/generated/atoll/v1/calls.js";

export type RawCall = Partial<Omit<UnaryCall, "request">> & { method: string; request?: BinaryWriter };

const same = (message: Buffer) => message;

/** A stream of `Calls.Open` without the package. Its calls have ids from 1 on. */
export class RawCalls implements Disposable {
  readonly ended: Promise<grpc.StatusObject>;
  readonly replies: UnaryReply[] = [];
  readonly #client: grpc.Client;
  readonly #stream: grpc.ClientDuplexStream<Buffer, Buffer>;
  readonly #waiting = new Map<bigint, (reply: UnaryReply) => void>();
  #lastId = 0n;

  constructor(address: string, { ca, token }: { ca?: Buffer; token?: string } = {}) {
    const verify: grpc.VerifyOptions = { checkServerIdentity: (_, cert) => checkServerIdentity("127.0.0.1", cert) };
    const credentials = ca ? grpc.credentials.createSsl(ca, null, null, verify) : grpc.credentials.createInsecure();
    const name = ca ? { "grpc.ssl_target_name_override": "atoll.invalid" } : {};
    this.#client = new grpc.Client(address, credentials, { "grpc.enable_http_proxy": 0, ...name });
    const metadata = new grpc.Metadata();
    if (token) metadata.set("authorization", `Bearer ${token}`);
    this.#stream = this.#client.makeBidiStreamRequest("/atoll.v1.Calls/Open", same, same, metadata);
    this.#stream.on("error", () => undefined);
    this.#stream.on("data", (data: Buffer) => {
      const { replies } = CallsResponse.decode(data);
      this.replies.push(...replies);
      for (const reply of replies) this.#waiting.get(reply.id)?.(reply);
    });
    this.ended = new Promise((resolve) => this.#stream.on("status", resolve));
  }

  /** Sends one request. Returns "ok", "skipped" or the code of the failure for each call, unless the stream ends. */
  outcomes(all: RawCall[]): Promise<string[]> {
    const calls = all.map(({ method, request, ...others }) => {
      const encoded = Buffer.from(request?.finish() ?? []);
      return UnaryCall.create({ id: ++this.#lastId, method: `/atoll.v1.${method}`, request: encoded, ...others });
    });
    const replies = calls.map(({ id }) => new Promise<UnaryReply>((resolve) => this.#waiting.set(id, resolve)));
    this.#send({ calls, cancels: [] });
    const outcomeOf = (it: UnaryReply) => it.failure?.codeName ?? (it.skipped ? "skipped" : "ok");
    const outcomes = Promise.all(replies).then((them) => them.map(outcomeOf));
    return Promise.race([outcomes, this.ended.then((status) => Promise.reject(status))]);
  }

  cancel(...ids: bigint[]): void {
    this.#send({ calls: [], cancels: ids });
  }

  callAlone(method: string, request: BinaryWriter): Promise<Buffer> {
    return new Promise((resolve, reject) => {
      const done = (error: Error | null, response?: Buffer) => (response ? resolve(response) : reject(error));
      this.#client.makeUnaryRequest(`/atoll.v1.${method}`, same, same, Buffer.from(request.finish()), done);
    });
  }

  [Symbol.dispose](): void {
    this.#stream.cancel();
    this.#client.close();
  }

  #send(request: CallsRequest): void {
    this.#stream.write(Buffer.from(CallsRequest.encode(request).finish()));
  }
}
