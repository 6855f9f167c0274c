// The Cluster tab: nodes, shards and leader changes, and in `atoll dev` the buttons for faults.

import { request } from './api.js';
import { age, byId, element, setText, size } from './dom.js';
import { count, showPlots } from './plots.js';

const EVENTS_MAX = 100;
const CHANGES_MAX = 8; // more changes of leaders at once are one event
const COLUMNS_MAX = 7; // more nodes get small cards and no column each
const ROWS_MAX = 40;
const BAND = 1.15;     // a larger multiple of the mean is highlighted
const ACTIONS = {
  running: ['stop', 'pause', 'isolate'],
  paused: ['resume', 'stop'],
  isolated: ['rejoin', 'stop'],
  stopped: ['start'],
};

const cards = new Map();     // node: its card's elements
const leaders = new Map();   // shard: { node, since, seenAt }; node 0 is no leader
const revisions = new Map(); // shard: { revision, at, rate }
let isDev = true;            // until /api/dev is not found
let table = { nodes: [], shards: [] };

function note(text) {
  const list = byId('events');
  if (!list.dataset.used) list.replaceChildren();
  list.dataset.used = 'yes';
  const line = element('li');
  line.append(element('time', new Date().toLocaleTimeString()), text);
  list.prepend(line);
  while (list.children.length > EVENTS_MAX) list.lastChild.remove();
}

function card(id) {
  if (cards.has(id)) return cards.get(id);
  const item = element('li');
  const title = element('h3', `Node ${id} `);
  const parts = {
    item, state: element('span', '', 'state'), facts: element('p'), address: element('p', '', 'address'),
    load: element('p'), bytes: element('p'),
    buttons: element('div', '', 'buttons'), shown: '',
  };
  title.append(parts.state);
  item.append(title, parts.load, parts.bytes, parts.facts, parts.address, parts.buttons);
  cards.set(id, parts);
  return parts;
}

// Shows the load or the bytes of each node as a bar, of which the longest is full. Values up to
// `floor`, the balancer's default, are not highlighted.
function showUsage(nodes, field, floor, format) {
  const values = nodes.map((node) => node[field]).filter((value) => value !== null);
  const mean = values.reduce((sum, value) => sum + value, 0) / values.length;
  const most = Math.max(1, ...values);
  for (const { id, [field]: value } of nodes) {
    const line = card(id)[field];
    line.hidden = value === null;
    if (line.hidden) continue;
    const bar = element('span');
    bar.style.width = `${100 * value / most}%`;
    line.className = value > Math.max(floor, BAND * mean) ? 'usage above' : 'usage';
    line.title = mean ? `${(value / mean).toFixed(1)} times the mean` : '';
    line.replaceChildren(format(value), element('span', bar, 'bar'));
  }
}

// Orders the cards, with a heading before those of each region. Cards that are in place are not
// touched, so their buttons keep the focus.
function groupNodes(nodes) {
  const list = byId('nodes');
  const hasRegions = nodes.some((node) => node.region);
  const order = nodes.map((node) => `${node.id} ${node.region}`).join();
  if (list.dataset.order === order) return;
  list.dataset.order = order;
  list.replaceChildren(...nodes.flatMap(({ id, region }, at) => {
    if (!hasRegions || (at > 0 && nodes[at - 1].region === region)) return card(id).item;
    return [element('li', region ? `Region ${region}` : 'No region', 'region'), card(id).item];
  }));
}

function showPolicies(keyspaces) {
  const placed = keyspaces.filter(({ regions }) => regions);
  byId('policies-section').hidden = placed.length === 0;
  byId('policies').replaceChildren(...placed.map(({ name, regions: { policy, problems } }) => {
    const row = element('tr');
    const state = problems.map(({ text, shards }) => `${text} (${shards.length} of its shards)`);
    row.append(
      element('td', name), element('td', policy),
      element('td', state.join('; ') || 'holds', state.length ? 'missing' : ''),
    );
    return row;
  }));
}

