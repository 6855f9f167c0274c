import { bytes, type Data, integer, milliseconds } from "./arguments.js";
import type { Bodies } from "./bodies.js";
import type { CallOptions, Connection, RepeatOptions } from "./connection.js";
import * as controls from "./controls.js";
import { invalid } from "./errors.js";
import type { Guard } from "./generated/atoll/v1/atoll.js";
import type { NewStreamMessage } from "./generated/atoll/v1/streams.js";
import type { Awaitable, Job } from "./job.js";
import { followJob, jobResult, type JobStatus, jobStatus } from "./job-status.js";
import * as jobs from "./jobs.js";
import { joinRequestsOf, type PublishJoinOptions } from "./join.js";
import { nameOf, type TurnLimits } from "./key-order.js";
import type { Keyspace } from "./keyspace.js";
import { Message, newMessage, PUBLISH, type PublishOptions } from "./message.js";
import { type Fields, Kv, type Method, Streams } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { Publisher } from "./publisher.js";
import { Feed } from "./resource.js";
import { Runner, type WorkOptions } from "./runner.js";
import type { Duration, Time } from "./time.js";
import type { Transaction } from "./transaction.js";
import { type ConsumeOptions, Worker } from "./worker.js";

export interface StreamLimits extends CallOptions {
  maxAgeMs?: Duration;
  /** By default 1 GiB. */
  maxBytes?: number;
  maxMessages?: number;
}

export interface StreamOptions extends StreamLimits {
  /** A message is removed once every consumer has acknowledged it. */
  work?: boolean;
  partitions?: number;
  /** Patterns of the subjects whose messages the stream stores. */
  subjects?: string[];
}

/** The timeout applies to the start. The signal ends the reader at any time. */
export interface ReadOptions extends CallOptions {
  /**
   * An offset, or the `position` of an earlier reader. By default the first message that is kept. A position fails with
   * a `CompactedError` after the stream was restored, or deleted and created again.
   */
  from?: bigint | string;
  /** Waits for further messages instead of ending at the last one. */
  follow?: boolean;
  /** Goes on if the stream's limits have removed the next messages, instead of failing with a `CompactedError`. */
  skipRemoved?: boolean;
}

export interface StreamInfo {
  messages: bigint;
  bytes: bigint;
  /** The position after the last message. */
  end: string;
  consumers: {
    name: string;
    /** Messages that no worker has got yet. */
    waiting: bigint;
    /** Messages that workers have. */
    held: bigint;
    /** Messages that wait for their next try. */
    retrying?: bigint;
    /** The same under its earlier name. */
    paused: bigint;
    failures: bigint;
    workers: bigint;
  }[];
}

/** @internal Names a stream in requests. */
export interface StreamName {
  keyspace: string;
  stream: Buffer;
}

/** A durable sequence of messages. `Body` is what it publishes, and `Result` is what its handlers return. */
export class Stream<Body = Data, Result = unknown> {
  /** @internal */
  readonly name: StreamName;
  /** @internal */
  readonly guards: Guard[];
  /** @internal */
  readonly keyspace: Keyspace;
  /** @internal */
  readonly bodies: Bodies<Body>;
  readonly #connection: Connection;
  readonly #publisher: Publisher;

  /** @internal */
  constructor(connection: Connection, keyspace: Keyspace, stream: Buffer, bodies: Bodies<Body>) {
    this.name = { keyspace: keyspace.name, stream };
    this.guards = keyspace.guards;
    this.keyspace = keyspace;
    this.bodies = bodies;
    this.#connection = connection;
    this.#publisher = new Publisher(connection, this.name, this.guards);
  }

  /** Does nothing if the stream exists with the same options. A limit that is left out matches any. */
  async create(options: StreamOptions = {}): Promise<void> {
    checkOptions(options, ["work", "maxAgeMs", "maxBytes", "maxMessages", "partitions", "subjects", ...CALL]);
    const limits = {
      work: options.work,
      maxAgeMs: milliseconds("maxAgeMs", options.maxAgeMs, 1),
      maxBytes: integer("maxBytes", options.maxBytes, 1),
      maxMessages: integer("maxMessages", options.maxMessages, 1),
    };
    const partitions = Number(integer("partitions", options.partitions, 1) ?? 0);
    const request = { ...this.name, options: limits, partitions, subjects: options.subjects };
    await this.#configure(Streams.create, request, options);
  }

