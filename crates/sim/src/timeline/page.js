// Draws the records that mod.rs writes. Times are microseconds of virtual time.
'use strict';

const byId = (id) => document.getElementById(id);
const run = JSON.parse(byId('run').textContent);

const KINDS = {
  Election: ['elections', '#b3259b'], Log: ['log', '#1f62d0'], Heartbeat: ['heartbeats', '#6f7a89'],
  Snapshot: ['snapshots', '#b45309'], Client: ['clients', '#0b7f86'], Other: ['other', '#5b4bb7'],
  Line: ['trace lines', '#1c2430'],
};
const FILLS = {
  leader: ['#7fd6a0', '#a9e6bf'], follower: ['#dbe3ee', '#ecf0f6'], candidate: ['#ffd666', '#ffe49c'],
  other: ['#d9ccf5', '#e8e0fa'], down: '#3d4654', paused: '#9fd8ef', fault: '#ffc9a8',
};
const [INK, RED, GRID] = ['#1c2430', '#c81e1e', '#e4e8ee'];
// In pixels: the column of row names, the time axis, a line of faults and half a band.
const [LEFT, AXIS, FAULT_LINE, BAND] = [70, 36, 17, 10];
const [ARROWS_MAX, LABELS_MAX, ROWS_MAX, SPAN_MIN] = [700, 70, 300, 50];

const ms = (time) => `${(time / 1000).toFixed(3)} ms`;
const end = Math.max(run.end, 1000);

// Every event has a time, a step, a place and a text.
const earlyEnds = new Map(run.faultEnds.records.map(([at, , number]) => [number, at]));
const faults = run.faults.records.map(([at, step, planned, text, number]) => {
  const until = earlyEnds.get(number) ?? planned;
  return { at, step, until, where: 'fault', label: text, text: `${text}, until ${ms(until)}` };
});
const lines = run.lines.records.map(([at, step, text]) => ({ at, step, where: 'trace', text }));
const states = readStates();
const outages = states.filter((it) => it.state === 'down');
const falls = states.filter((it) => it.fall);
const messages = run.messages.records.map(readMessage);
const served = messages.find((it) => it.call === run.served && it.to.startsWith('client'));
const violation = run.checker
  && { at: run.end, step: run.steps, where: 'VIOLATION', text: run.summary, color: RED };
const faultLines = stackFaults();
const nodeHeight = run.nodes > 4 ? 62 : 84;
const clientsY = AXIS + faultLines * FAULT_LINE + 22;
const height = clientsY + run.nodes * nodeHeight + 34;

const view = { from: 0, to: end, shard: 0, hidden: new Set(['Line']), selected: null };
// What can be clicked in the chart: arrows as lines, and bands as boxes.
let shapes = [];

// A state lasts until the next one of its node and shard. Shard 0 stands for the node itself.
function readStates() {
  const [last, terms] = [new Map(), new Map()];
  return run.states.records.map(([at, step, shard, node, state, term, log]) => {
    const label = shard && state !== 'leaderless' ? `${state}, term ${term}` : state;
    const ended = shard ? 'its replica stops' : 'is up and connected';
    const before = terms.get(`${shard} ${node}`);
    const fall = state && term < before ? `term goes back from ${before} to ${term}` : null;
    if (state) terms.set(`${shard} ${node}`, term);
    const text = state ? [label, fall, log].filter(Boolean).join('; ') : ended;
    const until = Math.min(end, run.states.to);
    const it = { at, step, until, shard, node, state, term, label, fall, text, where: `node ${node}` };
    const previous = last.get(`${shard} ${node}`);
    if (previous) previous.until = at;
    last.set(`${shard} ${node}`, it);
    return it;
  });
}

function readMessage([at, step, shard, from, to, arrives, kind, text]) {
  const meetsOutage = outages.some((it) => it.where === to && it.at <= arrives && arrives < it.until);
  const fate = { cut: 'the link is cut', lost: 'the network drops it' }[arrives]
    ?? (meetsOutage ? 'the node is down' : null);
  const isLost = fate !== null;
  const [, call, label] = text.match(/^(call \S+ )?(\w*)/);
  return {
    at, step, shard, from, to, kind, call, label, isLost, until: isLost ? at : arrives,
    text: isLost ? `${text} [lost: ${fate}]` : text, where: `${from} → ${to}`, color: KINDS[kind][1],
  };
}

