// The Locks, Streams and MapReduce tabs, each refreshed once a second.

import { repeat, request } from './api.js';
import { byId, cell, element, setText, showNext, showRows, size } from './dom.js';
import { link, messages } from './messages.js';
import { queue } from './queue.js';

const PARTIAL = 'Only the first 10,000 keys were searched for locks of etcd clients. Enter a prefix.';

const poll = (tab, toRows, empty, showMore) => (selection, signal, onError) => {
  let shown;
  repeat(signal, async () => {
    const { rows, next, complete } = await request(tab, tab === 'jobs' ? undefined : selection, signal);
    // An unchanged table is not redrawn, so that selected text stays selected.
    const text = JSON.stringify(rows, (key, value) => (key === 'session_age_ms' ? coarseAge(value) : value));
    if (shown !== text) {
      showRows(tab, rows.flatMap((row) => toRows(row, selection)));
      showMore?.(rows, selection);
    }
    shown = text;
    showNext(next);
    setText('error', '');
    setText('notice', complete === false ? PARTIAL : rows.length ? '' : empty);
  }, onError);
};

export const locks = poll('locks', lockRows, 'No lock is held. Try: atoll lock report');
const streamList = poll('streams', streamRows, 'No streams. Try: atoll stream create mail', showSchedules);
export const jobs = poll('jobs', jobRows, 'No MapReduce jobs. Try: atoll job run wordcount --input FILE');

export function streams(selection, ...rest) {
  byId('stream-list').hidden = Boolean(selection.stream);
  byId('stream').hidden = !selection.stream || Boolean(selection.show);
  byId('schedules').hidden = byId('queue').hidden = true;
  (selection.show ? queue : selection.stream ? messages : streamList)(selection, ...rest);
}

function lines(texts, total = 0) {
  const more = total > texts.length && `and ${total - texts.length} more`;
  return cell([...texts, more].filter(Boolean).join('\n'), 'text');
}

function coarseAge(ms) {
  const [unit, name] = [[864e5, 'd'], [36e5, 'h'], [6e4, 'min']].find(([it]) => ms >= it) ?? [];
  return unit ? `${Math.floor(ms / unit)} ${name}` : 'under 1 min';
}

const owner = (h) => (h.host === undefined ? ''
  : `\n${h.user ?? 'anonymous'} at ${h.host}, session age ${coarseAge(h.session_age_ms)}`);

function lockRows(lock) {
  return [[
    cell(lock.name, 'data'),
    lines(lock.holders.map((h) => `session ${h.session}, token ${h.token}, ${h.mode}${owner(h)}`), lock.held),
    lines(lock.waiters.map((session, at) => `${at + 1}. session ${session}`), lock.waiting),
    lines([
      lock.etcd && 'lock of an etcd client',
      lock.value && `leader: ${lock.value}`,
      lock.limit && `semaphore, limit ${lock.limit}`,
      lock.delay_ms && `in a lock delay of ${lock.delay_ms} ms`,
    ]),
  ]];
}

function streamRows({ name, messages: count, bytes, consumers, dead }, { keyspace }) {
  return (consumers.length ? consumers : [{}]).map((c) => [
    cell(link(name, { keyspace, stream: name }), 'data'), cell(count, 'number'), cell(size(bytes), 'number'),
    cell(c.name && link(c.name, { keyspace, stream: name, consumer: c.name, show: 'jobs' }), 'data'),
    ...[c.workers, c.backlog, c.held, c.failures].map((number) => cell(number, 'number')),
    lines([...consumerState(c), dead && `dead letters in the stream: ${dead}`]),
  ]);
}

// Says why a consumer's messages wait, and which limits it has.
function consumerState({ control, backlog, workers }) {
  const { paused, paused_until_ms: until, in_progress_max: max, rate, wait_reason: reason } = control ?? {};
  const limit = {
    paused: 'the end of a pause in some partitions',
    in_progress_limit: 'a message in progress to finish',
    rate_limit: 'its rate limit',
  }[reason];
  const awaited = backlog > 0 && !paused && (workers ? limit : 'a worker');
  return [
    paused && (until ? `paused until ${new Date(until).toISOString().replace(/\.\d+/, '')}` : 'paused'),
    awaited && `waits for ${awaited}`,
    max && `at most ${max} in progress`,
    rate && `at most ${rate.text}`,
  ];
}

function showSchedules(all, { keyspace }) {
  const rows = all.flatMap(({ name, schedules, schedule_count: count }) => schedules.map((it, at) => [
    cell(link(name, { keyspace, stream: name, show: 'schedules' }), 'data'),
    cell(it.name, 'data'), cell(it.when, 'text'), cell(it.paused ? 'paused' : it.next[0]),
    cell(it.published, 'number'), cell(it.skipped, 'number'),
    lines([
      it.problem && `can't publish: ${it.problem}`,
      at + 1 === schedules.length && count > at + 1 && `${count - at - 1} more schedules`,
    ]),
  ]));
  byId('schedules').hidden = rows.length === 0;
  showRows('schedules', rows);
}

function jobRows(job) {
  return [[
    cell(job.job), cell(job.what, 'data'), cell(job.phase, job.error ? 'error' : ''),
    progress(`Map tasks of job ${job.job}`, job.maps_done, job.maps),
    progress(`Reduce tasks of job ${job.job}`, job.reduces_done, job.reduces),
    lines([job.error, job.waits, job.output && `output: ${job.output}`]),
  ]];
}

function progress(ariaLabel, value, max) {
  if (!max) return cell();
  const td = cell(Object.assign(element('progress'), { ariaLabel, max, value }));
  td.append(`${value}/${max}`);
  return td;
}
