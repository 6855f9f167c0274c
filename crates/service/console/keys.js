// The Keys tab and its editor. A change names the revision that the user saw; if the key has
// changed since, the editor shows both values and the user decides.

import { request } from './api.js';
import { age, byId, cell, confirming, element, setText, showNext, showRows, size } from './dom.js';

let list;            // { selection, signal, onError } of the open tab
let revision = '0';  // of the key in the editor; 0 if it does not exist
let opened = '';     // the editor's text before the user has typed

export function keys(selection, signal, onError) {
  list = { selection, signal, onError };
  load();
}

async function load(notice = '') {
  const { selection, signal, onError } = list;
  try {
    const { rows, next } = await request('keys', selection, signal);
    showRows('keys', rows.map(keyRow));
    showNext(next);
    setText('error', '');
    setText('notice', notice || (rows.length ? '' : 'No keys.'));
  } catch (error) {
    if (!signal.aborted) onError(error);
  }
}

function keyRow({ key, value, bytes, mod_revision }) {
  const button = element('button', key, 'link');
  button.addEventListener('click', () => read(key).then((stored) => edit(key, stored), list.onError));
  return [cell(button, 'data'), cell(value, 'data'), cell(size(bytes), 'number'), cell(mod_revision, 'number')];
}

const read = (key) => request('key', { keyspace: list.selection.keyspace, key });

const typed = () => `${byId('key').value} ${byId('value').value}`;
const isSaving = () => byId('editor-form').inert;
export const hasDraft = () => byId('editor').open && (isSaving() || typed() !== opened);
const mayClose = () => !isSaving() && (!hasDraft() || confirm('Discard your changes?'));

function edit(key, stored) {
  const isTooLarge = stored?.form === 'preview';
  setText('editor-title', stored ? 'Edit key' : 'New key');
  setText('editor-error', isTooLarge ? 'Only the beginning is shown. Use atoll get and atoll put for values above 1 MiB.' : '');
  setText('save', 'Save');
  byId('key').value = key;
  byId('value').value = stored?.value ?? '';
  byId('value').readOnly = byId('save').disabled = byId('escaped').disabled = isTooLarge;
  byId('escaped').checked = stored?.form === 'escaped';
  byId('conflict').hidden = byId('versions').hidden = true;
  setText('versions-note', '');
  showStored(stored);
  opened = typed();
  byId('editor').showModal();
  byId(stored ? 'value' : 'key').focus();
}

function showStored(stored) {
  revision = stored?.mod_revision ?? '0';
  const lease = stored?.lease ? `, lease ${stored.lease}` : '';
  const ttl = Number.isInteger(stored?.ttl_ms) ? `, expires in ${age(stored.ttl_ms)}` : '';
  setText('key-facts', stored ? `${size(stored.bytes)}, version ${stored.version}, revision ${revision}${lease}${ttl}` : '');
  byId('key').readOnly = Boolean(stored);
  byId('delete').hidden = !stored;
}

async function submit(change) {
  const [form, key] = [byId('editor-form'), byId('key').value];
  // Text that is typed now would not be saved.
  form.inert = true;
  setText('editor-error', 'Saving…');
  try {
    const saved = await request('edit', { keyspace: list.selection.keyspace, key, mod_revision: revision, change })
      .finally(() => { form.inert = false; });
    byId('editor').close();
    await load(`${change === 'delete' ? 'Deleted' : 'Saved'} at revision ${saved.revision}.`);
    const buttons = [...byId('keys-rows').querySelectorAll('button')];
    (buttons.find((button) => button.textContent === key) ?? byId('prefix')).focus();
  } catch (error) {
    const isUnknown = error.may_have_happened || !error.status;
    setText('editor-error', error.message + (isUnknown ? '. The change may have been applied.' : ''));
    if (error.status === 409) await read(key).then(showConflict, list.onError);
  }
}

function showConflict(stored) {
  const why = revision === '0' ? 'this key exists' : `another client has ${stored ? 'written' : 'deleted'} this key`;
  showStored(stored);
  setText('editor-error', `Not applied: ${why}.`);
  setText('save', stored ? 'Overwrite' : 'Create');
  byId('conflict').hidden = !stored;
  // Both values need one form, or text that is copied between them would change.
  const escape = (text) => text.replaceAll('\\', '\\\\');
  const [isEscaped, wasEscaped] = [stored?.form === 'escaped', byId('escaped').checked];
  if (isEscaped && !wasEscaped) byId('value').value = escape(byId('value').value);
  byId('escaped').checked ||= isEscaped;
  byId('stored').value = (wasEscaped && !isEscaped ? escape : String)(stored?.value ?? '');
  // Off the button, so that a second Enter does not overwrite.
  byId(stored ? 'stored' : 'value').focus();
}

// Also for the name of a deleted key, typed into the editor of a new key.
async function showVersions() {
  try {
    const { rows, has_more } = await request('history', { keyspace: list.selection.keyspace, key: byId('key').value });
    showRows('versions', rows.map(({ time, revision, value }) => [
      cell(time ?? 'before the history'),
      cell(revision, 'number'),
      value === null ? cell('deleted', 'quiet') : cell(value, 'data'),
    ]));
    byId('versions').hidden = !rows.length;
    setText('versions-note', has_more ? 'atoll history lists the older versions.' : rows.length ? '' : 'No versions.');
  } catch (error) {
    setText('versions-note', error.message);
  }
}

byId('show-versions').addEventListener('click', showVersions);
byId('new-key').addEventListener('click', () => edit(list.selection.prefix, null));
byId('cancel').addEventListener('click', () => mayClose() && byId('editor').close());
// Unlike the dialog's own `cancel` event, the key can always be stopped.
addEventListener('keydown', (event) => event.key === 'Escape' && hasDraft() && !mayClose() && event.preventDefault());
addEventListener('beforeunload', (event) => hasDraft() && event.preventDefault());
confirming(byId('delete'), 'Delete', () => submit('delete'));
byId('editor-form').addEventListener('submit', (event) => {
  event.preventDefault();
  submit({ [byId('escaped').checked ? 'escaped' : 'text']: byId('value').value });
});