// Puts overlapping faults on separate lines, and returns the number of lines.
function stackFaults() {
  const ends = [0];
  for (const fault of faults) {
    const free = ends.findIndex((until) => until <= fault.at);
    fault.line = free >= 0 ? free : Math.min(ends.length, 5);
    ends[fault.line] = fault.until;
  }
  return ends.length;
}

const rowY = (place) => clientsY + (place.startsWith('node') ? place.slice(5) * nodeHeight : 0);
const isInView = (it) => it.at <= view.to && (it.until ?? it.at) >= view.from;
const isChosen = (message) => message.shard === view.shard && !view.hidden.has(message.kind);
const plotWidth = () => byId('chart').clientWidth - LEFT;
const xOf = (time) => LEFT + (time - view.from) / (view.to - view.from) * plotWidth();
const timeOf = (x) => view.from + (x - LEFT) / plotWidth() * (view.to - view.from);

// Whether a node still reaches most nodes, although some of its links are cut.
const isMinorCut = ({ state }) => state.startsWith('link') && state.split(',').length * 2 < run.nodes;

function fillOf({ shard, state, term }) {
  return shard ? (FILLS[state] ?? FILLS.other)[term % 2] : FILLS[state] ?? FILLS.fault;
}

function prepare(id, pixels) {
  const canvas = byId(id);
  canvas.style.height = `${pixels}px`;
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = pixels * devicePixelRatio;
  const pen = canvas.getContext('2d');
  pen.scale(devicePixelRatio, devicePixelRatio);
  pen.font = '12px system-ui, sans-serif';
  pen.textBaseline = 'middle';
  return pen;
}

function box(pen, fill, ...rectangle) {
  pen.fillStyle = fill;
  pen.fillRect(...rectangle);
}

function write(pen, color, text, x, y) {
  pen.fillStyle = color;
  pen.fillText(text, x, y);
}

function stroke(pen, ...points) {
  pen.beginPath();
  points.forEach(([x, y]) => pen.lineTo(x, y));
  pen.stroke();
}

// The whole run: the leaders of the shard, the nodes' faults, and the part that is in view.
function drawOverview() {
  const pixels = run.nodes * 5 + 8;
  const pen = prepare('overview', pixels);
  const x = (time) => LEFT + time / end * (plotWidth() - 3);
  write(pen, INK, 'whole run', 0, pixels / 2);
  box(pen, '#f4f6f9', LEFT, 0, plotWidth(), pixels);
  const leaders = states.filter((it) => it.shard === view.shard && it.state === 'leader');
  for (const it of [...leaders, ...states.filter((it) => !it.shard && it.state && !isMinorCut(it))]) {
    box(pen, fillOf(it), x(it.at), it.node * 5 - 1, x(it.until) - x(it.at), 4);
  }
  pen.strokeStyle = '#1f62d0';
  const [from, to] = [x(Math.max(view.from, 0)), x(Math.min(view.to, end))];
  pen.strokeRect(from, 0.5, Math.max(to - from, 2), pixels - 1);
  for (const at of [run.call, violation?.at]) if (at != null) box(pen, RED, x(at), 0, 2, pixels);
}

