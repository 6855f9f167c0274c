// The Usage tab: all keyspaces with their quotas, and the largest prefixes of the selected one.

import { repeat, request } from './api.js';
import { byId, cell, element, setText, showRows, size } from './dom.js';

export function usage({ keyspace, prefix }, signal, onError) {
  let shown;
  repeat(signal, async () => {
    const { rows } = await request('usage', undefined, signal);
    // An unchanged table is not redrawn, and a redrawn one keeps the focus.
    const text = JSON.stringify(rows);
    if (shown !== text) {
      const { href } = document.activeElement;
      const hadFocus = byId('usage-rows').contains(document.activeElement);
      showRows('usage', rows.map(keyspaceRow));
      if (hadFocus) [...byId('usage-rows').querySelectorAll('a')].find((a) => a.href === href)?.focus();
    }
    shown = text;
    setText('notice', '');
  }, onError);
  showPrefixes(keyspace, prefix, signal);
}

// The search reads keys, so it runs once for each selection.
async function showPrefixes(keyspace, prefix, signal) {
  setText('prefixes-title', `Largest prefixes of ${keyspace}${prefix && ` below ${prefix}`}`);
  setText('prefixes-note', 'Counting…');
  showRows('prefixes', []);
  try {
    const { rows, complete } = await request('prefixes', { keyspace, prefix }, signal);
    showRows('prefixes', rows.map((row) => [
      row.prefix === prefix ? cell('other keys', 'quiet') : link(row.prefix, keyspace, row.prefix),
      number(row.keys), cell(size(row.bytes), 'number'),
    ]));
    const partial = 'Not all keys were counted in five seconds: these are lower bounds.';
    setText('prefixes-note', complete ? (rows.length ? '' : 'No keys.') : partial);
  } catch (error) {
    if (!signal.aborted) setText('prefixes-note', error.message);
  }
}

const number = (count) => cell(count?.toLocaleString('en'), 'number');

function link(text, keyspace, prefix = '') {
  const href = `#usage?${new URLSearchParams({ keyspace, prefix })}`;
  return cell(Object.assign(element('a', text), { href }), 'data');
}

function keyspaceRow(it) {
  const { bytes, rate } = it.quota;
  const used = it.live_bytes + it.stream_bytes;
  const isOver = bytes && used >= bytes;
  const quota = [
    bytes && `${Math.floor(100 * used / bytes)}% of ${size(bytes)}${isOver ? ', refuses new data' : ''}`,
    rate && `${rate.toLocaleString('en')} requests/s`,
  ].filter(Boolean).join('\n');
  const name = link(it.name, it.name);
  if (it.unmeasured_shards) name.append(` (without ${it.unmeasured_shards} unmeasured shards)`);
  return [
    name, number(it.keys),
    ...[it.live_bytes, it.history_bytes, it.stream_bytes].map((part) => cell(size(part), 'number')),
    number(it.rate), cell(quota || 'none', isOver ? 'text error' : 'text'),
  ];
}