  /** Changes the limits that are given. 0 removes the limit of the age or of the number of messages. */
  async update(options: StreamLimits): Promise<void> {
    checkOptions(options, ["maxAgeMs", "maxBytes", "maxMessages", ...CALL]);
    const limits = {
      maxAgeMs: milliseconds("maxAgeMs", options.maxAgeMs),
      maxBytes: integer("maxBytes", options.maxBytes, 1),
      maxMessages: integer("maxMessages", options.maxMessages),
    };
    await this.#configure(Streams.update, { ...this.name, ...limits }, options);
  }

  /** Returns when the message is durable. `duplicate` says that its `id` was known. */
  async publish(
    body: Body,
    options: PublishOptions & CallOptions = {},
  ): Promise<{ offset: bigint; partition: number | undefined; duplicate: boolean }> {
    checkOptions(options, [...PUBLISH, ...CALL]);
    const { offset, partition, duplicate } = await this.#publisher.publish(this.messageOf(body, options), options);
    return { offset, partition, duplicate };
  }

  /** As `publish`, and returns the id of the job. */
  publishJob(body: Body, options: jobs.JobOptions & CallOptions = {}): Promise<jobs.PublishedJob> {
    return this.#publishJob(body, options);
  }

  /** As `publishJob`, for a job that is due at `time` by the cluster's clock. */
  async publishJobAt(
    body: Body,
    time: Time,
    options: Omit<jobs.JobOptions, "delayMs"> & CallOptions = {},
  ): Promise<jobs.PublishedJob> {
    return this.#publishJob(body, options, jobs.dueTime(time));
  }

  /**
   * Publishes a job for each of `bodies`. When all have succeeded or died, one job with `lastBody` goes to
   * `lastStream`. Within a day, a repeat with the same `id` publishes only the jobs that are missing.
   */
  async publishJoin<Last>(
    id: Data,
    bodies: Iterable<Body>,
    lastStream: Stream<Last>,
    lastBody: NoInfer<Last>,
    options: PublishJoinOptions = {},
  ): Promise<{ duplicate: boolean }> {
    let duplicate = true;
    for (const request of joinRequestsOf({ id, stream: this, bodies, lastStream, lastBody }, options)) {
      const page = await this.#configure(Streams.publishJoin, request, options);
      duplicate &&= page.duplicate;
    }
    return { duplicate };
  }

