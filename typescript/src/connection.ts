// Repeats calls until they succeed or time out.
//
// All calls begin at one node. A call that fails or is slow there takes a detour: it is repeated at the
// next node. The fault may lie with its shard, and the next node may be frozen. So the other calls move
// only when a detour has worked, or when their node has stopped answering.
//
// A slow attempt runs on, since it may still succeed in time. Its node may also be frozen, so attempts
// with short deadlines begin beside it.
// A repeat sends the same bytes, so the shard recognizes the command id of a write and returns its
// first reply.

import { Metadata } from "@grpc/grpc-js";

import { type Attempt, type SharedCall, SKIPPED } from "./call-stream.js";
import { CommandIds } from "./command-ids.js";
import { CLUSTER, Endpoint, HEARTBEAT_MS, type StreamingCall } from "./endpoint.js";
import { AtollError, closed, hasCode, invalid, timedOut, withOutcome } from "./errors.js";
import type { CommandId, TxnRequest } from "./generated/atoll/v1/atoll.js";
import { KeyOrder, type Place, type Turn } from "./key-order.js";
import { Admin, Auth, type Fields, Kv, type Method } from "./methods.js";
import type { Settings } from "./settings.js";
import { type Duration, durationMs } from "./time.js";
import { ignore, onAbort, Semaphore, sleep, within } from "./waiting.js";

/** For each {@link queueOf}. Further calls wait in the client, where their attempts can't time out. */
const CALLS_MAX = 256;
/** An attempt is slow after this time. It doubles after each attempt that was slow to fail. */
const ATTEMPT_MS = 2000;
const ATTEMPT_MS_MAX = 60_000;
/** An attempt with less time left would only replace the last error with a timeout. */
const ATTEMPT_MS_MIN = 50;
/** A large request gets more time, at this rate. */
const BYTES_PER_MS = 2000;
const BACKOFF_MS_MAX = 250;
/** For so long, other nodes are preferred to one that gave no answer. */
const AVOID_MS = 10_000;
/** The silence that ends a streaming call. It doubles until a heartbeat arrives, for slow links. */
const SILENCE_MS = 3 * HEARTBEAT_MS;
const SILENCE_MS_MAX = 24 * HEARTBEAT_MS;

export interface CallOptions {
  /** Ends the call, which then rejects with the signal's reason. A write may have happened. */
  signal?: AbortSignal;
  /** The limit of the call, with its retries. By default that of the client. */
  timeoutMs?: Duration;
}

export interface RepeatOptions extends CallOptions {
  /** A fixed deadline for each attempt. */
  attemptMs?: number;
  /** The node waits until the attempt's deadline, so a timeout is no reason to leave it. */
  waits?: boolean;
  /** An earlier attempt of the call is still running. */
  isBeside?: boolean;
  /** The node for the first attempt, instead of the current one. */
  detour?: Endpoint;
  /** The call's place in the order of its key. */
  place?: Place;
  /** Takes the place of the repeats of a read that has given way to later writes. It returns the read's response. */
  readEarlier?: (signal: AbortSignal | undefined) => Promise<unknown>;
  /** Selects temporary errors after which the call is not repeated. */
  endsAt?: (error: AtollError) => boolean;
  /** Its response may be large, and would then delay the other calls of a stream. */
  isLarge?: boolean;
  /** Is called before each attempt other than the first. */
  onRepeat?: () => unknown;
}

/** The request of a write that has a command id. */
export type Command = { id: CommandId | undefined };

/** The response of a streaming call. */
export type Streamed = { heartbeat?: unknown };

export interface StreamingOptions extends CallOptions {
  /** Sends the first requests of each attempt. */
  start: (call: StreamingCall) => void;
  /** Returns the request, if the call has only one. A watch can then begin in the stream of calls. */
  request?: () => Buffer;
  onBreak?: (error: AtollError) => void;
}

/** The fields in which requests name their keyspace. */
type Addressed = { keyspace?: string; parts?: Fields<TxnRequest>[] };

