// The Cluster tab: nodes, shards and leader changes, and in `atoll dev` the buttons for faults.

import { request } from './api.js';
import { byId, element, size } from './dom.js';

const EVENTS_MAX = 100;
const ACTIONS = {
  running: ['stop', 'pause', 'isolate'],
  paused: ['resume', 'stop'],
  isolated: ['rejoin', 'stop'],
  stopped: ['start'],
};

const cards = new Map();     // node: its card's elements
const leaders = new Map();   // shard: { node, term } or, without a leader, { since }
const revisions = new Map(); // shard: { revision, at, rate }
let isDev = true;            // until /api/dev is not found

function note(text) {
  const list = byId('events');
  if (!list.dataset.used) list.replaceChildren();
  list.dataset.used = 'yes';
  const line = element('li');
  line.append(element('time', new Date().toLocaleTimeString()), text);
  list.prepend(line);
  while (list.children.length > EVENTS_MAX) list.lastChild.remove();
}

const age = (ms) => {
  const minutes = Math.floor(ms / 60000);
  if (minutes < 1) return `${Math.floor(ms / 1000)} s`;
  return minutes < 120 ? `${minutes} min` : `${Math.floor(minutes / 60)} h`;
};

function card(id) {
  if (cards.has(id)) return cards.get(id);
  const item = element('li');
  const title = element('h3', `Node ${id} `);
  const parts = {
    item, state: element('span', '', 'state'), facts: element('p'), address: element('p'),
    buttons: element('div', '', 'buttons'), shown: '',
  };
  title.append(parts.state);
  item.append(title, parts.facts, parts.address, parts.buttons);
  byId('nodes').append(item);
  cards.set(id, parts);
  return parts;
}

function showNodes(nodes, states) {
  for (const node of nodes) {
    const parts = card(node.id);
    const state = states.get(node.id) ?? (node.error ? 'not reached' : 'running');
    parts.state.textContent = state;
    parts.item.classList.toggle('down', state !== 'running');
    const leads = node.replicas.filter((r) => r.state === 'leader').length;
    const isUp = node.facts && !node.error;
    parts.facts.textContent = isUp
      ? `up ${age(node.facts.uptime_ms)}, leads ${leads} of ${node.replicas.length} shards, disk ${size(node.facts.disk_used_bytes)}`
      : states.has(node.id) ? '' : node.error;
    parts.address.textContent = `clients ${node.client_address}`;
    showButtons(node.id, parts, states.get(node.id));
  }
  for (const [id, parts] of cards) {
    if (!nodes.some((node) => node.id === id)) {
      parts.item.remove();
      cards.delete(id);
    }
  }
}

function showButtons(id, parts, state = '') {
  if (parts.shown === state) return;
  const hadFocus = parts.buttons.contains(document.activeElement);
  parts.shown = state;
  parts.buttons.replaceChildren(...(ACTIONS[state] ?? []).map((action) => {
    const button = element('button', action[0].toUpperCase() + action.slice(1));
    button.type = 'button';
    button.setAttribute('aria-label', `${action} node ${id}`);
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
function leaderOf(nodes, shard) {
  let leader;
  for (const node of nodes) {
    const replica = node.replicas.find((r) => r.shard === shard && r.state === 'leader');
    if (replica && (!leader || replica.term > leader.term)) {
      leader = { node: node.id, term: replica.term, revision: replica.revision };
    }
  }
  return leader;
}

function follow(shard, leader) {
  const before = leaders.get(shard);
  if (!leader) {
    if (!before || before.node) leaders.set(shard, { since: performance.now(), node: 0 });
    return;
  }
  if (before && before.node !== leader.node) {
    const took = before.node ? '' : `, after ${Math.round(performance.now() - before.since)} ms without a leader`;
    note(`shard ${shard}: node ${leader.node} leads in term ${leader.term}${took}`);
  }
  leaders.set(shard, leader);
}

function rateOf(shard, leader) {
  const now = performance.now();
  const before = revisions.get(shard);
  if (!leader) return 0;
  if (!before) {
    revisions.set(shard, { revision: leader.revision, at: now, rate: 0 });
    return 0;
  }
  if (now - before.at >= 900) {
    const rate = Math.max(0, leader.revision - before.revision) / (now - before.at) * 1000;
    revisions.set(shard, { revision: leader.revision, at: now, rate });
    return rate;
  }
  return before.rate;
}

function showShards(nodes, keyspaces) {
  const columns = ['Keyspace', 'Shard', 'From key', ...nodes.map((n) => `Node ${n.id}`), 'Writes/s'];
  byId('columns').replaceChildren(...columns.map((text) => {
    const head = element('th', text, text === 'Writes/s' ? 'number' : '');
    head.scope = 'col';
    return head;
  }));
  let writes = 0;
  let withoutLeader = 0;
  const rows = [];
  for (const keyspace of keyspaces) {
    keyspace.shards.forEach((shard, at) => {
      const leader = leaderOf(nodes, shard.shard);
      const needsLeader = keyspace.protocol !== 'leaderless';
      follow(shard.shard, leader);
      if (needsLeader && !leader) withoutLeader += 1;
      const rate = rateOf(shard.shard, leader);
      if (keyspace.name !== 'system') writes += rate;
      const row = element('tr');
      row.append(element('td', at ? '' : keyspace.name), element('td', shard.shard), element('td', shard.from, 'key'));
      for (const node of nodes) row.append(replicaCell(node, shard, leader));
      row.append(element('td', needsLeader ? Math.round(rate) : '', 'number'));
      rows.push(row);
    });
  }
  byId('shards').replaceChildren(...rows);
  return { writes, withoutLeader };
}

function replicaCell(node, shard, leader) {
  if (!shard.nodes.includes(node.id)) return element('td');
  const replica = node.replicas.find((r) => r.shard === shard.shard);
  if (!replica) return element('td', 'not reached', 'missing');
  const leads = leader?.node === node.id;
  const behind = !leads && replica.lag > 0 ? `, ${replica.lag} behind` : '';
  const state = replica.state === 'leader' && !leads ? 'old leader' : replica.state;
  return element('td', state + behind, leads ? 'leader' : '');
}

async function devStates() {
  try {
    if (isDev) return new Map((await request('dev')).map((n) => [n.node, n.state]));
  } catch (error) {
    isDev = error.status !== 404;
  }
  return new Map();
}

export async function showCluster({ cluster: { nodes }, keyspaces }) {
  showNodes(nodes, await devStates());
  const { writes, withoutLeader } = showShards(nodes, keyspaces);
  const up = nodes.filter((n) => !n.error).length;
  const shards = `${withoutLeader} ${withoutLeader > 1 ? 'shards have' : 'shard has'} no leader`;
  byId('summary').textContent = [
    `${up} of ${nodes.length} nodes reached`,
    `${Math.round(writes)} writes/s`,
    withoutLeader ? shards : 'no shard lacks a leader',
  ].join(' · ');
}
