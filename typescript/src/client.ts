import { bytes, type Data, integer } from "./arguments.js";
import { type CallOptions, Connection } from "./connection.js";
import { AtollError, hasCode } from "./errors.js";
import type { Awaitable, Job } from "./job.js";
import { Keyspace } from "./keyspace.js";
import { Admin } from "./methods.js";
import { CALL, checkOptions } from "./options.js";
import { Runner, type WorkOnQueuesOptions } from "./runner.js";
import { type ConnectOptions, settingsOf } from "./settings.js";
import type { Stream } from "./stream.js";
import { SubjectSession } from "./subject-session.js";
import { type SendOptions, SubjectMessage, type SubscribeOptions, Subscription } from "./subjects.js";
import { runTransaction, type Transaction } from "./transaction.js";
import type { Copies } from "./versions.js";

export interface KeyspaceOptions extends CallOptions {
  /** By default "raft". */
  protocol?: "raft" | "primary-backup" | "leaderless";
  /** By default 3, or as many as there are nodes. */
  replicas?: number;
  /** With "primary-backup": the replicas that must have a write before it is acknowledged. By default 2. */
  minInSync?: number;
  shards?: number;
  /** The keys at which shards begin, in ascending order. */
  splitKeys?: readonly Data[];
}

/** Connects to a cluster, and logs in if there is a user. */
export async function connect(options: ConnectOptions | string = {}): Promise<Client> {
  if (typeof options === "string") options = { endpoints: options };
  const connection = new Connection(settingsOf(options));
  const { signal } = options;
  try {
    await connection.logIn(signal);
    // This needs no majority, so a program can start on the small side of a partition.
    connection.knownFormat = (await connection.read(Admin.listKeyspaces, {}, { signal })).format;
    if (!connection.knowsCluster) await checkFormat(connection, signal);
  } catch (error) {
    await connection.close();
    throw error;
  }
  return new Client(connection);
}

/** The cluster format of the previous release. */
const FORMAT_MIN = 7;

async function checkFormat(connection: Connection, signal: AbortSignal | undefined): Promise<void> {
  const format = await connection.format({ signal });
  if (format >= FORMAT_MIN) return;
  const message =
    `the cluster has format ${format}, and this version of Atoll needs format ${FORMAT_MIN} or later: ` +
    "upgrade the cluster, or use the version that its nodes run. " +
    "An upgrade with --upgrade-data takes effect when a majority of the nodes runs";
  throw AtollError.from({ code: "unsupported", message });
}

/** A connection to a cluster. One is enough for a process. */
export class Client implements AsyncDisposable {
  readonly #connection: Connection;
  #session: SubjectSession | undefined;

  /** @internal */
  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /**
   * Returns a handle, without checking that the keyspace exists. `copies` is how many replicas of a
   * leaderless one must respond, by default "auto".
   */
  keyspace(name = "default", options: { copies?: Copies } = {}): Keyspace {
    checkOptions(options, ["copies"]);
    return new Keyspace(this.#connection, name, [], options.copies);
  }

  /** Fails with `AlreadyExistsError` if the name is in use. */
  async createKeyspace(name: string, options: KeyspaceOptions = {}): Promise<Keyspace> {
    checkOptions(options, ["protocol", "replicas", "minInSync", "shards", "splitKeys", ...CALL]);
    const splitKeys = options.splitKeys?.map(bytes);
    const replicas = Number(integer("replicas", options.replicas, 1) ?? 0);
    const minInSync = Number(integer("minInSync", options.minInSync, 1) ?? 0);
    const shards = Number(integer("shards", options.shards, 1) ?? (splitKeys ? splitKeys.length + 1 : 0));
    const spec = { name, protocol: options.protocol, replicas, minInSync, shards, splitKeys };
    try {
      await this.#connection.read(Admin.describeKeyspace, { name }, options);
      throw AtollError.from({ code: "already_exists", message: `keyspace ${name} exists` });
    } catch (error) {
      if (!hasCode(error, "not_found")) throw error;
    }
    try {
      await this.#connection.write(Admin.createKeyspace, { spec }, options);
    } catch (error) {
      // The name was free, so a repeat has found the keyspace of an attempt without an answer.
      if (!hasCode(error, "already_exists") || error.happened === "no") throw error;
    }
    return this.keyspace(name);
  }

  /**
   * Runs `body`, and commits its writes if nothing that it read has changed. Otherwise runs it again,
   * so it must have no other effects. After the timeout no new try begins, and the call fails with
   * `ConflictError`. If `body` throws, nothing is written.
   */
  async transaction<T>(body: (tx: Transaction) => T | Promise<T>, options: CallOptions = {}): Promise<T> {
    checkOptions(options);
    options.signal?.throwIfAborted();
    return runTransaction(this.#connection, body, options);
  }

  /** Runs `handler` for the jobs of several queues: in strict order, or by `weights`. */
  work<Body, Result>(
    streams: readonly Stream<Body, Result>[],
    handler: (job: Job<Body>) => Awaitable<NoInfer<Result>>,
    options: WorkOnQueuesOptions<Body> = {},
  ): Promise<Runner> {
    return Runner.start(this.#connection, streams, { plain: handler }, options);
  }

  /** As `work`, in a transaction that also acknowledges the job. So its writes happen exactly once. */
  workInTransaction<Body, Result>(
    streams: readonly Stream<Body, Result>[],
    handler: (tx: Transaction, job: Job<Body>) => Awaitable<NoInfer<Result>>,
    options: WorkOnQueuesOptions<Body> = {},
  ): Promise<Runner> {
    return Runner.start(this.#connection, streams, { inTransaction: handler }, options);
  }

  /** Sends a message to the current subscribers, at most once. It does not wait for the node. */
  async publish(subject: string, body: Data, options: SendOptions = {}): Promise<void> {
    await this.#subjects().publish(subject, body, options);
  }

  /** Returns the first response. Fails with `NotFoundError` if nobody subscribes to the subject. */
  async request(subject: string, body: Data, options: SendOptions = {}): Promise<SubjectMessage> {
    const session = this.#subjects();
    return new SubjectMessage(session, await session.request(subject, body, options));
  }

  /** Returns when all reachable nodes know the subscription. */
  async subscribe(pattern: string, options: SubscribeOptions = {}): Promise<Subscription> {
    checkOptions(options, ["queue", "onLost", ...CALL]);
    const subscription = new Subscription(this.#subjects(), pattern, options);
    return subscription.after(subscription.start(options));
  }

  /** Waits until the node has handled the messages of `publish`, and fails if one was denied or may be lost. */
  async flush(options: CallOptions = {}): Promise<void> {
    checkOptions(options);
    await this.#session?.flush(options);
  }

  /** Releases the client's locks and leases, closes its feeds and runners, and flushes its messages. */
  close(): Promise<void> {
    return this.#connection.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #subjects(): SubjectSession {
    if (!this.#session || this.#session.stopped.aborted) {
      this.#session = new SubjectSession(this.#connection, this.#session);
    }
    return this.#session;
  }
}
