// Publish-subscribe. An invalid frame would end the call that all subscriptions of the client share,
// so subjects, headers and sizes are checked here.

import { bytes, type Data } from "./arguments.js";
import type { CallOptions } from "./connection.js";
import { AtollError, invalid } from "./errors.js";
import type { SubjectsResponse_Message } from "./generated/atoll/v1/subjects.js";
import { Feed } from "./resource.js";
import type { SubjectSession } from "./subject-session.js";
import { Condition } from "./waiting.js";

const SUBJECT_BYTES_MAX = 1024;
const MESSAGE_BYTES_MAX = 1 << 20;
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
    await publish(this.#session, this.reply, body, options);
  }
}

/** The messages of a pattern, each at most once. It moves to another node when its node fails. */
export class Subscription extends Feed<SubjectMessage> {
  readonly #session: SubjectSession;
  readonly #number: bigint;
  readonly #arrived = new Condition();
  #buffer: SubjectsResponse_Message[] = [];
  #bufferedBytes = 0;

  /** @internal */
  static async start(session: SubjectSession, pattern: string, options: SubscribeOptions): Promise<Subscription> {
    checkSubject(pattern, /(^|\.)>\./, "has tokens after >");
    const deadline = performance.now() + session.connection.timeoutOf(options);
    const subscription = new Subscription(session, options.signal);
    const frame = { subscribe: { subscription: subscription.#number, pattern, queue: options.queue } };
    let hasStarted = false;
    const lose = (count: number | undefined) => {
      // An exception of the callback must not end the other subscriptions.
      if (hasStarted) queueMicrotask(() => options.onLost?.(count));
    };
    session.subscribers.set(subscription.#number, {
      frame,
      lose,
      deliver: (message) => subscription.#add(message) || lose(1),
      fail: (reason) => subscription.fail(reason),
    });
    session.sendNow(frame);
    while (!hasStarted) {
      try {
        const timeoutMs = Math.max(1, Math.ceil(deadline - performance.now()));
        await session.confirm({ timeoutMs, signal: subscription.stopped });
        hasStarted = true;
      } catch (error) {
        const isTemporary = error instanceof AtollError && error.retry !== "never";
        if (!isTemporary || performance.now() >= deadline) subscription.fail(error);
      }
      subscription.stopped.throwIfAborted();
    }
    return subscription;
  }

  private constructor(session: SubjectSession, signal: AbortSignal | undefined) {
    super(session.connection, signal);
    this.#session = session;
    this.#number = session.nextNumber();
  }

  /** @internal */
  protected async *items(): AsyncGenerator<SubjectMessage, void> {
    for (;;) {
      if (this.#buffer.length === 0) await this.#arrived.wait(Infinity, this.stopped);
      const messages = this.#buffer;
      this.#buffer = [];
      for (const message of messages) {
        this.#bufferedBytes -= sizeOf(message);
        yield new SubjectMessage(this.#session, message);
      }
    }
  }

  /** @internal */
  protected override finish(): Promise<void> {
    this.#session.subscribers.delete(this.#number);
    this.#session.sendNow({ unsubscribe: { subscription: this.#number } });
    return Promise.resolve();
  }

  /** Returns false if the buffer is full. */
  #add(message: SubjectsResponse_Message): boolean {
    if (this.#bufferedBytes >= BUFFER_BYTES_MAX) return false;
    this.#bufferedBytes += sizeOf(message);
    this.#buffer.push(message);
    this.#arrived.notifyAll();
    return true;
  }
}

/** @internal */
export async function publish(
  session: SubjectSession,
  subject: string,
  body: Data,
  options: SendOptions,
): Promise<void> {
  await session.send({ publish: frameOf(subject, body, options) }, options);
}

/** @internal */
export async function request(
  session: SubjectSession,
  subject: string,
  body: Data,
  options: SendOptions,
): Promise<SubjectMessage> {
  return new SubjectMessage(session, await session.request(frameOf(subject, body, options), options));
}

function frameOf(subject: string, body: Data, options: SendOptions) {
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

function checkSubject(subject: string, forbidden: RegExp, reason: string): void {
  const size = Buffer.byteLength(subject);
  if (size > SUBJECT_BYTES_MAX) throw invalid(`subject has ${size} bytes, limit ${SUBJECT_BYTES_MAX}`);
  if (/[ \t\r\n\f\0]|(^|\.)(\.|$)/.test(subject)) {
    throw invalid(`subject "${subject}" has whitespace or an empty token`);
  }
  if (forbidden.test(subject)) throw invalid(`subject "${subject}" ${reason}`);
}

function sizeOf({ payload, subject, headers }: SubjectsResponse_Message): number {
  const headerBytes = headers.reduce((sum, it) => sum + it.name.length + it.value.length, 0);
  return MESSAGE_OVERHEAD_BYTES + payload.length + subject.length + headerBytes;
}
