// Makes the calls of the contract, whose names and units are those of the Python package.

import { createInterface } from "node:readline";
import * as atoll from "atoll-client";

const SECONDS = /^(ttl|wait|timeout|delay|hold|maxAge|every|grace|per|for|lockDelay|keep)$/;
const RENAMED = { reverse: "descending", split: "splitKeys", start: "from", duration: "for" };
const TAKES_RANGE = /^(scan|watch|deleteRange)$/;
const IS_DATA = /^(Object|Message)$/;

/** The results whose shape differs from that in the table. */
const RESULTS = {
  "Election.leader": (it) => it?.value,
  "Lease.validFor": (ms) => ms / 1000,
  "Lease.signal": (it) => ({ aborted: it.aborted }),
  "Stream.publishJoin": (it) => it.duplicate,
  "Stream.cancelJob": (it) => ({ ...it, status: it.outcome }),
  "Stream.cancelNamedJob": (it) => ({ ...it, status: it.outcome }),
  "Stream.runJobNow": (it) => ({ ...it, status: it.outcome }),
  "Stream.controls": (all) => {
    const flat = (it) => ({ ...it, rate: it.rate?.deliveries, per: it.rate && it.rate.periodMs / 1000n });
    return { ...all, consumers: all.consumers.map(flat) };
  },
  "Transaction.scan": (pairs) => pairs.map((it) => [it.key, it.value]),
};

/** What a handler returns, by the first word of its job. */
const RETURNED = new Map([
  ["return", (json) => JSON.parse(json)],
  ["text", (length) => "x".repeat(Number(length))],
  ["odd", () => 1n],
  ["generator", function* () {}],
]);

/** Each has a `value`, and the `limits` that its calls get. A feed may have a `pending` item. */
const objects = [];
const used = new Set();

const camel = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const snake = (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
const decode = (value) => (value?.handle === undefined ? value : objects[value.handle].value);
const date = (value) => (typeof value === "number" ? new Date(value * 1000) : value);
const isGenerator = (value) => value[Symbol.toStringTag] === "AsyncGenerator";
const keep = (value, more) => ({ handle: objects.push({ value, ...more }) - 1, type: value.constructor?.name ?? "" });

function optionOf([given, value]) {
  const name = RENAMED[given] ?? camel(given);
  if (name === "each") return [name, Object.fromEntries(Object.entries(value).map(optionOf))];
  if (name === "traceparent") return [name, () => value || undefined];
  if (name === "backoff") {
    const part = ([key, it]) => (key === "jitter" ? [key, it] : [`${key}Ms`, it * 1000]);
    return [name, Object.fromEntries(Object.entries(value).map(part))];
  }
  if (SECONDS.test(name)) return [`${name}Ms`, typeof value === "number" ? value * 1000 : value];
  return [name, name === "until" ? date(value) : decode(value)];
}

function encode(value, more) {
  if (typeof value === "bigint") return Number(value);
  if (typeof value !== "object" || value === null) return value ?? null;
  if (value instanceof Buffer) return value.toString();
  if (value instanceof Date) return value.getTime() / 1000;
  if (Array.isArray(value)) return value.map((it) => encode(it));
  const field = ([name, it]) => [snake(name), name === "headers" ? Object.entries(it) : encode(it)];
  const fields = () => Object.fromEntries(Object.entries(value).map(field));
  if (isGenerator(value)) return keep(value, more);
  if (value.respond) return { ...fields(), ...keep(value) };
  const isLazy = "jobId" in value || "isCancelled" in value;
  return IS_DATA.test(value.constructor.name) && !isLazy ? fields() : keep(value, more);
}

/** Records a use under the class that declares the member. */
function record(target, name, options) {
  while (target && !Object.hasOwn(target, name)) target = Object.getPrototypeOf(target);
  if (!target) throw new Error(`there is no member ${name}`);
  const member = target === atoll ? name : `${target.constructor.name}.${name}`;
  used.add(member);
  for (const option of Object.keys(options)) used.add(`${member}(${option})`);
  return member;
}

async function next(feed, timeout = 3600) {
  if (!isGenerator(feed.value)) record(feed.value, "next", {});
  feed.pending ??= feed.value.next();
  const item = await Promise.race([feed.pending, new Promise((end) => setTimeout(end, timeout * 1000).unref())]);
  if (item) feed.pending = undefined;
  return encode(feed.value.constructor.name === "Observer" ? item?.value?.value : item?.value);
}

async function all(feed, work = 0) {
  const items = [];
  for await (const item of feed) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, work * 1000);
    items.push(item);
  }
  return encode(items);
}