/** The node, the token and the start of an attempt. */
interface Route {
  endpoint: Endpoint;
  metadata: Metadata;
  sentAt: number;
  isDetour: boolean;
  /** The node for the next attempt, if this one has failed and its node may be at fault. */
  next?: Endpoint;
}

export class Connection {
  /** What the client closes before it closes the connection. */
  readonly resources = new Set<{ close(): Promise<void> }>();
  /** For each keyspace whose protocol a write has shown. */
  readonly isLeaderless = new Map<string, boolean>();
  /** The cluster format when the client connected, or 0 if the node did not tell it. A format never decreases. */
  knownFormat = 0;
  readonly #settings: Settings;
  readonly #endpoints: Endpoint[];
  readonly #ids = new CommandIds();
  readonly #order = new KeyOrder();
  readonly #calls = new Map<string, Semaphore>();
  /** For each {@link kindOf}: the detour for which a call had no time left. The next such call takes it. */
  readonly #detours = new Map<string, { endpoint: Endpoint; until: number }>();
  #current: Endpoint;
  /** The cluster that this client has met first. */
  #cluster: string | undefined;
  #metadata = metadataOf(undefined, undefined);
  #loggingIn: Promise<void> | undefined;
  #isClosed = false;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.#endpoints = settings.addresses.map((it) => new Endpoint(it, settings.tls));
    this.#current = this.#endpoints[0] as Endpoint;
  }

  timeoutOf({ timeoutMs = this.#settings.timeoutMs }: CallOptions = {}): number {
    const limitMs = durationMs("timeoutMs", timeoutMs);
    if (!(limitMs > 0)) throw invalid(`timeoutMs is ${String(timeoutMs)}, but must be above 0`);
    return limitMs;
  }

  /** The span of the caller, if the program has a way to tell it. */
  traceparent(): string | undefined {
    return this.#settings.traceparent?.();
  }

  /** Sends a call in the order of its key. Its timeout counts from now. */
  inOrder<Item, R>(turn: Turn<Item, R>, options: CallOptions | undefined): Promise<R> {
    return this.#order.run(turn, this.timeoutOf(options), options?.signal);
  }

  /** Makes a call that has no effect. */
  async read<Q, R>(method: Method<Q, R>, request: Fields<Q>, options?: RepeatOptions): Promise<R> {
    try {
      return await this.write(method, request, options);
    } catch (error) {
      throw withOutcome(error, "no");
    }
  }

  /** Makes a call that is safe to repeat as it is. */
  write<Q, R>(method: Method<Q, R>, request: Fields<Q>, options: RepeatOptions = {}): Promise<R> {
    return this.#admit(request, options, (deadline) => this.#repeat(method, request, deadline, options));
  }

  /** Makes a call with a command id, so that it is applied at most once. */
  command<Q extends Command, R>(method: Method<Q, R>, request: Fields<Q>, options: RepeatOptions = {}): Promise<R> {
    const response = this.#admit(request, options, async (deadline) => {
      for (;;) {
        const id = this.#ids.begin();
        try {
          // V8 needs several times as long for `{ ...request, id }`.
          return await this.#repeat(method, Object.assign({ id }, request), deadline, options);
        } catch (error) {
          if (!hasCode(error, "session_expired")) throw error;
          this.#ids.retire(id);
          if (error.happened !== "no" || performance.now() >= deadline) throw error;
        } finally {
          this.#ids.end(id);
        }
      }
    });
    if (options.place) options.place.response = response;
    return response;
  }

  /** As `write`, for renewals, releases and long polls. They neither wait for other calls nor delay them. */
  poll<Q, R>(method: Method<Q, R>, request: Fields<Q>, options: RepeatOptions): Promise<R> {
    return this.#repeat(method, request, performance.now() + this.timeoutOf(options), options);
  }

  /** Yields the responses of a streaming call. The timeout applies until the first response. */
  async *stream<Q, R extends Streamed>(method: Method<Q, R>, options: StreamingOptions): AsyncGenerator<R, void> {
    const { signal } = options;
    let deadline = performance.now() + this.timeoutOf(options);
    let silenceMs = SILENCE_MS;
    let request = method.path === Kv.watch.path ? options.request : undefined;
    let detour: Endpoint | undefined;
    for (let failures = 0; ; failures++) {
      const route = this.#route(signal, "no", detour);
      const { endpoint, metadata } = route;
      const timeoutMs = Math.min(silenceMs, Math.ceil(deadline - performance.now()));
      const attempt = { path: method.path, metadata, timeoutMs, signal };
      // In the stream of calls, the timeout also covers the second response, which may be a heartbeat.
      const shared = timeoutMs === SILENCE_MS && request ? endpoint.beginWatch(attempt, request()) : undefined;
      request = undefined;
      if (!shared) attempt.metadata = metadataOfStream(metadata);
      try {
        for await (const encoded of shared ?? endpoint.stream(attempt, options.start)) {
          const response = method.decode(encoded);
          if (response.heartbeat) {
            silenceMs = SILENCE_MS;
            failures = 0;
          }
          this.#follow(route);
          deadline = Infinity;
          attempt.timeoutMs = silenceMs;
          yield response;
        }
        if (!shared) return;
      } catch (error) {
        signal?.throwIfAborted();
        if (!(error instanceof AtollError)) throw error;
        options.onBreak?.(error);
        if (error.code === "deadline_exceeded") silenceMs = Math.min(2 * silenceMs, SILENCE_MS_MAX);
        const last = await this.#recover(error, route, failures, { signal, deadline });
        if (last) throw withOutcome(last, "no");
        detour = route.next;
      }
    }
  }

  /** Gets a new token, if the client has a user. Concurrent calls share one login. */
  logIn(signal?: AbortSignal): Promise<void> {
    return (this.#loggingIn ??= this.#renewToken(signal).finally(() => (this.#loggingIn = undefined)));
  }

  async close(): Promise<void> {
    // What fails to close, such as a lock, ends with its TTL.
    while (this.resources.size > 0) {
      await Promise.allSettled([...this.resources].map((resource) => resource.close()));
    }
    this.#isClosed = true;
    this.#endpoints.forEach((endpoint) => endpoint.close());
  }

  async #renewToken(signal: AbortSignal | undefined): Promise<void> {
    if (!this.#settings.login) return;
    try {
      const { token } = await this.poll(Auth.login, this.#settings.login, { signal });
      this.#metadata = metadataOf(token, this.#cluster);
    } catch (error) {
      if (!hasCode(error, "precondition_failed")) throw withOutcome(error, "no");
      // The cluster has no users at present.
      this.#metadata = metadataOf(undefined, this.#cluster);
    }
  }

  async #admit<R>(request: unknown, options: RepeatOptions, call: (deadline: number) => Promise<R>): Promise<R> {
    const timeoutMs = this.timeoutOf(options);
    const deadline = performance.now() + timeoutMs;
    // A call that waits for an earlier one must not have the permit that the earlier one needs.
    if (options.place?.follows) return call(deadline);
    const queue = queueOf(request as Addressed);
    const calls = this.#calls.getOrInsertComputed(queue, () => new Semaphore(CALLS_MAX));
    const acquired = calls.acquire(timeoutMs - ATTEMPT_MS_MIN, options.signal);
    if (acquired !== true && !(await acquired)) {
      throw timedOut(`the call has waited ${timeoutMs} ms for ${CALLS_MAX} earlier calls (${queue})`);
    }
    try {
      return await call(deadline);
    } finally {
      if (calls.release() === CALLS_MAX) this.#calls.delete(queue);
    }
  }

  async #repeat<Q, R>(method: Method<Q, R>, request: Fields<Q>, deadline: number, options: RepeatOptions): Promise<R> {
    const { signal, place } = options;
    const readEarlier = options.readEarlier as ((signal: AbortSignal | undefined) => Promise<R>) | undefined;
    const encoded = method.encode(request);
    const firstMs = Math.min(ATTEMPT_MS, this.timeoutOf(options) / 3);
    let attemptMs = options.attemptMs ?? firstMs + encoded.length / BYTES_PER_MS;
    const mayRunOn = !options.attemptMs && !options.isBeside;
    let happened: "no" | "maybe" = "no";
    let detour = options.detour ?? this.#takeDetour(method.path, request as Addressed);
    for (let failures = 0; ; failures++) {
      let after: SharedCall | undefined;
      while (place && !place.isFree() && !(after = place.attemptToFollow(encoded.length))) {
        await place
          .wait(deadline, signal)
          .catch((error: unknown) => Promise.reject(withOutcome(error as Error, happened)));
      }
      const route = this.#route(signal, happened, detour);
      // A node would refuse a login that carries the old token.
      const metadata = metadataFor(method.path, route.metadata, this.#cluster);
      const { sentAt } = route;
      const timeoutMs = Math.ceil(
        Math.min(mayRunOn ? Math.max(attemptMs, ATTEMPT_MS_MAX) : attemptMs, deadline - sentAt),
      );
      const isRepeat = failures > 0 || options.isBeside;
      if (isRepeat) options.onRepeat?.();
      const { isLarge } = options;
      const attempt: Attempt = { path: method.path, metadata, timeoutMs, signal, after, isRepeat, isLarge };
      if (this.#cluster === undefined) attempt.onCluster = (id) => this.#stayWith(id);
      const answer = route.endpoint.call(attempt, encoded).then(method.decode);
      if (route.isDetour) answer.then(() => this.#follow(route), ignore);
      place?.onAttempt(after);
      // A call that fails again and again would have the later ones sent each time.
      if (attempt.shared && failures === 0) place?.offer(attempt.shared);
      try {
        if (!mayRunOn || attemptMs >= timeoutMs) return await answer;
        // The time of a call that follows others counts from the last reply to one of them.
        for (let leftMs = attemptMs; leftMs > 0;) {
          const response = await within(answer, leftMs);
          if (response !== undefined) return response;
          leftMs = (attempt.shared?.chain.repliedAt ?? -Infinity) + attemptMs - performance.now();
        }
      } catch (error) {
        signal?.throwIfAborted();
        if (!(error instanceof AtollError)) throw error;
        if (error === SKIPPED) {
          if (performance.now() >= deadline)
            throw timedOut("the call has waited for earlier calls on its key", happened);
          failures--;
          continue;
        }
        // An expired id leaves only the earlier attempts in doubt.
        if (error.happened !== "no" && error.code !== "session_expired") happened = "maybe";
        if (happened === "maybe" && readEarlier && place?.giveWay()) return readEarlier(signal);
        if (!options.attemptMs && performance.now() - sentAt > timeoutMs / 2) {
          attemptMs = Math.min(2 * attemptMs, ATTEMPT_MS_MAX);
        }
        const last = await this.#recover(error, route, failures, { ...options, deadline });
        detour = route.next;
        if (!last) continue;
        // A call with few attempts, such as a renewal, would otherwise never get past the first nodes.
        const until = performance.now() + AVOID_MS;
        if (detour) this.#detours.set(kindOf(method.path, request as Addressed), { endpoint: detour, until });
        throw isFinal(last, method.path) ? last : withOutcome(last, happened);
      }
      route.endpoint.silentAt = performance.now();
      detour = this.#leave(route);
      if (readEarlier && place?.giveWay()) return race({ attempt, answer, happened }, readEarlier);
      const repeat = (signal: AbortSignal) =>
        this.#repeat(method, request, deadline, { ...options, signal, detour, isBeside: true });
      return race({ attempt, answer, happened }, repeat);
    }
  }

  /** Asks for the cluster format. */
  async format(options: CallOptions): Promise<number> {
    const { nodes } = await this.read(Admin.clusterStatus, {}, options);
    // The first release leaves the field empty.
    return Math.max(1, ...nodes.map((it) => it.format));
  }

  /** Whether a node has named its cluster, as those of the previous release don't. */
  get knowsCluster(): boolean {
    return this.#cluster !== undefined;
  }

  #stayWith(cluster: string): void {
    if (this.#cluster !== undefined) return;
    this.#cluster = cluster;
    this.#metadata = this.#metadata.clone();
    this.#metadata.set(CLUSTER, cluster);
  }

  #route(signal: AbortSignal | undefined, happened: "no" | "maybe", detour: Endpoint | undefined): Route {
    signal?.throwIfAborted();
    if (this.#isClosed) throw withOutcome(closed("client"), happened);
    const endpoint = detour ?? this.#current;
    return { endpoint, metadata: this.#metadata, sentAt: performance.now(), isDetour: endpoint !== this.#current };
  }

  #takeDetour(path: string, request: Addressed): Endpoint | undefined {
    if (this.#detours.size === 0) return undefined;
    const now = performance.now();
    for (const [kind, { until }] of this.#detours) if (until < now) this.#detours.delete(kind);
    const kind = kindOf(path, request);
    const detour = this.#detours.get(kind)?.endpoint;
    this.#detours.delete(kind);
    return detour;
  }

  /** Prepares the next attempt. If there is to be none, returns the error to report. */
  async #recover(error: AtollError, route: Route, failures: number, options: RepeatOptions & { deadline: number }) {
    const { deadline, signal } = options;
    const { endpoint } = route;
    const hasWaited = options.waits && error.code === "deadline_exceeded";
    const isSilent = performance.now() - endpoint.silentAt < ATTEMPT_MS_MIN;
    const isNodeAtFault = isSilent || !(hasWaited || error.cause || error.code === "conflict");
    if (error.retry === "never" || !isNodeAtFault) {
      this.#follow(route);
    } else {
      route.next = this.#leave(route);
      const hasStoppedAnswering = isSilent && endpoint.answeredAt < route.sentAt;
      if (hasStoppedAnswering && endpoint === this.#current) this.#current = route.next;
    }
    const needsLogin = error.code === "unauthenticated" && error.cause !== "login_failed";
    if (needsLogin && this.#settings.login) {
      try {
        if (route.metadata === this.#metadata) await within(this.logIn(), deadline - performance.now(), signal);
      } catch (refusal) {
        if (!(refusal instanceof AtollError)) throw refusal;
        if (refusal.retry === "never") return refusal;
      }
    } else if (error.retry === "never") {
      return error;
    }
    if (options.endsAt?.(error)) return error;
    const backoffMs = Math.min(2 ** failures, BACKOFF_MS_MAX) * (0.5 + Math.random() / 2);
    const pauseMs = hasWaited ? 0 : Math.max(backoffMs, error.retryAfterMs ?? 0);
    if (performance.now() + pauseMs + ATTEMPT_MS_MIN > deadline) return error;
    await sleep(pauseMs, signal);
    return undefined;
  }

  /** The attempt has got a proper answer. If it was a detour, all calls now begin at its node. */
  #follow(route: Route): void {
    // An attempt that follows another went to the node of that one, so this node may not have answered.
    if (route.isDetour && route.endpoint.answeredAt >= route.sentAt) this.#current = route.endpoint;
    route.isDetour = false;
  }

  /** Returns the node for the next attempt of a call that has failed or is slow. */
  #leave({ endpoint, sentAt, isDetour }: Route): Endpoint {
    endpoint.leaveStreamUnlessUsed(sentAt);
    // Another call has found a better node meanwhile.
    if (!isDetour && endpoint !== this.#current) return this.#current;
    const at = this.#endpoints.indexOf(endpoint);
    const others = [...this.#endpoints.slice(at + 1), ...this.#endpoints.slice(0, at)];
    const answering = others.find((it) => it.answeredAt > it.silentAt || performance.now() - it.silentAt > AVOID_MS);
    return answering ?? others[0] ?? endpoint;
  }
}

/** An attempt that runs on. `happened` is the outcome of the attempts before it. */
type Slow<R> = { attempt: Attempt; answer: Promise<R>; happened: "no" | "maybe" };

/** Returns the first success or lasting refusal of a slow attempt and its repeats, and ends the other. */
async function race<R>(slow: Slow<R>, repeat: (signal: AbortSignal) => Promise<R>): Promise<R> {
  const { signal, path, cancel } = slow.attempt;
  const ender = new AbortController();
  const stopListening = onAbort(signal, () => ender.abort(signal?.reason));
  const errors: AtollError[] = [];
  try {
    signal?.throwIfAborted();
    return await new Promise<R>((resolve, reject) => {
      const fail = (error: Error) => {
        if (error instanceof AtollError) {
          errors.push(error);
          // The repeats log in again.
          const isLasting = error.retry === "never" && error.code !== "unauthenticated";
          if (!isLasting && errors.length < 2) return;
        }
        reject(error);
      };
      for (const answer of [slow.answer, repeat(ender.signal)]) answer.then(resolve, fail);
    });
  } catch (error) {
    if (!(error instanceof AtollError)) throw error;
    const isRefused = errors.length === 2 && errors.every((it) => it.happened === "no");
    const clearest = errors.findLast((it) => it.code !== "deadline_exceeded") ?? error;
    throw errors.find((it) => isFinal(it, path)) ?? withOutcome(clearest, isRefused ? slow.happened : "maybe");
  } finally {
    stopListening();
    ender.abort();
    cancel?.();
  }
}

/** Whether the error has the outcome of all attempts. */
function isFinal(error: AtollError, path: string): boolean {
  return error.happened === "yes" || (path === Kv.transact.path && isVerdict(error));
}

/** A keyspace that is over its quota delays neither other keyspaces nor its own acknowledgements. */
function queueOf({ keyspace = "", parts }: Addressed): string {
  const isAck = ({ then, compare, guards }: Fields<TxnRequest>) =>
    !compare?.length && !guards?.length && then?.every((step) => step.ack ?? step.nak ?? step.reject ?? step.postpone);
  const kind = parts?.every(isAck) ? "acks in " : "";
  return `${kind}keyspace ${parts?.map((part) => part.keyspace).join() ?? keyspace}`;
}

function kindOf(path: string, request: Addressed): string {
  return `${path} for ${queueOf(request)}`;
}

function metadataFor(path: string, usual: Metadata, cluster: string | undefined): Metadata {
  if (path === Auth.login.path) return metadataOf(undefined, cluster);
  if (path !== Admin.listKeyspaces.path) return usual;
  // The node then answers from its own copy of the catalog, also while it is cut off.
  const metadata = usual.clone();
  metadata.set("atoll-catalog-revision", "0");
  return metadata;
}

function metadataOfStream(usual: Metadata): Metadata {
  const metadata = usual.clone();
  // A missing permission on one subject must not end the call for all subjects.
  metadata.set("atoll-reads-denied", "1");
  metadata.set("atoll-batches", "1");
  return metadata;
}

function metadataOf(token: string | undefined, cluster: string | undefined): Metadata {
  const metadata = new Metadata();
  metadata.set(CLUSTER, cluster ?? "any");
  if (token) metadata.set("authorization", `Bearer ${token}`);
  return metadata;
}

/**
 * Whether the refusal of a transaction also covers its earlier attempts, because the shard has looked
 * up the command id. The guard of a put or delete may be refused by the node, without that lookup.
 */
function isVerdict({ code, cause, retry }: AtollError): boolean {
  const isAborted = code === "conflict" && retry === "never";
  return isAborted || cause === "lock_lost" || cause === "message_lost";
}
