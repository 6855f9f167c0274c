// Observes the attempts of all clients in this process, so that tests can count instead of measuring times.

import { mock } from "node:test";

import type { Attempt } from "../dist/cjs/call-stream.js";
import { Endpoint } from "../dist/cjs/endpoint.js";
import { until } from "./cluster.ts";

export class RoundTrips implements Disposable {
  /** The longest series of attempts of which each began after the one before it had ended. */
  count = 0;
  readonly attempts: Attempt[] = [];
  /** The nodes at which calls have begun, without those of their repeats. */
  readonly firstEndpoints = new Set<Endpoint>();
  /** Responses wait for it. */
  gate: Promise<unknown> | undefined;
  /** Runs when an attempt has begun. It can delay its response, or replace that with an error. */
  intercept: ((attempt: Attempt, request: Buffer) => unknown) | undefined;
  /** Runs when the node has answered an attempt. What it returns takes the place of the response. */
  replace: ((attempt: Attempt, response: Promise<Buffer>) => Promise<Buffer> | undefined) | undefined;
  readonly #mock;

  constructor() {
    const { call } = Endpoint.prototype;
    const observe = async (attempt: Attempt, request: Buffer, response: Promise<Buffer>) => {
      const round = this.count + 1;
      this.attempts.push(attempt);
      const settled = Promise.allSettled([response, this.gate]);
      if (this.intercept) await this.intercept(attempt, request);
      await settled;
      this.count = Math.max(this.count, round);
      return this.replace?.(attempt, response) ?? response;
    };
    const { firstEndpoints } = this;
    this.#mock = mock.method(Endpoint.prototype, "call", function (this: Endpoint, attempt: Attempt, request: Buffer) {
      if (!attempt.isRepeat) firstEndpoints.add(this);
      return observe(attempt, request, call.call(this, attempt, request));
    });
  }

  [Symbol.dispose](): void {
    this.#mock.mock.restore();
  }
}

/** Repeats a call until it goes into a stream. */
export async function openStream(call: () => Promise<unknown>): Promise<void> {
  using trips = new RoundTrips();
  await until(async () => {
    await Promise.all(Array.from({ length: 5 }, call));
    return trips.attempts.at(-1)?.shared;
  });
}
