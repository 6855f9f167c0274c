/**
 * The client of Atoll. Begin with {@link connect}.
 *
 * Nodes route the requests, so this package only chooses a node that works. `connection.ts` has the
 * retries, and `endpoint.ts` the single attempts. The other files build the API on those two.
 */

export type { Data, IncrementOptions, KeyRange, PutOptions } from "./arguments.js";
export type { JsonStreamOptions } from "./bodies.js";
export { connect, type Client, type KeyspaceOptions } from "./client.js";
export type { CallOptions } from "./connection.js";
export type { ConsumerControl, LimitOptions, PauseOptions, ScheduleInfo, ScheduleOptions } from "./controls.js";
export type { Delivery, NakOptions } from "./delivery.js";
export { dev, type DevCluster, type DevOptions } from "./dev.js";
export {
  AlreadyExistsError,
  AtollError,
  CompactedError,
  ConflictError,
  InvalidArgumentError,
  JobFailedError,
  NotFoundError,
  PermissionDeniedError,
  PreconditionFailedError,
  TimeoutError,
  UnavailableError,
} from "./errors.js";
export { type Awaitable, type Job, NeverRetry, RetryLater } from "./job.js";
export type { JobStatus } from "./job-status.js";
export type {
  Backoff,
  JobOptions,
  JobOutcome,
  ListJobsOptions,
  PublishedJob,
  QueuedJob,
  QueuedJobState,
  RetryOptions,
} from "./jobs.js";
export type { PublishJoinOptions } from "./join.js";
export type { Entry, Keyspace } from "./keyspace.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Election, HeldLock, Leader, Leadership, LockOptions } from "./lock.js";
export type { Message, PublishOptions } from "./message.js";
export type { Feed } from "./resource.js";
export type { Runner, StopOptions, WorkOnQueuesOptions, WorkOptions } from "./runner.js";
export type { ScanOptions } from "./scan.js";
export type { ConnectOptions } from "./settings.js";
export type { ReadOptions, Reader, Stream, StreamInfo, StreamLimits, StreamOptions } from "./stream.js";
export type { SendOptions, SubjectMessage, SubscribeOptions, Subscription } from "./subjects.js";
export type { Duration, Time } from "./time.js";
export type { Transaction } from "./transaction.js";
export type { Copies, Versions, Written } from "./versions.js";
export type { Watch, WatchEvent, WatchOptions } from "./watch.js";
export type { ConsumeOptions, Worker } from "./worker.js";
