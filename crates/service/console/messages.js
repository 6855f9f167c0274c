// The messages or the dead letters of one stream: #streams?keyspace=orders&stream=mail.dead

import { request } from './api.js';
import { byId, cell, confirming, element, setText, showNext, showRows, size } from './dom.js';

let view; // { selection, signal, onError } of the open stream

export const address = (params) => `#streams?${new URLSearchParams(params)}`;

export const link = (text, params) => Object.assign(element('a', text), { href: address(params) });

export function messages(selection, signal, onError) {
  const { keyspace, stream } = selection;
  const home = stream.replace(/\.dead$/, '');
  view = { selection, signal, onError, home };
  setText('stream-kind', home === stream ? 'Messages' : 'Dead letters');
  setText('stream-name', home);
  setText('other-messages', home === stream ? 'Dead letters' : 'Messages');
  byId('other-messages').href = address({ keyspace, stream: home === stream ? `${home}.dead` : home });
  for (const show of ['jobs', 'schedules']) byId(`to-${show}`).href = address({ keyspace, stream: home, show });
  byId('messages-rows').replaceChildren();
  byId('redrive').hidden = byId('last-page').hidden = true;
  load();
}

async function load(notice = '') {
  const { selection, signal, onError, home } = view;
  const isDead = home !== selection.stream;
  try {
    const { rows, next, last, dead } = await request('messages', selection, signal);
    showRows('messages', rows.map(messageRow));
    showNext(next);
    Object.assign(byId('last-page'), { hidden: !last, href: address({ ...selection, from: last }) });
    byId('redrive').hidden = !isDead || !rows.length;
    setText('notice', notice || (rows.length ? '' : isDead ? 'No dead letters.' : `No messages. Dead letters: ${dead}.`));
  } catch (error) {
    if (!signal.aborted) onError(error);
  }
}

function messageRow({ offset, partition, time, subject, key, headers, header_count, body, bytes }) {
  const more = header_count > headers.length && `and ${header_count - headers.length} more`;
  const details = [subject && `subject ${subject}`, key && `key ${key}`, ...headers, more];
  return [
    cell(partition === null ? offset : `${offset} in partition ${partition}`), cell(time), cell(body, 'data'),
    cell(size(bytes), 'number'), cell(details.filter(Boolean).join('\n'), 'data'),
  ];
}

async function redrive() {
  const { selection: { keyspace }, signal, onError, home } = view;
  byId('redrive').hidden = true;
  byId('other-messages').focus();
  setText('error', '');
  try {
    // Without the signal, so that leaving the page does not stop it halfway.
    const { moved } = await request('redrive', { keyspace, stream: home });
    if (!signal.aborted) await load(`Dead letters moved back to ${home}: ${moved}.`);
  } catch (error) {
    if (signal.aborted) return;
    await load();
    onError(error);
  }
}

confirming(byId('redrive'), 'Redrive all', redrive);
