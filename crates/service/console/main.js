// Tabs, login and the connection. The address holds the state: #keys?keyspace=orders&prefix=eu/

import { activity } from './activity.js';
import { repeat, request, stream } from './api.js';
import { showCluster, showHealth } from './cluster.js';
import { byId, element, setText, showNext } from './dom.js';
import { hasDraft, keys } from './keys.js';
import { jobs, locks, streams } from './lists.js';
import { usage } from './usage.js';
import { watch } from './watch.js';

const TABS = { cluster() {}, keys, watch, locks, streams, jobs, usage, activity };

// A node that hangs keeps its connection open. It sends a sample at least every 7 seconds.
const SILENCE_MAX_MS = 10000;

let silence;
let author; // whose edit waits for the login
let tab = 'cluster';
let tabRequests = new AbortController();
let connection = new AbortController();
let keyspaces = [];
let otherConsoles = [];

function openTab(event) {
  if (hasDraft() && !confirm('Discard your changes?')) return history.pushState(null, '', event.oldURL);
  tabRequests.abort();
  tabRequests = new AbortController();
  const [name, query] = location.hash.slice(1).split('?');
  const selection = { keyspace: sessionStorage.keyspace ?? 'default', ...Object.fromEntries(new URLSearchParams(query)) };
  selection.prefix ??= sessionStorage[`in ${selection.keyspace}`] ?? '';
  tab = Object.hasOwn(TABS, name) ? name : 'cluster';
  for (const link of document.querySelectorAll('nav a')) {
    const [target] = link.hash.slice(1).split('?');
    link.href = `#${target}?${new URLSearchParams({ keyspace: selection.keyspace })}`;
    link.ariaCurrent = target === tab ? 'page' : null;
    byId(`${target}-tab`).hidden = target !== tab;
    byId(`${target}-rows`)?.replaceChildren();
  }
  byId('editor').close();
  byId('filter').hidden = ['cluster', 'jobs', 'activity'].includes(tab);
  byId('main').dataset.tab = tab;
  byId('new-key').hidden = tab !== 'keys';
  byId('prefix').value = selection.prefix;
  showKeyspaces(selection.keyspace);
  setText('error', '');
  setText('notice', tab === 'cluster' ? '' : 'Loading…');
  showNext(null);
  TABS[tab](selection, tabRequests.signal, showError);
}

function showError(error) {
  setText('notice', '');
  setText('error', error.message);
}

function showKeyspaces(selected) {
  const select = byId('keyspace');
  const names = [...new Set([...keyspaces, selected])].sort();
  if (names.join() !== [...select.options].map((option) => option.value).join()) {
    select.replaceChildren(...names.map((name) => new Option(name, name)));
  }
  if (select.value !== selected) select.value = selected;
}

function applyFilter(event) {
  event.preventDefault();
  const params = new URLSearchParams({ keyspace: byId('keyspace').value, prefix: byId('prefix').value });
  history.pushState(null, '', `#${tab}?${params}`);
  openTab();
}

// Follows the cluster while the page is visible, so that a forgotten tab costs the nodes nothing.
function connect() {
  connection.abort();
  clearTimeout(silence);
  if (document.hidden || !byId('login').hidden) return;
  awaitSample();
  connection = new AbortController();
  const { signal } = connection;
  repeat(signal, async () => {
    for await (const sample of stream('cluster', undefined, signal, -1)) {
      awaitSample();
      setText('connection', sample.error ?? 'live');
      byId('cluster-tab').classList.toggle('outdated', Boolean(sample.error));
      if (sample.error) {
        showOutage(sample.error);
        continue;
      }
      keyspaces = sample.keyspaces.map(({ name }) => name).filter((name) => name !== 'system');
      otherConsoles = sample.cluster.nodes.filter((n) => n.http_address && n.http_address !== location.host);
      showKeyspaces(byId('keyspace').value);
      await showCluster(sample);
    }
  }, showDisconnected);
}

function awaitSample() {
  clearTimeout(silence);
  silence = setTimeout(showSilence, SILENCE_MAX_MS);
}

function showSilence() {
  if (byId('login').hidden) showReason(`silent for ${SILENCE_MAX_MS / 1000} s`);
}

function showOutage(message) {
  showHealth([{ level: 'bad', message }]);
  setText('summary', 'The state of the cluster is unknown. What follows may be outdated.');
  byId('cluster-tab').classList.add('outdated');
}

function showDisconnected(error) {
  clearTimeout(silence);
  showReason(error.status ? error.message : 'connection lost');
}

function showReason(reason) {
  if (byId('connection').textContent.startsWith(reason)) return;
  showOutage(`this node does not respond: ${reason}`);
  byId('connection').replaceChildren(element('strong', reason, 'error'));
  for (const node of otherConsoles) {
    const link = element('a', `node ${node.id}`);
    link.href = `//${node.http_address}/`;
    byId('connection').append(' · ', link);
  }
}

function showLogin() {
  if (!byId('login').hidden) return;
  connection.abort();
  tabRequests.abort();
  author = hasDraft() && sessionStorage.user;
  sessionStorage.clear();
  byId('editor').close();
  byId('main').hidden = byId('logout').hidden = true;
  byId('login').hidden = false;
  setText('connection', '');
  byId('user').focus();
}

async function logIn(event) {
  event.preventDefault();
  const user = byId('user').value;
  try {
    const { token } = await request('login', { user, password: byId('password').value });
    Object.assign(sessionStorage, { user, token });
    await chooseKeyspace();
    if (user !== author) return location.reload();
    event.target.reset();
    byId('login').hidden = true;
    byId('main').hidden = false;
    start();
    byId('editor').showModal();
  } catch (error) {
    setText('login-error', error.message);
    byId('password').select();
  }
}

// Chooses the keyspace and prefix that tabs open at first, so that the user may read them.
async function chooseKeyspace() {
  const prefixes = await request('readable').catch(() => ({}));
  const names = Object.keys(prefixes).sort();
  for (const name of names) sessionStorage[`in ${name}`] = prefixes[name];
  const first = names.find((name) => name !== 'system' && !name.startsWith('atoll.'));
  if (first && !names.includes('default')) sessionStorage.keyspace = first;
}

async function logOut() {
  await request('logout', {}).catch((error) => error.status === 401 || alert(`The login is still valid: ${error.message}`));
  sessionStorage.clear();
  location.reload();
}

function start() {
  byId('logout').hidden = !sessionStorage.token;
  setText('logout', `Log out ${sessionStorage.user ?? ''}`);
  openTab();
  connect();
}

addEventListener('hashchange', openTab);
addEventListener('unauthenticated', showLogin);
document.addEventListener('visibilitychange', connect);
byId('filter').addEventListener('submit', applyFilter);
byId('keyspace').addEventListener('change', (event) => {
  byId('prefix').value = sessionStorage[`in ${event.target.value}`] ?? '';
  applyFilter(event);
});
byId('login').addEventListener('submit', logIn);
byId('logout').addEventListener('click', logOut);
start();