function drawChart(arrows) {
  const pen = prepare('chart', height);
  shapes = [];
  drawAxis(pen);
  drawGaps(pen);
  box(pen, '#c5ccd6', LEFT, clientsY, plotWidth(), 1);
  const bands = [
    ...faults.filter(isInView).map((it) => [it, FILLS.fault, AXIS + it.line * FAULT_LINE, 15]),
    ...states.filter((it) => it.state && isInView(it)).flatMap((it) => {
      const y = rowY(it.where);
      if (it.shard === view.shard || it.state === 'down') return [[it, fillOf(it), y - BAND, 2 * BAND]];
      return it.shard ? [] : [[it, fillOf(it), y + BAND + 1, isMinorCut(it) ? 3 : 14]];
    }),
  ];
  const captions = bands.map((band) => drawBand(pen, ...band));
  const placed = [];
  const isNamed = arrows.length <= LABELS_MAX;
  const names = arrows.map((it) => drawArrow(pen, it, placed));
  [...captions, ...(isNamed ? names : [])].forEach((drawText) => drawText());
  falls.filter((it) => it.shard === view.shard).forEach((it) => drawFall(pen, it));
  if (run.call !== null) drawMarker(pen, run.call, `the offending ${served ? 'response' : 'call'}`);
  if (violation) drawMarker(pen, violation.at, `violation found: ${run.checker}`);
  box(pen, '#fff', 0, 0, LEFT, height);
  write(pen, INK, 'faults', 0, AXIS + 8);
  write(pen, INK, 'clients', 0, clientsY);
  for (let n = 1; n <= run.nodes; n++) write(pen, INK, `node ${n}`, 0, rowY(`node ${n}`));
}

function drawAxis(pen) {
  const least = (view.to - view.from) / plotWidth() * 90;
  const power = 10 ** Math.floor(Math.log10(least));
  const tick = Math.max([1, 2, 5, 10].find((n) => n * power >= least) * power, 1);
  for (let at = Math.ceil(Math.max(view.from, 0) / tick) * tick; at <= view.to; at += tick) {
    box(pen, GRID, xOf(at), 18, 1, height);
    write(pen, '#566070', `${at / 1000} ms`, xOf(at) + 4, 26);
  }
}

// Shades the times whose messages are not in the file.
function drawGaps(pen) {
  for (const [from, to] of [[0, run.messages.from], [run.messages.to, end]]) {
    const [x1, x2] = [Math.max(xOf(from), LEFT), Math.min(xOf(to), LEFT + plotWidth())];
    if (x1 >= x2) continue;
    box(pen, '#0000000f', x1, clientsY - 10, x2 - x1, height);
    if (x2 - x1 > 140) write(pen, '#566070', 'messages are left out', x1 + 6, clientsY + 14);
  }
}

// Returns a function that writes the caption, which goes on top of the arrows.
function drawBand(pen, it, fill, y, pixels) {
  const x = Math.max(xOf(it.at), LEFT);
  const width = Math.max(Math.min(xOf(Math.min(it.until, end)), LEFT + plotWidth()) - x - 1, 1);
  box(pen, fill, x, y, width, pixels);
  pen.strokeStyle = INK;
  if (it === view.selected) pen.strokeRect(x, y, width, pixels);
  shapes.push({ it, distance: (px, py) => (
    px >= x && px <= x + width + 1 && py >= y && py <= y + pixels ? 4 : Infinity) });
  const beginnings = [30, 24, 18, 14, 10, 6].map((length) => `${it.label.slice(0, length)}…`);
  const choices = [it.label, ...(it.shard ? [`t${it.term}`] : beginnings)];
  const text = pixels > 10 && width > 14 && choices.find((it) => pen.measureText(it).width + 6 < width);
  return () => {
    if (!text) return;
    box(pen, fill, x + 1, y + 1, pen.measureText(text).width + 4, pixels - 2);
    write(pen, it.state === 'down' ? '#fff' : INK, text, x + 3, y + pixels / 2 + 1);
  };
}

