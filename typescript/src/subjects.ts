// Publish-subscribe: the messages and subscriptions that the program sees.

import { EventEmitter, on } from "node:events";

import type { Data } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import { invalid, timedOut } from "./errors.js";
import type { SubjectsRequest_Subscribe, SubjectsResponse_Message } from "./generated/atoll/v1/subjects.js";
import { Feed } from "./resource.js";
import { checkSubject, type SubjectSession } from "./subject-session.js";
import { Condition } from "./waiting.js";

/** The buffer of a subscription. Each message counts with {@link MESSAGE_OVERHEAD_BYTES} more. */
const BUFFER_BYTES_MAX = 32 << 20;
const MESSAGE_OVERHEAD_BYTES = 512;

export interface SendOptions extends CallOptions {
  headers?: Record<string, string>;
}

/** The timeout applies to the start. The signal ends the subscription at any time. */
export interface SubscribeOptions extends CallOptions {
  /** Of the subscriptions with the same queue, one gets each message. */
  queue?: string;
  /** Called when messages were lost. After the failure of a node, their number is unknown. */
  onLost?: (count: number | undefined) => void;
}

export class SubjectMessage {
  readonly subject: string;
  readonly body: Buffer;
  readonly headers: Record<string, string>;
  /** The subject for responses, if the message is a request. */
  readonly reply: string | undefined;
  readonly #session: SubjectSession;

  /** @internal */
  constructor(session: SubjectSession, message: SubjectsResponse_Message) {
    this.subject = message.subject;
    this.body = message.payload;
    this.headers = Object.fromEntries(message.headers.map(({ name, value }) => [name, value]));
    this.reply = message.reply || undefined;
    this.#session = session;
  }

  async respond(body: Data, options: SendOptions = {}): Promise<void> {
    if (!this.reply) throw invalid(`the message of subject ${this.subject} is not a request`);
    await this.#session.publish(this.reply, body, options);
  }
}

/** The messages of a pattern, each at most once. It moves to another node when its node fails. */
export class Subscription extends Feed<SubjectMessage> {
  /** @internal */
  protected override readonly kind = "subscription";
  /** @internal */
  readonly frame: SubjectsRequest_Subscribe;
  readonly #session: SubjectSession;
  readonly #onLost: SubscribeOptions["onLost"];
  readonly #confirmed = new Condition();
  readonly #arrivals = new EventEmitter();
  readonly #buffer = on(this.#arrivals, "message", { signal: this.stopped });
  #bufferedBytes = 0;
  #hasStarted = false;

  /** @internal */
  constructor(session: SubjectSession, pattern: string, { queue = "", onLost, signal }: SubscribeOptions) {
    checkSubject(pattern, /(^|\.)>\./, "has tokens after >");
    super(session.connection, signal);
    this.frame = { subscription: session.nextNumber(), pattern, queue };
    this.#session = session;
    this.#onLost = onLost;
  }

  /** @internal */
  async start(options: CallOptions): Promise<void> {
    const timeoutMs = this.connection.timeoutOf(options);
    this.#session.subscribe(this);
    if (await this.#confirmed.wait(timeoutMs, this.stopped)) return;
    throw timedOut(`no node has confirmed the subscription within ${timeoutMs} ms`);
  }

  /** @internal A node has the subscription. Unless it is the first node, messages may be lost. */
  confirm(): void {
    this.lose(undefined);
    this.#hasStarted = true;
    this.#confirmed.notifyAll();
  }

  /** @internal */
  deliver(message: SubjectsResponse_Message): void {
    if (this.#bufferedBytes < BUFFER_BYTES_MAX) {
      this.#bufferedBytes += sizeOf(message);
      this.#arrivals.emit("message", message);
    } else {
      this.lose(1);
    }
  }

  /** @internal An exception of the callback must not end the other subscriptions. */
  lose(count: number | undefined): void {
    if (this.#hasStarted) queueMicrotask(() => this.#onLost?.(count));
  }

  /** @internal */
  protected async *items(): AsyncGenerator<SubjectMessage, void> {
    for await (const [message] of this.#buffer as AsyncIterable<[SubjectsResponse_Message]>) {
      this.#bufferedBytes -= sizeOf(message);
      yield new SubjectMessage(this.#session, message);
    }
  }

  /** @internal */
  protected override finish(): void {
    this.#session.unsubscribe(this.frame.subscription);
  }
}

function sizeOf({ payload, subject, headers }: SubjectsResponse_Message): number {
  const headerBytes = headers.reduce((sum, it) => sum + it.name.length + it.value.length, 0);
  return MESSAGE_OVERHEAD_BYTES + payload.length + subject.length + headerBytes;
}
