import { randomBytes } from "node:crypto";

import type { CallOptions, Connection } from "./connection.js";
import { HEARTBEAT_MS, type StreamingCall } from "./endpoint.js";
import { AtollError, timedOut } from "./errors.js";
import type * as wire from "./generated/atoll/v1/subjects.js";
import { type Fields, Subjects } from "./methods.js";
import { Resource } from "./resource.js";
import { Condition, ignore, Semaphore } from "./waiting.js";

const INBOX_SUBSCRIPTION = 1n;

type Frame = Fields<wire.SubjectsRequest>;
type Answer = wire.SubjectsResponse_Message | "flushed" | AtollError;

export interface Subscriber {
  frame: Frame;
  deliver(message: wire.SubjectsResponse_Message): void;
  lose(count: number | undefined): void;
  fail(reason: unknown): void;
}

/** The call `Subjects.Open` that carries all of a client's subjects. It reopens when it breaks. */
export class SubjectSession extends Resource {
  readonly subscribers = new Map<bigint, Subscriber>();
  readonly #inbox = `_INBOX.${randomBytes(12).toString("hex")}`;
  /** By the reply subject of a request, or the number of a flush. */
  readonly #awaited = new Map<string | bigint, (answer: Answer) => void>();
  /** Keeps the frames in order while they wait for the call. */
  readonly #turn = new Semaphore(1);
  readonly #changed = new Condition();
  readonly #ender = new AbortController();
  #call: StreamingCall | undefined;
  /** Whether the node has answered on this call, and so has its subscriptions. */
  #isReady = false;
  #lastNumber = INBOX_SUBSCRIPTION;
  #hasPublished = false;
  #denial: AtollError | undefined;

  constructor(connection: Connection) {
    super(connection);
    this.#run().catch((error: unknown) => {
      this.#ender.abort(error);
      this.#changed.notifyAll();
      this.subscribers.forEach((subscriber) => subscriber.fail(error));
      this.#awaited.forEach((answer) => answer(error as AtollError));
      this.fail(error);
    });
  }

  nextNumber(): bigint {
    return ++this.#lastNumber;
  }

  /** Waits until the call can take the frame. */
  async send(frame: Frame, options: CallOptions, onSent?: () => void): Promise<void> {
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
      this.sendNow(frame);
      onSent?.();
    } finally {
      this.#turn.release();
    }
  }

  /** Drops the frame if there is no call. */
  sendNow(frame: Frame): void {
    this.#call?.write(Subjects.open.encode(frame));
  }

  async request(
    publish: Fields<wire.SubjectsRequest_Publish>,
    options: CallOptions,
  ): Promise<wire.SubjectsResponse_Message> {
    const reply = `${this.#inbox}.${this.nextNumber()}`;
    const answer = await this.#exchange(reply, { publish: { ...publish, reply } }, options);
    return answer as wire.SubjectsResponse_Message;
  }

  /** Waits until the earlier frames have taken effect. */
  async confirm(options: CallOptions): Promise<void> {
    const flush = this.nextNumber();
    await this.#exchange(flush, { flush: { flush } }, options);
  }

  async flush(options: CallOptions): Promise<void> {
    await this.confirm(options);
    const denial = this.#denial;
    this.#denial = undefined;
    if (denial) throw denial;
  }

  protected override async finish(): Promise<void> {
    if (this.#hasPublished) await this.confirm({}).catch(ignore);
    this.#ender.abort(this.stopped.reason);
  }

  async #exchange(key: string | bigint, frame: Frame, options: CallOptions): Promise<Answer> {
    const timeoutMs = this.connection.timeoutOf(options);
    const deadline = performance.now() + timeoutMs;
    const answered = new Condition();
    let answer: Answer | undefined;
    const receive = (first: Answer) => {
      answer ??= first;
      answered.notifyAll();
    };
    try {
      await this.send(frame, options, () => this.#awaited.set(key, receive));
      if (!answer) await answered.wait(deadline - performance.now(), options.signal);
    } finally {
      this.#awaited.delete(key);
    }
    if (answer instanceof Error) throw answer;
    if (answer) return answer;
    throw timedOut(`no response from ${frame.publish?.subject ?? "the node"} within ${timeoutMs} ms`, "maybe");
  }

  async #run(): Promise<void> {
    const responses = this.connection.stream(Subjects.open, {
      timeoutMs: Infinity,
      signal: this.#ender.signal,
      isHeartbeat: (response) => response.heartbeat !== undefined,
      start: (call) => {
        this.#call = call.on("drain", () => this.#changed.notifyAll());
        this.sendNow({ heartbeats: { intervalMs: HEARTBEAT_MS } });
        const pattern = `${this.#inbox}.*`;
        this.sendNow({ subscribe: { subscription: INBOX_SUBSCRIPTION, pattern } });
        this.subscribers.forEach((subscriber) => this.sendNow(subscriber.frame));
        this.sendNow({ flush: { flush: 0n } });
      },
      onBreak: (error) => {
        this.#call = undefined;
        this.#isReady = false;
        this.#awaited.forEach((answer) => answer(error.with({ happened: "maybe" })));
      },
    });
    for await (const response of responses) this.#handle(response);
    throw AtollError.from({ code: "indeterminate", message: "the node has ended the subscriptions" });
  }

  #handle({ message, lost, flushed, noResponders, denied }: wire.SubjectsResponse): void {
    if (message?.subscription === INBOX_SUBSCRIPTION) {
      this.#awaited.get(message.subject)?.(message);
    } else if (message) {
      this.subscribers.get(message.subscription)?.deliver(message);
    } else if (lost) {
      this.subscribers.get(lost.subscription)?.lose(lost.count === undefined ? undefined : Number(lost.count));
    } else if (flushed?.flush === 0n) {
      this.#isReady = true;
      this.#changed.notifyAll();
      this.subscribers.forEach((subscriber) => subscriber.lose(undefined));
    } else if (flushed) {
      this.#awaited.get(flushed.flush)?.("flushed");
    } else if (noResponders) {
      const text = `no responders for subject ${noResponders.subject}`;
      this.#awaited.get(noResponders.reply)?.(AtollError.from({ code: "not_found", message: text }));
    } else if (denied) {
      const error = AtollError.from({ code: "permission_denied", message: denied.reason });
      if (denied.subscription) this.subscribers.get(denied.subscription)?.fail(error);
      else if (denied.reply) this.#awaited.get(denied.reply)?.(error);
      else this.#denial = error;
    }
  }
}