// Returns a function that writes the arrow's name, unless one of the `placed` names is there.
function drawArrow(pen, it, placed) {
  const [fromY, toY] = [rowY(it.from), rowY(it.to)];
  const sign = Math.sign(toY - fromY);
  const [x1, y1] = [xOf(it.at), fromY + (fromY === clientsY ? 0 : sign * BAND)];
  const y = toY - (toY === clientsY ? 0 : sign * BAND);
  const [x2, y2] = it.isLost ? [x1 + 10, y - sign * 12] : [xOf(it.until), y];
  const isSelected = it === view.selected || (it.call && it.call === view.selected?.call);
  const angle = Math.atan2(y2 - y1, x2 - x1);
  const back = (turn, by) => [x2 - by * Math.cos(angle + turn), y2 - by * Math.sin(angle + turn)];
  pen.save();
  pen.strokeStyle = it.color;
  pen.lineWidth = isSelected ? 3 : 1;
  pen.setLineDash(it.isLost ? [3, 3] : []);
  stroke(pen, [x1, y1], [x2, y2]);
  pen.setLineDash([]);
  if (it.isLost) [0.8, -0.8].forEach((turn) => stroke(pen, back(turn, 5), back(turn, -5)));
  else stroke(pen, back(0.4, 7), [x2, y2], back(-0.4, 7));
  pen.restore();
  const [dx, dy] = [x2 - x1, y2 - y1];
  shapes.push({ it, distance: (px, py) => {
    const along = Math.min(Math.max(((px - x1) * dx + (py - y1) * dy) / (dx * dx + dy * dy), 0), 1);
    return Math.hypot(px - x1 - along * dx, py - y1 - along * dy);
  } });
  return () => {
    const width = pen.measureText(it.label).width;
    const spots = [22, 36, 10].map((by) => [x1 + dx * by / Math.abs(dy) - width / 2, y1 + sign * by]);
    const isFree = ([x, y]) => placed.every(([px, py, pw]) => (
      Math.abs(py - y) > 12 || x > px + pw + 4 || px > x + width + 4));
    const spot = spots.find(isFree);
    if (!spot || (it.kind === 'Heartbeat' && !isSelected)) return;
    placed.push([...spot, width]);
    box(pen, '#ffffffd9', spot[0] - 1, spot[1] - 7, width + 2, 13);
    write(pen, it.color, it.label, ...spot);
  };
}

// Labels a term that goes back. Its band is often too short for a caption.
function drawFall(pen, it) {
  const [x, y, width] = [xOf(it.at), rowY(it.where) - BAND, pen.measureText(it.fall).width + 10];
  if (x < LEFT || x > LEFT + plotWidth()) return;
  const left = Math.min(x, LEFT + plotWidth() - width);
  box(pen, RED, x - 1, y - 4, 2, 2 * BAND + 4);
  box(pen, RED, left - 1, y - 18, width, 16);
  write(pen, '#fff', it.fall, left + 4, y - 9);
}

function drawMarker(pen, at, text) {
  const [x, width] = [xOf(at), pen.measureText(text).width + 10];
  if (x < LEFT || x > LEFT + plotWidth()) return;
  const left = x - width < LEFT ? x : x - width;
  box(pen, RED, x - 1, 2, 2, height);
  box(pen, RED, left, 2, width, 16);
  write(pen, '#fff', text, left + 5, 11);
}

// Lists the events in view: those around the selected one if they are too many.
function fillList(arrows) {
  const own = states.filter((it) => it.shard === view.shard || !it.shard);
  const all = [faults, own, arrows, violation ?? [], view.hidden.has('Line') ? [] : lines].flat();
  const events = all.filter((it) => it.at >= view.from && it.at <= view.to);
  events.sort((a, b) => a.step - b.step);
  const first = Math.max(events.indexOf(view.selected) - ROWS_MAX / 2, 0);
  const shown = events.slice(first, first + ROWS_MAX);
  byId('rows').replaceChildren();
  for (const it of shown) {
    const row = byId('rows').insertRow();
    for (const text of [ms(it.at), it.step, it.where, it.text]) row.insertCell().textContent = text;
    row.style.color = it.color ?? INK;
    row.classList.toggle('violation', it === violation);
    row.classList.toggle('selected', it === view.selected);
    row.onclick = () => select(it);
  }
  if (shown.length < events.length) {
    const cell = byId('rows').insertRow().insertCell();
    cell.colSpan = 4;
    cell.textContent = `Zoom in to list the other ${events.length - shown.length} events.`;
  }
}