/** The handler of a runner, which does what the body of its job says. */
function newScript() {
  const log = { begun: [], jobs: [], told: [], errors: [], joins: [], traces: [], dead: [], around: [] };
  const { promise: released, resolve: release } = Promise.withResolvers();
  async function handler(...values) {
    const job = values.pop();
    const body = job.body.toString();
    const { keyspace, stream } = job.stream.name;
    log.begun.push(body);
    for (const name of ["id", "signal", "join", "traceparent"]) record(job, name, {});
    log.jobs.push([stream.toString(), job.id, job.failures]);
    log.joins.push(job.join ?? null);
    log.traces.push(job.traceparent ?? null);
    values[0]?.increment(keyspace, "done");
    const [word] = body.split(" ");
    const rest = body.slice(word.length + 1);
    if (word === "progress") {
      record(job, "progress", {});
      await job.progress(JSON.parse(rest));
    }
    if (word === "wait" || word === "ignore" || word === "progress") {
      const told = new Promise((resolve) => (job.signal.onabort = () => resolve(log.told.push(body))));
      if (job.signal.aborted) job.signal.onabort();
      await Promise.race(word === "ignore" ? [released] : [released, told]);
      job.signal.onabort = null;
    }
    const cause = new Error("inner");
    if (word === "fail") throw new Error("outer", { cause });
    if (word === "never") throw new atoll.NeverRetry("outer", { cause });
    if (word === "after") throw new atoll.RetryLater(rest * 1000);
    if (word === "at") throw new atoll.RetryLater(date(Number(rest)));
    if (word === "code") throw atoll.AtollError.from({ code: rest, message: "outer" });
    if (word === "put") values[0].put(keyspace, "value", Buffer.alloc(Number(rest)));
    return RETURNED.get(word)?.(rest);
  }
  const onError = (_, job) => log.errors.push(job?.body.toString() ?? null);
  const onDead = (action) => (tx, job, error) => {
    log.dead.push([job.body.toString(), error]);
    tx.increment(job.stream.name.keyspace, "died");
    if (action === "fail") throw new Error("hook");
  };
  function around(job, run) {
    log.around.push(`before ${job.body}`);
    return run().finally(() => log.around.push(`after ${job.body}`));
  }
  return { log, release, handler, onError, onDead, around };
}

async function perform(call, transaction) {
  const object = objects[call.on.handle] ?? { value: call.on.type === "atoll" ? atoll : transaction };
  const { value: target, limits } = object;
  let name = camel(call.call);
  let values = call.arguments.map(decode);
  if (name === "reset") {
    objects.length = 0;
    return [...used];
  }
  if (name === "gaps") return object.losses.length;
  if (name === "next") return next(object, call.options.timeout);
  if (name === "all") return all(target, call.options.work);
  if (name === "withTimeout") return keep(target, { limits: { timeoutMs: values[0] * 1000 } });
  if (name === "aborted") return keep(target, { limits: { signal: AbortSignal.abort({ code: "aborted" }) } });
  if (name === "transaction") values = [(attempt) => steps(call.arguments, attempt)];
  if (name === "log") return object.script.log;
  if (name === "release" && object.script) return object.script.release() ?? null;
  if (name === "count") return Number((await target.info()).messages);
  const script = name.startsWith("work") ? newScript() : undefined;
  if (script) values = [...values.map((streams) => streams.map(decode)), script.handler];

  const { at, ...given } = call.options;
  if (name === "publish" && at === undefined && ["name", "tries", "backoff", "keep"].some((it) => it in given))
    name = "publishJob";
  if (name === "postpone") {
    values.push(at === undefined ? given.delay * 1000 : date(at));
    delete given.delay;
  } else if (at !== undefined) {
    name += "At";
    values.push(date(at));
  }
  const isBound = ([option]) => TAKES_RANGE.test(name) && ["prefix", "start", "end"].includes(option);
  const range = Object.fromEntries(Object.entries(given).filter(isBound));
  if (TAKES_RANGE.test(name)) values.push(range);
  const others = Object.entries(given).filter((it) => !isBound(it));
  const options = { ...limits, ...Object.fromEntries(others.map(optionOf)) };
  const losses = [];
  if (name === "subscribe") options.onLost = (count) => losses.push(count);
  if (script) options.onError = script.onError;
  if (options.onDead) options.onDead = script.onDead(options.onDead);
  if (options.around) options.around = script.around;
  if (Object.keys(options).length > 0) values.push(options);

  const member = record(target, name, { ...range, ...options });
  const result = typeof target[name] === "function" ? await target[name](...values) : target[name];
  return encode(member in RESULTS ? RESULTS[member](result) : result, { limits, losses, script });
}

async function steps(calls, transaction) {
  const results = [];
  for (const call of calls) results.push(await perform(call, transaction));
  return results;
}

createInterface({ input: process.stdin }).on("line", async (line) => {
  const { id, calls } = JSON.parse(line);
  try {
    console.log(JSON.stringify({ id, values: await Promise.all(calls.map((it) => perform(it))) }));
  } catch (error) {
    used.add(String(error.name));
    console.log(JSON.stringify({ id, code: error.code ?? "crash", happened: error.happened, message: error.message }));
  }
});