function showNodes(nodes, states) {
  groupNodes(nodes);
  const isMany = byId('nodes').classList.toggle('many', nodes.length > COLUMNS_MAX);
  showUsage(nodes, 'load', 500, (load) => `load ${count(load)}`);
  showUsage(nodes, 'bytes', 16 << 20, (bytes) => `data ${size(bytes)}`);
  for (const node of nodes) {
    const parts = card(node.id);
    const state = states.get(node.id) ?? (node.error ? 'not reached' : 'running');
    parts.state.textContent = state;
    parts.item.classList.toggle('down', state !== 'running');
    const leads = node.replicas.filter((r) => r.state === 'leader').length;
    const isUp = node.facts && !node.error;
    const share = `leads ${leads} of ${node.replicas.length}`;
    const facts = isUp
      ? `up ${age(node.facts.uptime_ms)}, ${share} shards, disk ${size(node.facts.disk_used_bytes)}`
      : states.has(node.id) ? '' : node.error;
    parts.facts.textContent = !isMany ? facts : isUp ? share : '';
    parts.item.title = isMany ? `${facts ?? ''}\nclients ${node.client_address}` : '';
    parts.address.textContent = `clients ${node.client_address}`;
    showButtons(node.id, parts, states.get(node.id));
  }
  for (const id of cards.keys()) {
    if (!nodes.some((node) => node.id === id)) cards.delete(id);
  }
}

function showButtons(id, parts, state = '') {
  if (parts.shown === state) return;
  const hadFocus = parts.buttons.contains(document.activeElement);
  parts.shown = state;
  parts.buttons.replaceChildren(...(ACTIONS[state] ?? []).map((action) => {
    const button = element('button', action[0].toUpperCase() + action.slice(1));
    button.ariaLabel = `${action} node ${id}`;
    button.addEventListener('click', () => act(id, action));
    return button;
  }));
  if (hadFocus) parts.buttons.firstElementChild?.focus();
}

async function act(id, action) {
  note(`node ${id}: ${action}`);
  try {
    await request(`dev/${id}`, { action });
  } catch (error) {
    note(`node ${id}: ${action} failed: ${error.message}`);
  }
}

// The replica that leads: an old leader that was cut off may still think so, in an older term.
function leaderOf(replicas) {
  let leader;
  for (const [node, { state, term, revision }] of replicas) {
    if (state === 'leader' && (!leader || term > leader.term)) leader = { node, term, revision };
  }
  return leader;
}

// Returns the text of an event if the shard has another leader than before.
function follow(shard, leader) {
  const [before, now] = [leaders.get(shard), performance.now()];
  const since = before?.node === 0 ? before.since : now;
  leaders.set(shard, { node: leader?.node ?? 0, since, seenAt: now });
  if (!leader || !before || before.node === leader.node) return null;
  // Between two samples, as while the tab is hidden, there is only an upper bound.
  const isBound = before.node || now - before.seenAt > 2000;
  const ms = `${isBound ? 'at most ' : ''}${Math.ceil(now - before.since)}`;
  return `shard ${shard}: node ${leader.node} leads in term ${leader.term}, after ${ms} ms without a leader`;
}

function rateOf(shard, leader) {
  const now = performance.now();
  const before = revisions.get(shard);
  if (!leader) return 0;
  if (before && now - before.at < 900) return before.rate;
  const rate = before ? Math.max(0, leader.revision - before.revision) / (now - before.at) * 1000 : 0;
  revisions.set(shard, { revision: leader.revision, at: now, rate });
  return rate;
}

// Joins each shard with what the nodes say about it, and notes the changes of leaders.
function shardsOf(nodes, keyspaces) {
  const shards = keyspaces.flatMap(({ name, protocol, shards: all }) => all.map((shard) => (
    { ...shard, keyspace: name, needsLeader: protocol !== 'leaderless', replicas: new Map() })));
  const ofId = new Map(shards.map((shard) => [shard.shard, shard]));
  for (const node of nodes) {
    for (const replica of node.replicas) ofId.get(replica.shard)?.replicas.set(node.id, replica);
  }
  for (const shard of shards) {
    shard.leader = leaderOf(shard.replicas);
    shard.rate = rateOf(shard.shard, shard.leader);
    shard.lacksLeader = shard.needsLeader && !shard.leader;
  }
  const changes = shards.map((shard) => follow(shard.shard, shard.leader)).filter(Boolean);
  if (changes.length > CHANGES_MAX) note(`${changes.length} shards have a new leader`);
  else changes.forEach(note);
  return shards;
}

// All shards if they are few, else those that match the filter and most need a look.
function selectShards(shards) {
  byId('shard-search').hidden = shards.length <= ROWS_MAX;
  if (shards.length <= ROWS_MAX) return shards;
  const text = byId('shard-filter').value.trim();
  const node = Number(text.match(/^node *(\d+)$/i)?.[1]);
  const found = shards.filter((shard) => (
    shard.keyspace.includes(text) || String(shard.shard) === text || shard.nodes.includes(node)));
  const isCut = found.length > ROWS_MAX;
  if (isCut) found.sort((a, b) => b.lacksLeader - a.lacksLeader || b.load - a.load);
  const order = isCut ? ': those without a leader, then the busiest' : '';
  setText('shard-count', `${Math.min(found.length, ROWS_MAX)} of ${found.length} shards${order}`);
  return found.slice(0, ROWS_MAX);
}

