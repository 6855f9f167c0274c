// The jobs or the schedules of a stream: #streams?stream=mail&show=dead

import { request } from './api.js';
import { byId, cell, confirming, element, setText, showNext, showRows } from './dom.js';
import { address, link } from './messages.js';

export function queue(selection, signal, onError) {
  const fail = (error) => signal.aborted || onError(error);

  async function load(result) {
    const page = await request('queue', selection, signal);
    selection.show = page.show ?? selection.show;
    history.replaceState(null, '', address(selection));
    const { from, ...first } = selection;
    const { links = [], actions = [], rows } = page;
    setText('queue-name', page.heading);
    byId('queue-links').replaceChildren(...links.map(([text, to]) => link(text, { ...first, ...to })), ...actions.map(button));
    // An empty column would take room from the body.
    const isUsed = (_, column) => rows.some((row) => (row.cells[column] ?? '') !== '');
    byId('queue-titles').replaceChildren(...[...page.titles.filter(isUsed), 'Actions'].map((it) => element('th', it)));
    byId('queue-titles').closest('table').hidden = !rows.length;
    showRows('queue', rows.map((row) => {
      const last = cell();
      last.append(...row.actions.map(button));
      return [...row.cells.filter(isUsed).map((it) => cell(it, 'data')), last];
    }));
    showNext(page.next);
    byId('queue').hidden = false;
    setText('queue-result', result ?? '');
    setText('notice', rows.length ? '' : 'This page is empty.');
  }

  const button = ([label, action]) => confirming(element('button'), label, () => {
    byId('queue-name').focus(); // The button's row may go.
    scrollTo(0, 0);
    setText('queue-result', '');
    setText('error', '');
    request('queue-action', { ...selection, action }).then(load).catch(fail);
  });

  load().catch(fail);
}
