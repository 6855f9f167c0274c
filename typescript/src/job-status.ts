// Looks up a named job, and waits for its changes.

import { bytes, type Data } from "./arguments.js";
import type { CallOptions, Connection } from "./connection.js";
import { AtollError, JobFailedError, timedOut, withOutcome } from "./errors.js";
import { ANSWER_MS_MAX } from "./fetcher.js";
import type { NamedJobStatus } from "./generated/atoll/v1/streams.js";
import { Streams } from "./methods.js";
import { checkOptions } from "./options.js";
import type { StreamName } from "./stream.js";
import { onAbort, startTimer } from "./waiting.js";

/** How long one call waits for a change. A frozen node is noticed soon after it. */
const WAIT_MS = 5000;
const END_STATES = ["done", "failed", "cancelled"];

/** A progress or result that is not JSON, as a handler in Rust can store it, is a `Buffer`. */
export interface JobStatus<Result = unknown> {
  /** A job ends with "done", "failed" or "cancelled". Only one that was published with `keepMs` shows those. */
  state: "waiting" | "delayed" | "in_progress" | "retrying" | "done" | "failed" | "cancelled";
  /** What the handler has reported last, until the job has ended. */
  progress: unknown;
  /** What the handler has returned, once the job is done. */
  result: Result | undefined;
  /** The job's last error. */
  error: string | undefined;
}

/** @internal */
export async function jobStatus<Result>(connection: Connection, stream: StreamName, name: Data, options?: CallOptions) {
  checkOptions(options);
  const { status } = await connection.read(Streams.getJobStatus, { ...stream, name: bytes(name) }, options);
  return status && statusOf<Result>(status);
}

/** @internal */
export async function* followJob<Result>(connection: Connection, stream: StreamName, name: Data, options: CallOptions) {
  checkOptions(options);
  options.signal?.throwIfAborted();
  const request = { ...stream, name: bytes(name), known: "", waitMs: WAIT_MS };
  const subject = describe(stream, name);
  const timeoutMs = connection.timeoutOf({ timeoutMs: options.timeoutMs ?? Infinity });
  // A deadline that cut a long poll short would count against its node, so a signal ends the call instead.
  const ender = new AbortController();
  const timer = startTimer(timeoutMs, () => ender.abort(timedOut(`${subject} has not ended within ${timeoutMs} ms`)));
  const stopListening = onAbort(options.signal, () => ender.abort(options.signal?.reason));
  const limits = { attemptMs: WAIT_MS + ANSWER_MS_MAX, timeoutMs: Infinity, signal: ender.signal };
  try {
    for (;;) {
      const { status } = await connection.poll(Streams.getJobStatus, request, limits);
      if (!status)
        throw AtollError.from({ code: "not_found", message: `${subject} does not exist and has no outcome` });
      if (status.version !== request.known) yield statusOf<Result>(status);
      if (END_STATES.includes(status.state)) return;
      request.known = status.version;
    }
  } catch (error) {
    throw ender.signal.aborted ? error : withOutcome(error, "no");
  } finally {
    clearTimeout(timer);
    stopListening();
  }
}

/** @internal */
export async function jobResult<Result>(connection: Connection, stream: StreamName, name: Data, options: CallOptions) {
  let last: JobStatus<Result> | undefined;
  for await (last of followJob<Result>(connection, stream, name, options));
  if (last?.state === "done") return last.result as Result;
  const end = last?.state === "failed" ? `has failed: ${last.error ?? ""}` : "was cancelled";
  throw new JobFailedError({ code: "precondition_failed", message: `${describe(stream, name)} ${end}` });
}

function statusOf<Result>({ state, progress, result, error }: NamedJobStatus): JobStatus<Result> {
  return {
    state: state as JobStatus["state"],
    progress: valueOf(progress),
    result: valueOf(result) as Result | undefined,
    error: error || undefined,
  };
}

function valueOf(stored: Buffer | undefined): unknown {
  try {
    return stored?.length ? JSON.parse(stored.toString()) : undefined;
  } catch {
    return stored;
  }
}

function describe({ stream }: StreamName, name: Data): string {
  return `job ${bytes(name).toString()} of stream ${stream.toString()}`;
}