function showShards() {
  const { nodes, shards } = table;
  const isMany = nodes.length > COLUMNS_MAX;
  const places = isMany ? ['Leader', 'Other replicas'] : nodes.map((n) => `Node ${n.id}${n.region ? ` (${n.region})` : ''}`);
  const numbers = ['Load', 'Data', 'Writes/s'];
  byId('columns').replaceChildren(...['Keyspace', 'Shard', 'From key', ...places, ...numbers].map((text) => {
    const head = element('th', text, numbers.includes(text) ? 'number' : '');
    head.scope = 'col';
    return head;
  }));
  byId('shards').replaceChildren(...selectShards(shards).map((shard, at, shown) => {
    const row = element('tr');
    const keyspace = shown[at - 1]?.keyspace === shard.keyspace ? '' : shard.keyspace;
    row.append(
      element('td', keyspace), element('td', shard.shard), element('td', shard.from, 'key'),
      ...isMany ? memberCells(shard) : nodes.map((node) => replicaCell(node.id, shard)),
      element('td', shard.load === null ? '' : count(shard.load), 'number'),
      element('td', shard.bytes === null ? '' : size(shard.bytes), 'number'),
      element('td', shard.needsLeader ? Math.round(shard.rate) : '', 'number'),
    );
    return row;
  }));
}

function stateOf(node, { replicas, leader }) {
  const replica = replicas.get(node);
  if (!replica) return 'not reached';
  if (leader?.node === node) return 'leader';
  const state = replica.state === 'leader' ? 'old leader' : replica.state;
  return replica.lag > 0 ? `${state}, ${replica.lag} behind` : state;
}

function replicaCell(node, shard) {
  if (!shard.nodes.includes(node)) return element('td');
  const state = stateOf(node, shard);
  return element('td', state, { leader: 'leader', 'not reached': 'missing' }[state]);
}

function memberCells(shard) {
  const others = shard.nodes.filter((node) => node !== shard.leader?.node).map((node) => {
    const state = stateOf(node, shard);
    return state === 'follower' || state === 'leaderless' ? node : `${node} (${state})`;
  });
  const isMissing = shard.nodes.some((node) => !shard.replicas.has(node));
  return [
    shard.lacksLeader ? element('td', 'none', 'missing') : element('td', shard.leader?.node, 'leader'),
    element('td', others.join(', '), isMissing ? 'missing' : ''),
  ];
}

async function devStates() {
  try {
    if (isDev) return new Map((await request('dev')).map((n) => [n.node, n.state]));
  } catch (error) {
    isDev = error.status !== 404;
  }
  return new Map();
}

// The findings of atoll doctor, the worst first.
export function showHealth(problems) {
  const bad = problems.filter((it) => it.level === 'bad');
  const sorted = [...bad, ...problems.filter((it) => it.level !== 'bad')];
  const [level, text] = bad.length ? ['bad', 'Needs attention now'] : sorted.length ? ['warn', 'Serving, with risks'] : ['ok', 'Healthy'];
  byId('health').className = level;
  setText('health', text);
  byId('problems').replaceChildren(...sorted.map((it) => element('li', it.message, it.level)));
}

export async function showCluster({ cluster: { nodes }, keyspaces, traffic, unmeasured, problems }) {
  showHealth(problems);
  nodes.sort((a, b) => (a.region ?? '').localeCompare(b.region ?? '') || a.id - b.id);
  showPlots(traffic, unmeasured);
  showPolicies(keyspaces);
  showNodes(nodes, await devStates());
  table = { nodes, shards: shardsOf(nodes, keyspaces) };
  showShards();
  const writes = table.shards.reduce((sum, it) => sum + (it.keyspace === 'system' ? 0 : it.rate), 0);
  const withoutLeader = table.shards.filter((shard) => shard.lacksLeader).length;
  const up = nodes.filter((n) => !n.error).length;
  const shards = `${withoutLeader} ${withoutLeader > 1 ? 'shards have' : 'shard has'} no leader`;
  byId('summary').textContent = [
    `${up} of ${nodes.length} nodes reached`,
    `${Math.round(writes)} writes/s`,
    withoutLeader ? shards : 'no shard lacks a leader',
  ].join(' · ');
}

byId('shard-filter').addEventListener('input', showShards);
