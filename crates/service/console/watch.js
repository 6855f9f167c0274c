// The Watch tab: the newest changes. After a lost connection it resumes from its position.

import { repeat, stream } from './api.js';
import { byId, cell, setText, showRows } from './dom.js';

const ROWS_MAX = 200;
const REDRAW_MS = 200;

export function watch(selection, signal, onError) {
  let position;
  let newest = [];
  let count = 0;
  let drawn = 0;
  byId('freeze').checked = false;
  setText('watch-count', '');

  const timer = setInterval(() => {
    if (drawn === count) return;
    setText('watch-count', `Changes: ${count}${count > ROWS_MAX ? `, showing ${ROWS_MAX}` : ''}`);
    if (byId('freeze').checked) return;
    showRows('watch', newest.map(changeRow).reverse());
    drawn = count;
  }, REDRAW_MS);
  signal.addEventListener('abort', () => clearInterval(timer));

  repeat(signal, async () => {
    for await (const line of stream('watch', { ...selection, position }, signal)) {
      const received = new Date();
      position = line.position;
      count += line.count;
      newest = newest.concat(line.events.map((event) => ({ ...event, received }))).slice(-ROWS_MAX);
      setText('error', '');
      setText('notice', count ? '' : 'Waiting for changes.');
    }
  }, onError);
}

const changeRow = ({ key, value, kind, received, shard, revision }) => [
  cell(key, 'data'), cell(value, 'data'), cell(kind), cell(received.toLocaleTimeString()),
  cell(shard, 'number'), cell(revision, 'number'),
];