function describeSelected() {
  const it = view.selected;
  if (!it) return 'Nothing is selected.';
  if (it === violation) {
    return `The checker stopped the run at ${ms(it.at)}, in step ${it.step}. The cause may be earlier.
      If a message broke the rule, that message was not sent and has no arrow.`;
  }
  const describe = (it) => {
    const arrives = it.kind && !it.isLost ? `, arrives at ${ms(it.until)}` : '';
    return `${it.where} at ${ms(it.at)}${arrives}: ${it.text}`;
  };
  const isPartner = (other) => other.call === it.call && other.from === it.to;
  const pair = [it, ...(it.call ? messages.filter(isPartner).slice(0, 1) : [])];
  return pair.sort((a, b) => a.at - b.at).map(describe).join('\n');
}

function render() {
  const chosen = messages.filter((it) => isChosen(it) && isInView(it));
  const rare = chosen.filter((it) => it.kind === 'Election' || it.label === 'Snapshot');
  const arrows = [chosen, rare, []].find((them) => them.length <= ARROWS_MAX);
  const more = chosen.length - arrows.length;
  byId('crowded').textContent = more ? `Zoom in to see ${more} more messages.` : '';
  byId('selected').innerText = describeSelected();
  drawOverview();
  drawChart(arrows);
  fillList(arrows);
}

function select(it) {
  view.selected = it;
  render();
}

function scrollToSelected() {
  const row = document.querySelector('tr.selected');
  if (row) byId('list').scrollTop = row.offsetTop - byId('list').clientHeight * 0.7;
}

function show(from, span) {
  view.from = Math.min(Math.max(from, -span / 20), end - span / 10);
  view.to = view.from + span;
  render();
}

function zoom(factor, at = (view.from + view.to) / 2) {
  const before = view.to - view.from;
  const span = Math.min(Math.max(before * factor, SPAN_MIN), end * 1.1);
  show(at - (at - view.from) * span / before, span);
}

// Shows `at` with the messages that lead to it, and selects an event there.
function goTo(at, event, shareBefore) {
  const before = messages.filter((it) => isChosen(it) && it.at <= at).slice(-30 * shareBefore);
  const lead = Math.max(at - (before[0]?.at ?? 0), (event?.until ?? at) - at, SPAN_MIN) * 1.05;
  view.selected = event;
  show(at - lead, lead / shareBefore);
  scrollToSelected();
}

function goToCall() {
  const isRequest = (it) => it.call && it.from.startsWith('client') && it.shard === view.shard;
  const isOffending = (it) => (served ? it.call === served.call : it.at === run.call);
  const request = messages.find((it) => isOffending(it) && isRequest(it));
  goTo(request?.at ?? run.call, served ?? request, 0.6);
}

// A violation of election safety is shown from the last time that one of its nodes forgot its term.
function goToViolation() {
  const isNamed = (it) => it.shard === view.shard && new RegExp(`\\b${it.where}\\b`).test(run.summary);
  const fall = run.checker === 'election safety' && falls.findLast(isNamed);
  goTo(run.end, violation, 0.9);
  if (fall && fall.at < view.from) show(fall.at - (run.end - fall.at) / 5, (run.end - fall.at) * 1.3);
}

// The shard that the violation names, or else that of the client's message which exposed it. In a
// run without a violation, the shard of users with the most changes of roles.
function firstShard(shards) {
  const changes = (shard) => (shard === 1 ? 0 : states.filter((it) => it.shard === shard).length);
  const named = Number(run.summary.match(/shard (\d+)/)?.[1]);
  const exposing = served ?? messages.find((it) => it.call && (it.at === run.call || it.until === run.end));
  const busiest = [...shards].sort((a, b) => changes(b) - changes(a))[0];
  return [named, violation && exposing?.shard].find((it) => shards.includes(it)) ?? busiest;
}

function describeLeftOut() {
  const names = { messages: 'messages', states: 'changes of state', lines: 'trace lines', faults: 'faults' };
  const parts = Object.entries(names).filter(([key]) => run[key].leftOut).map(([key, name]) => {
    const { leftOut, from, to } = run[key];
    return `This file has the ${name} from ${ms(from)} to ${ms(Math.min(to, end))}; ${leftOut} others are left out.`;
  });
  if (parts.length) parts.push('To keep another part of the run, end the run there with --until STEP.');
  return [...parts, 'Keepalives and catalog updates between nodes are not drawn.'].join(' ');
}

