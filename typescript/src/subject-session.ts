import { randomBytes } from "node:crypto";

import { BinaryReader, BinaryWriter } from "@bufbuild/protobuf/wire";

import { bytes, type Data } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { HEARTBEAT_MS, type StreamingCall } from "./endpoint.js";
import { AtollError, invalid, timedOut, withOutcome } from "./errors.js";
import * as wire from "./generated/atoll/v1/subjects.js";
import { type Fields, Subjects } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { Resource } from "./resource.js";
import type { SendOptions, Subscription } from "./subjects.js";
import { Condition, endOfTurn, ignore, Semaphore, within, yieldIfDue } from "./waiting.js";

const INBOX_SUBSCRIPTION = 1n;
const SUBJECT_BYTES_MAX = 1024;
const MESSAGE_BYTES_MAX = 1 << 20;
/** A batch is sent when it has this size. A larger frame is sent alone. */
const BATCH_BYTES = 32 << 10;

type Frame = Fields<wire.SubjectsRequest>;
type Answer = wire.SubjectsResponse_Message | "flushed" | AtollError;

/** `Subjects.Open`, with the frames of each response. */
const OPEN = { ...Subjects.open, decode: framesOf };

/**
 * The call `Subjects.Open` that carries all of a client's subjects. It reopens when it breaks.
 *
 * grpc-js makes a system call for each message, so the frames of one turn of the event loop share a batch.
 */
export class SubjectSession extends Resource {
  /** @internal */
  protected override readonly kind = "subject session";
  readonly #subscriptions = new Map<bigint, Subscription>();
  readonly #inbox = `_INBOX.${randomBytes(12).toString("hex")}`;
  /** By the reply subject of a request, or the number of a flush. */
  readonly #awaited = new Map<string | bigint, (answer: Answer) => void>();
  /** Keeps the frames in order while they wait for the call. */
  readonly #turn = new Semaphore(1);
  readonly #changed = new Condition();
  readonly #ender = new AbortController();
  #call: StreamingCall | undefined;
  /** The frames that wait for the end of the turn. Nodes of 0.5.0 take no batches, and it is undefined for them. */
  #batch: { frames: BinaryWriter; bytes: number } | undefined;
  /** The subscriptions with which the call was opened. */
  #reopened: Subscription[] = [];
  /** Whether the node has answered on this call, and so has its subscriptions. */
  #isReady = false;
  #lastNumber = INBOX_SUBSCRIPTION;
  #hasPublished = false;
  #denial: AtollError | undefined;
  /** The number of messages that were sent, without requests. */
  #sent = 0;
  /** How many of them a flush has confirmed, or `#loss` has covered. */
  #accounted = 0;
  /** Set when a call ends with unconfirmed messages, until a flush has reported that. */
  #loss: AtollError | undefined;
  /** For each flush in progress, the loss that it has to report. */
  readonly #flushes = new Set<{ loss: AtollError | undefined }>();