  /** Returns the status of the last job with this name, or undefined if the name has neither a job nor an outcome. */
  jobStatus(name: Data, options?: CallOptions): Promise<JobStatus<Result> | undefined> {
    return jobStatus(this.#connection, this.name, name, options);
  }

  /**
   * Yields the status of a named job whenever it has changed, until the job has ended. By default it waits without
   * a limit, also through outages. It fails with `NotFoundError` if the name has neither a job nor an outcome.
   */
  followJob(name: Data, options: CallOptions = {}): AsyncGenerator<JobStatus<Result>, void> {
    return followJob(this.#connection, this.name, name, options);
  }

  /** Waits as `followJob` does, and returns the handler's result. A dead or cancelled job gives a `JobFailedError`. */
  jobResult(name: Data, options: CallOptions = {}): Promise<Result> {
    return jobResult(this.#connection, this.name, name, options);
  }

  /** Returns a page, which may be empty although it has a `next`. */
  async listJobs(
    consumer: Data,
    state: jobs.QueuedJobState,
    options: jobs.ListJobsOptions = {},
  ): Promise<{ jobs: jobs.QueuedJob[]; next: string | undefined }> {
    checkOptions(options, ["from", "limit", ...CALL]);
    const from = bytes(options.from ?? "").toString();
    const request = { ...this.name, consumer: bytes(consumer), state, from, limit: jobs.pageLimit(options.limit) };
    const page = await this.#connection.read(Streams.listJobs, request, options);
    return { jobs: page.jobs.map(jobs.queuedJob), next: page.next || undefined };
  }

  async countJobs(consumer: Data, options?: CallOptions): Promise<Record<jobs.QueuedJobState, bigint>> {
    checkOptions(options);
    const request = { ...this.name, consumer: bytes(consumer) };
    const { inProgress, ...others } = await this.#connection.read(Streams.countJobs, request, options);
    return { ...others, in_progress: inProgress };
  }

  /** Removes a job of a work stream, or a dead letter. If a worker has it, that takes `force`, which aborts `job.signal`. */
  async cancelJob(id: string, options: { force?: boolean } & CallOptions = {}): Promise<jobs.JobOutcome> {
    checkOptions(options, ["force", ...CALL]);
    await this.#checkGuards(options);
    const request = { ...this.name, job: bytes(id).toString(), force: options.force };
    return jobs.jobOutcome(await this.#connection.command(Streams.cancelJob, request, options));
  }

  /** Removes the jobs of a name that wait. The outcome is "done" if there was one. */
  async cancelNamedJob(name: Data, options?: CallOptions): Promise<jobs.JobOutcome> {
    checkOptions(options);
    const request = { ...this.name, name: bytes(name) };
    const cancel = async (limits: TurnLimits) => {
      await this.#checkGuards({ signal: limits.signal, timeoutMs: limits.timeoutMs });
      return this.#connection.command(Streams.cancelNamedJob, request, limits);
    };
    const key = nameOf(request.keyspace, request.name, request.stream);
    const send = (_: unknown[], limits: TurnLimits) => [cancel(limits)];
    return jobs.jobOutcome(
      await this.#connection.inOrder({ key, item: request, bytes: request.name.length, send }, options),
    );
  }

  /** Ends the delay or the backoff of a job, or retries a dead letter. */
  async runJobNow(id: string, options?: CallOptions): Promise<jobs.JobOutcome> {
    checkOptions(options);
    await this.#checkGuards(options);
    return jobs.jobOutcome(
      await this.#connection.command(Streams.runJobNow, { ...this.name, job: bytes(id).toString() }, options),
    );
  }

  /** Cancels all jobs that no worker has, and returns their number. Dead letters stay. */
  purgeJobs(options: CallOptions = {}): Promise<bigint> {
    return this.#purge(Streams.purgeJobs, options);
  }

  /** Removes the dead letters of all consumers, and returns their number. */
  purgeDeadJobs(options: CallOptions = {}): Promise<bigint> {
    return this.#purge(Streams.purgeDeadJobs, options);
  }

  async info(options?: CallOptions): Promise<StreamInfo> {
    checkOptions(options);
    const request = { ...this.name, countsOnly: true };
    const info = await this.#connection.read(Streams.info, request, options);
    const ends = info.partitions.map(({ next }, partition) => `${partition}:${next}`);
    return {
      messages: info.messages ?? info.next - info.first,
      bytes: info.bytes,
      // Nodes of 0.5.0 send no end.
      end: info.end || ends.join() || String(info.next),
      consumers: info.consumers.map(({ name, waiting, held, paused, failures, workers }) => {
        return { name: name.toString(), waiting, held, retrying: paused, paused, failures, workers };
      }),
    };
  }

  /** Stops the deliveries to a consumer. Messages in progress finish. */
  async pause(consumer: Data, options: controls.PauseOptions = {}): Promise<void> {
    const request = { ...this.name, consumer: bytes(consumer), ...controls.pauseOf(options) };
    await this.#configure(Streams.pause, request, options);
  }

  async resume(consumer: Data, options?: CallOptions): Promise<void> {
    checkOptions(options);
    await this.#configure(Streams.resume, { ...this.name, consumer: bytes(consumer) }, options);
  }

  /** Changes the limits of a consumer, over all its workers. It need not exist yet. */
  async limit(consumer: Data, options: controls.LimitOptions): Promise<void> {
    const request = { ...this.name, consumer: bytes(consumer), ...controls.limitsOf(options) };
    await this.#configure(Streams.limit, request, options);
  }

  /** Publishes a message at recurring times, with its time in the header `atoll-due`. A repeat changes nothing. */
  async setSchedule(name: Data, body: Body, options: controls.ScheduleOptions): Promise<controls.ScheduleInfo> {
    const request = {
      ...this.name,
      name: bytes(name),
      schedule: controls.scheduleOf(this.bodies.encode(body), options),
    };
    return controls.scheduleInfo(await this.#configure(Streams.setSchedule, request, options));
  }

  /** Fails with a `NotFoundError` if there is no such schedule, as it may after a lost response. */
  async deleteSchedule(name: Data, options?: CallOptions): Promise<void> {
    checkOptions(options);
    await this.#configure(Streams.deleteSchedule, { ...this.name, name: bytes(name) }, options);
  }

  /** Setting the schedule again does not end the pause. */
  async pauseSchedule(name: Data, options?: CallOptions): Promise<void> {
    checkOptions(options);
    await this.#configure(Streams.pauseSchedule, { ...this.name, name: bytes(name) }, options);
  }

  /** Continues from the present, without the occurrences of the pause. */
  async resumeSchedule(name: Data, options?: CallOptions): Promise<void> {
    checkOptions(options);
    await this.#configure(Streams.resumeSchedule, { ...this.name, name: bytes(name) }, options);
  }

  /** Publishes a schedule's message now, even if it is paused. */
  async runSchedule(name: Data, options?: CallOptions): Promise<jobs.PublishedJob> {
    checkOptions(options);
    await this.#checkGuards(options);
    const request = { ...this.name, name: bytes(name) };
    const { job, duplicate } = await this.#connection.command(Streams.runSchedule, request, options);
    return { id: job, duplicate };
  }

  async schedule(name: Data, options?: CallOptions): Promise<controls.ScheduleInfo | undefined> {
    checkOptions(options);
    const { schedule } = await this.#connection.read(Streams.getSchedule, { ...this.name, name: bytes(name) }, options);
    return schedule && controls.scheduleInfo(schedule);
  }

  /** Returns a page of up to `limit` schedules, by default 100. `after` is the `next` of the page before. */
  async schedules(
    options: { after?: Data; limit?: number } & CallOptions = {},
  ): Promise<{ schedules: controls.ScheduleInfo[]; next: Buffer | undefined; total: bigint }> {
    checkOptions(options, ["after", "limit", ...CALL]);
    const request = { ...this.name, after: bytes(options.after ?? ""), limit: jobs.pageLimit(options.limit) };
    const { schedules, next, total } = await this.#connection.read(Streams.schedules, request, options);
    return { schedules: schedules.map(controls.scheduleInfo), next: next.length > 0 ? next : undefined, total };
  }

  /** Returns the consumers that are paused or have limits, and the first schedules. */
  async controls(
    options?: CallOptions,
  ): Promise<{
    consumers: controls.ConsumerControl[];
    schedules: controls.ScheduleInfo[];
    hasMoreSchedules?: boolean;
  }> {
    checkOptions(options);
    const { consumers, schedules, hasMoreSchedules } = await this.#connection.read(
      Streams.controls,
      this.name,
      options,
    );
    return {
      consumers: consumers.map(controls.consumerControl),
      schedules: schedules.map(controls.scheduleInfo),
      hasMoreSchedules,
    };
  }

  /** Reads the messages in order, without a consumer. */
  read(options: ReadOptions = {}): Reader {
    checkOptions(options, ["from", "follow", "skipRemoved", ...CALL]);
    return new Reader(this.#connection, this.name, options);
  }

  /** Joins a consumer, which is created if needed. Its workers share the messages. */
  async consume(consumer: Data, options: ConsumeOptions = {}): Promise<Worker> {
    checkOptions(options, ["prefetch", "ttlMs", "tries", "holdMs", "byKey", "from", ...CALL]);
    const worker = new Worker(this.#connection, this, consumer, options);
    return worker.after(worker.start(options));
  }

  /** Runs `handler` for each job. A return acknowledges the job, and an exception fails it. */
  work(handler: (job: Job<Body>) => Awaitable<Result>, options: WorkOptions<Body> = {}): Promise<Runner> {
    return Runner.start(this.#connection, [this], { plain: handler }, options);
  }

  /** As `work`, in a transaction that also acknowledges the job. So its writes happen exactly once. */
  workInTransaction(
    handler: (tx: Transaction, job: Job<Body>) => Awaitable<Result>,
    options: WorkOptions<Body> = {},
  ): Promise<Runner> {
    return Runner.start(this.#connection, [this], { inTransaction: handler }, options);
  }

  /** @internal */
  messageOf(body: Body, options: jobs.JobOptions): Fields<NewStreamMessage> {
    const message = newMessage(this.bodies.encode(body), options, this.#connection.traceparent());
    message.headers?.push(...jobs.jobHeadersOf(options));
    return message;
  }

  async #publishJob(body: Body, options: jobs.JobOptions & CallOptions, dueAtMs?: bigint): Promise<jobs.PublishedJob> {
    checkOptions(options, [...jobs.JOB, ...CALL]);
    const message = this.messageOf(body, options);
    const naming = jobs.namingOf(options);
    if (naming) return this.#publisher.publishNamed({ ...naming, message, dueAtMs }, options);
    return jobs.publishedJob(await this.#publisher.publish({ ...message, dueAtMs, needsJobId: true }, options));
  }

  /** A purge that may have happened is not repeated, because that would remove later jobs too. */
  async #purge(method: typeof Streams.purgeJobs, options: CallOptions): Promise<bigint> {
    checkOptions(options, CALL);
    const attemptMs = this.#connection.timeoutOf(options);
    const once: RepeatOptions = { ...options, attemptMs, endsAt: (error) => error.happened !== "no" };
    return (await this.#configure(method, this.name, once)).jobs;
  }

  async #configure<Q, R>(method: Method<Q, R>, request: Fields<Q>, options?: RepeatOptions): Promise<R> {
    await this.#checkGuards(options);
    return this.#connection.write(method, request, options);
  }

  /** Most requests on streams have no field for guards, so the guards are checked just before them. */
  async #checkGuards(options?: CallOptions): Promise<void> {
    if (this.guards.length > 0) {
      // A transaction needs a key. The result of the comparison does not matter.
      const parts = this.guards.map((it) => ({ keyspace: it.keyspace, guards: [it], compare: [{ key: it.lock }] }));
      await this.#connection.command(Kv.transact, { parts }, options);
    }
  }
}

/** The messages of a stream, each once. It continues at another node when its node fails. */
export class Reader extends Feed<Message> {
  /** @internal */
  protected override readonly kind = "reader";
  readonly #name: StreamName;
  readonly #options: ReadOptions;
  /** The next offset of each partition. Without partitions, the only key is undefined. */
  readonly #offsets = new Map<number | undefined, bigint>();
  /** "@" and the id of the stream, which only nodes read. It is empty before cluster format 8. */
  #suffix: string;

  /** @internal */
  constructor(connection: Connection, name: StreamName, options: ReadOptions) {
    const from = String(options.from ?? "");
    if (!/^((\d+|\d+:\d+(,\d+:\d+)*)(@\w+)?)?$/.test(from)) {
      throw invalid(`from is ${from}, but must be an offset or a position such as 0:17,1:4`);
    }
    super(connection, options.signal);
    this.#name = name;
    this.#options = options;
    this.#suffix = suffixOf(from);
    for (const [, partition, offset = ""] of from.replace(this.#suffix, "").matchAll(/(?:(\d+):)?(\d+)/g)) {
      this.#offsets.set(partition === undefined ? undefined : Number(partition), BigInt(offset));
    }
  }

  /** A reader that starts here begins with the message after the last one of this reader. */
  get position(): string {
    const parts = [...this.#offsets].map(([at, next]) => (at === undefined ? next : `${at}:${next}`));
    return parts.join() + this.#suffix;
  }

  /** @internal */
  protected async *items(): AsyncGenerator<Message, void> {
    // With it, a node refuses to continue in a new stream of the same name.
    let birth: bigint | undefined;
    const pages = this.follow(Streams.read, this.#options, () => {
      const offset = this.#offsets.get(undefined);
      const from = offset === undefined || this.#suffix ? { position: this.position } : { offset };
      const { follow, skipRemoved } = this.#options;
      return { ...this.#name, ...from, birth, follow, skipRemoved };
    });
    for await (const page of pages) {
      if (page.heartbeat) continue;
      birth = page.birth;
      this.#suffix = suffixOf(page.position);
      // A bare offset, such as 0, is only the start of a stream with partitions.
      if (page.partition !== undefined) this.#offsets.delete(undefined);
      for (const message of page.messages) {
        this.#offsets.set(page.partition, message.offset + 1n);
        yield new Message(message, page.partition);
      }
      this.#offsets.set(page.partition, page.resume);
    }
  }
}

function suffixOf(position: string): string {
  return /@.*/.exec(position)?.[0] ?? "";
}