function addControls() {
  const shards = [...new Set([...states, ...messages].map((it) => it.shard))].filter(Boolean);
  for (const shard of shards.sort((a, b) => a - b)) {
    byId('shard').add(new Option(`shard ${shard}${shard === 1 ? ' (catalog)' : ''}`, shard));
  }
  byId('shard').value = view.shard = firstShard(shards);
  byId('shard').onchange = () => { view.shard = Number(byId('shard').value); render(); };
  for (const [kind, [name, color]] of Object.entries(KINDS)) {
    const label = byId('kinds').appendChild(document.createElement('label'));
    const input = Object.assign(document.createElement('input'), { type: 'checkbox' });
    input.checked = !view.hidden.has(kind);
    input.onchange = () => { view.hidden[input.checked ? 'delete' : 'add'](kind); render(); };
    label.style.color = label.style.accentColor = color;
    label.append(input, name);
  }
  byId('zoom-in').onclick = () => zoom(1 / 3);
  byId('zoom-out').onclick = () => zoom(3);
  byId('whole').onclick = () => show(0, end * 1.01);
  Object.assign(byId('to-call'), { hidden: run.call === null, onclick: goToCall });
  Object.assign(byId('to-violation'), { hidden: !violation, onclick: goToViolation });
}

function addLegend() {
  const names = { other: 'another role', fault: 'fault or cut link' };
  for (const [state, fill] of Object.entries(FILLS)) {
    const sample = byId('legend').appendChild(document.createElement('span'));
    sample.textContent = names[state] ?? state;
    sample.style.background = [fill].flat()[0];
    sample.style.color = state === 'down' ? '#fff' : INK;
  }
}

function addGestures() {
  const [chart, span] = [byId('chart'), () => view.to - view.from];
  const shapeAt = ({ offsetX, offsetY }) => shapes
    .map(({ it, distance }) => ({ it, distance: distance(offsetX, offsetY) }))
    .filter(({ distance }) => distance < 6).sort((a, b) => a.distance - b.distance)[0]?.it;
  let drag = null;
  chart.onpointerdown = (event) => { drag = { x: event.clientX, from: view.from, hasMoved: false }; };
  chart.onpointermove = (event) => {
    if (drag && event.buttons && (drag.hasMoved ||= Math.abs(event.clientX - drag.x) > 3)) {
      show(drag.from - (event.clientX - drag.x) / plotWidth() * span(), span());
    }
    chart.title = shapeAt(event)?.text ?? '';
    chart.style.cursor = chart.title ? 'pointer' : 'grab';
  };
  chart.onclick = (event) => {
    if (drag?.hasMoved) return;
    select(shapeAt(event));
    scrollToSelected();
  };
  chart.addEventListener('wheel', (event) => {
    event.preventDefault();
    if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) show(timeOf(LEFT + event.deltaX), span());
    else zoom(1.004 ** event.deltaY, timeOf(event.offsetX));
  }, { passive: false });
  chart.onkeydown = ({ key }) => {
    const move = { ArrowLeft: -0.2, ArrowRight: 0.2 }[key];
    if (move) show(view.from + move * span(), span());
    if (key === '+' || key === '-') zoom(key === '+' ? 0.5 : 2);
  };
  byId('overview').onclick = ({ offsetX }) => {
    const shown = Math.min(span(), end / 10);
    show((offsetX - LEFT) / plotWidth() * end - shown / 2, shown);
  };
  window.onresize = render;
}

document.title = byId('command').textContent = run.command;
byId('summary').textContent = run.summary;
byId('summary').classList.toggle('failed', Boolean(violation));
byId('left-out').textContent = describeLeftOut();
addControls();
addLegend();
addGestures();
byId(run.call !== null ? 'to-call' : violation ? 'to-violation' : 'whole').click();