  constructor(connection: Connection, previous?: SubjectSession) {
    super(connection);
    this.#loss = previous && (previous.#loss ?? previous.#denial);
    this.#run().catch((error: unknown) => {
      this.#recordLoss();
      this.#ender.abort(error);
      this.#changed.notifyAll();
      this.#subscriptions.forEach((subscription) => subscription.fail(error));
      this.#awaited.forEach((answer) => answer(error as AtollError));
      this.fail(error);
    });
  }

  nextNumber(): bigint {
    return ++this.#lastNumber;
  }

  /** The subscription is confirmed by the flush with its number, or by the start of the next call. */
  subscribe(subscription: Subscription): void {
    this.#subscriptions.set(subscription.frame.subscription, subscription);
    this.#sendNow({ subscribe: subscription.frame });
    this.#sendNow({ flush: { flush: subscription.frame.subscription } });
  }

  unsubscribe(subscription: bigint): void {
    this.#subscriptions.delete(subscription);
    this.#sendNow({ unsubscribe: { subscription } });
  }

  async publish(subject: string, body: Data, options: SendOptions): Promise<void> {
    await this.#send({ publish: frameOf(subject, body, options) }, options, () => this.#sent++);
    await yieldIfDue();
  }

  async request(subject: string, body: Data, options: SendOptions): Promise<wire.SubjectsResponse_Message> {
    const reply = `${this.#inbox}.${this.nextNumber()}`;
    const publish = Object.assign(frameOf(subject, body, options), { reply });
    return (await this.#exchange(reply, { publish }, options)) as wire.SubjectsResponse_Message;
  }

  /** Waits until the earlier frames have taken effect. */
  async flush(options: CallOptions): Promise<void> {
    const flush = this.nextNumber();
    const state = { loss: this.#loss };
    this.#flushes.add(state);
    await this.#exchange(flush, { flush: { flush } }, options).finally(() => this.#flushes.delete(state));
    if (this.#loss === state.loss) this.#loss = undefined;
    if (state.loss) throw state.loss;
    const denial = this.#denial;
    this.#denial = undefined;
    if (denial) throw denial;
  }

  protected override async finish(): Promise<void> {
    if (this.#hasPublished) await this.flush({}).catch(ignore);
    this.#ender.abort(this.stopped.reason);
  }

  #recordLoss(): void {
    if (this.#sent === this.#accounted) return;
    this.#accounted = this.#sent;
    const message = "messages since the last flush may be lost, because the connection to their node broke";
    this.#loss = AtollError.from({ code: "indeterminate", message, happened: "maybe" });
    this.#flushes.forEach((flush) => (flush.loss = this.#loss));
  }

  /** Waits until the call can take the frame. */
  async #send(frame: Frame, options: CallOptions, onSent?: () => unknown): Promise<void> {
    const timeoutMs = this.connection.timeoutOf(options);
    const deadline = performance.now() + timeoutMs;
    const late = () => timedOut(`no node has accepted the message within ${timeoutMs} ms`);
    this.#hasPublished ||= frame.publish !== undefined;
    if (!(await this.#turn.acquire(timeoutMs, options.signal))) throw late();
    try {
      for (;;) {
        options.signal?.throwIfAborted();
        this.#ender.signal.throwIfAborted();
        if (this.#isReady && !this.#call?.writableNeedDrain) break;
        if (!(await this.#changed.wait(deadline - performance.now(), options.signal))) throw late();
      }
      this.#sendNow(frame);
      onSent?.();
    } finally {
      this.#turn.release();
    }
  }

  /** Drops the frame if there is no call. */
  #sendNow(frame: Frame): void {
    const encoded = Subjects.open.encode(frame);
    const batch = this.#batch;
    if (!batch || encoded.length > BATCH_BYTES) {
      this.#sendBatch();
      this.#call?.write(encoded);
      return;
    }
    if (batch.bytes === 0) void endOfTurn().then(() => this.#sendBatch());
    batch.frames.bytes(encoded);
    batch.bytes += encoded.length;
    if (batch.bytes >= BATCH_BYTES) this.#sendBatch();
  }

  #sendBatch(): void {
    if (!this.#batch?.bytes) return;
    this.#batch.bytes = 0;
    this.#call?.write(Subjects.open.encode({ batch: this.#batch.frames.finish() as Buffer }));
  }

  async #exchange(key: string | bigint, frame: Frame, options: CallOptions): Promise<Answer> {
    const timeoutMs = this.connection.timeoutOf(options);
    const deadline = performance.now() + timeoutMs;
    let sent = 0;
    let answered: Promise<Answer> | undefined;
    try {
      await this.#send(frame, options, () => {
        answered = new Promise((resolve) => this.#awaited.set(key, resolve));
        sent = this.#sent;
      });
      const answer = await within(Promise.resolve(answered), deadline - performance.now(), options.signal);
      if (answer instanceof Error) throw answer;
      if (answer === "flushed") this.#accounted = Math.max(this.#accounted, sent);
      if (answer) return answer;
      throw timedOut(`no response from ${frame.publish?.subject ?? "the node"} within ${timeoutMs} ms`, "maybe");
    } finally {
      this.#awaited.delete(key);
    }
  }

  async #run(): Promise<void> {
    const responses = this.connection.stream(OPEN, {
      timeoutMs: Infinity,
      signal: this.#ender.signal,
      start: (call) => {
        this.#call = call.on("drain", () => this.#changed.notifyAll());
        this.#sendNow({ heartbeats: { intervalMs: HEARTBEAT_MS } });
        const pattern = `${this.#inbox}.*`;
        this.#sendNow({ subscribe: { subscription: INBOX_SUBSCRIPTION, pattern } });
        this.#reopened = [...this.#subscriptions.values()];
        this.#reopened.forEach(({ frame }) => this.#sendNow({ subscribe: frame }));
        this.#sendNow({ flush: { flush: 0n } });
      },
      onBreak: (error) => {
        this.#recordLoss();
        this.#call = this.#batch = undefined;
        this.#isReady = false;
        this.#awaited.forEach((answer) => answer(withOutcome(error, "maybe")));
      },
    });
    for await (const { frames, isBatch } of responses) {
      if (isBatch) this.#batch ??= { frames: new BinaryWriter(), bytes: 0 };
      for (const frame of frames) this.#handle(frame);
    }
    throw AtollError.from({ code: "indeterminate", message: "the node has ended the subscriptions" });
  }

  #handle({ message, lost, flushed, noResponders, denied }: wire.SubjectsResponse): void {
    if (message?.subscription === INBOX_SUBSCRIPTION) {
      this.#awaited.get(message.subject)?.(message);
    } else if (message) {
      this.#subscriptions.get(message.subscription)?.deliver(message);
    } else if (lost) {
      this.#subscriptions.get(lost.subscription)?.lose(lost.count === undefined ? undefined : Number(lost.count));
    } else if (flushed?.flush === 0n) {
      this.#isReady = true;
      this.#changed.notifyAll();
      this.#reopened.splice(0).forEach((subscription) => subscription.confirm());
    } else if (flushed) {
      this.#awaited.get(flushed.flush)?.("flushed");
      this.#subscriptions.get(flushed.flush)?.confirm();
    } else if (noResponders) {
      const text = `no responders for subject ${noResponders.subject}`;
      this.#awaited.get(noResponders.reply)?.(AtollError.from({ code: "not_found", message: text }));
    } else if (denied) {
      const code = denied.overloaded ? "overloaded" : "permission_denied";
      const error = AtollError.from({ code, message: denied.reason });
      if (denied.subscription) this.#subscriptions.get(denied.subscription)?.fail(error);
      else if (denied.reply) this.#awaited.get(denied.reply)?.(error);
      else this.#denial = error;
    }
  }
}

function framesOf(encoded: Buffer) {
  const response = Subjects.open.decode(encoded);
  const isBatch = response.batch.length > 0;
  const frames = isBatch ? [] : [response];
  const reader = new BinaryReader(response.batch);
  while (reader.pos < reader.len) frames.push(wire.SubjectsResponse.decode(reader, reader.uint32()));
  return { frames, isBatch, heartbeat: frames.some((it) => it.heartbeat) };
}

/** An invalid frame would end the call, so subjects, headers and sizes are checked before they are sent. */
function frameOf(subject: string, body: Data, options: SendOptions) {
  checkOptions(options, ["headers", ...CALL]);
  checkSubject(subject, /(^|\.)[*>](\.|$)/, "has a wildcard");
  const payload = bytes(body);
  const headers = Object.entries(options.headers ?? {}).map(([name, value]) => ({ name, value }));
  // Headers count in the encoding of NATS.
  let size = payload.length + (headers.length > 0 ? "NATS/1.0\r\n\r\n".length : 0);
  for (const { name, value } of headers) {
    if (!/^[^: \t\r\n]+$/.test(name) || /[\r\n]/.test(value)) {
      throw invalid(`header ${name} has a line break, or its name has a colon or whitespace`);
    }
    size += Buffer.byteLength(`${name}: ${value}\r\n`);
  }
  if (size > MESSAGE_BYTES_MAX) {
    const message = `message has ${size} bytes, limit ${MESSAGE_BYTES_MAX}`;
    throw AtollError.from({ code: "too_large", message });
  }
  return { subject, payload, headers };
}

export function checkSubject(subject: string, forbidden: RegExp, reason: string): void {
  const size = Buffer.byteLength(subject);
  if (size > SUBJECT_BYTES_MAX) throw invalid(`subject has ${size} bytes, limit ${SUBJECT_BYTES_MAX}`);
  if (/[ \t\r\n\f\0]|(^|\.)(\.|$)/.test(subject)) {
    throw invalid(`subject "${subject}" has whitespace or an empty token`);
  }
  if (forbidden.test(subject)) throw invalid(`subject "${subject}" ${reason}`);
}
