// The Activity tab: slow requests, hot keys, clients and events of all nodes.

import { repeat, request } from './api.js';
import { age, byId, cell, element, setText, showRows, size } from './dom.js';

const STAGES = ['gateway', 'queue', 'consensus', 'disk', 'apply'];

const ROWS_MAX = { slow: 10, hot_keys: 10, clients: 20, events: 200 };

const time = (text) => cell(new Date(text).toLocaleString());
const keys = (it) => cell(it.keyspace === null ? '' : `${it.keyspace}: ${it.keys}`, 'data');
const who = (it) => [it.user, it.name, it.address].filter(Boolean).join(', ');
const number = (value) => cell(Math.round(value), 'number');

const slowRow = (it) => [
  time(it.time), cell(`${it.api} ${it.call}${it.failure ? ` (${it.failure})` : ''}`, 'text'), keys(it),
  cell(who(it), 'text'), cell(size(it.request_bytes + it.response_bytes), 'number'), number(it.total_ms),
  cell(STAGES.filter((stage) => it[`${stage}_ms`] >= 1).map((stage) => `${stage} ${Math.round(it[`${stage}_ms`])}`).join(', '), 'text'),
];

const hotRow = (it) => [
  keys(it), number(it.reads_per_second), number(it.writes_per_second),
  cell(it.callers.map((caller) => `${who(caller)}: ${Math.round(caller.requests_per_second)}/s`).join('\n'), 'text'),
];

const eventRow = (it) => [time(it.time), cell(it.text, 'text'), it.kind === 'deletion' ? keys(it) : cell(), cell(who(it), 'text')];

function clientRow(it, onError) {
  const close = Object.assign(element('button', 'Close'), { type: 'button', ariaLabel: `Close client ${it.client}` });
  const [node, connection] = it.client.split('-').map(Number);
  close.addEventListener('click', () => request('close-client', { node, connection }).then(() => {
    close.closest('tr').remove();
    setText('notice', `Client ${it.client} is disconnected.`);
  }, onError));
  return [
    cell(it.client), cell(who(it), 'text'), cell(it.apis.join(', ')), cell(age(it.age_ms), 'number'),
    number(it.requests_per_second), number(it.watches), number(it.leases), cell(close),
  ];
}

export function activity(_, signal, onError) {
  const tables = { slow: slowRow, hot_keys: hotRow, clients: clientRow, events: eventRow };
  const shown = {};
  repeat(signal, async () => {
    const all = await request('activity', undefined, signal);
    for (const [name, toRow] of Object.entries(tables)) {
      all[name].splice(ROWS_MAX[name]);
      const rows = byId(`${name}-rows`);
      // Rows don't move under the pointer or the focus, so that Close hits the intended client.
      const isInUse = name === 'clients' && rows.matches(':hover, :focus-within') && shown[name];
      if (isInUse || shown[name] === JSON.stringify(all[name])) continue;
      shown[name] = JSON.stringify(all[name]);
      showRows(name, all[name].map((it) => toRow(it, onError)));
      rows.parentElement.hidden = !all[name].length;
      setText(`${name}-none`, all[name].length ? '' : 'None.');
    }
    setText('error', all.missing.map((it) => `The records of node ${it.node} are missing: ${it.reason}`).join('. '));
    if (byId('notice').textContent === 'Loading…') setText('notice', '');
  }, onError);
}
