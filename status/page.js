// Live updates for the status page. The server renders all HTML and sends the changed sections once
// per second as server-sent events. This script applies them and draws the sparklines.
'use strict';

const maxPoints = 300; // points per sparkline: five minutes at one per second
const lines = new Map();
const byId = id => document.getElementById(id);

// morph updates a DOM node in place to match next. Unchanged nodes are left alone, which preserves
// the scroll position, text selection and hover state.
function morph(node, next) {
  if (node.nodeType !== next.nodeType || node.nodeName !== next.nodeName) return node.replaceWith(next);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== next.data) node.data = next.data;
    return;
  }
  for (const a of [...node.attributes]) if (!next.hasAttribute(a.name)) node.removeAttribute(a.name);
  for (const a of next.attributes) if (node.getAttribute(a.name) !== a.value) node.setAttribute(a.name, a.value);
  if (!node.classList.contains('spark')) morphAll(node, next);
}

function morphAll(node, next) {
  const old = [...node.childNodes], nodes = [...next.childNodes];
  nodes.forEach((n, i) => old[i] ? morph(old[i], n) : node.append(n));
  old.slice(nodes.length).forEach(n => n.remove());
}

function draw() {
  const seen = new Set();
  for (const svg of document.querySelectorAll('svg.spark')) {
    const name = svg.dataset.k;
    let line = lines.get(name);
    if (!line) lines.set(name, line = []);
    if (!seen.has(name)) {
      line.push(+svg.dataset.v);
      if (line.length > maxPoints) line.shift();
      seen.add(name);
    }
    const top = Math.max(...line) || 1, step = 60 / (Math.max(line.length, 60) - 1), from = 60 - (line.length - 1) * step;
    let path = svg.firstElementChild;
    if (!path) svg.append(path = document.createElementNS(svg.namespaceURI, 'polyline'));
    path.setAttribute('points', line.map((v, i) => (from + i * step).toFixed(1) + ',' + (15 - 14 * v / top).toFixed(1)).join(' '));
  }
  // A member that misses a few queries keeps its line.
  for (const [name, line] of lines) {
    line.missed = seen.has(name) ? 0 : line.missed + 1;
    if (line.missed > 10) lines.delete(name);
  }
}

let state = 'live';

function setState(text) {
  state = text;
  const at = byId('state');
  if (at) {
    at.textContent = text;
    at.className = text === 'live' ? 'live' : 'waiting';
  }
}

let stream;

function listen() {
  stream = new EventSource(document.body.dataset.live);
  stream.addEventListener('part', e => {
    const part = JSON.parse(e.data), next = document.createElement('template');
    next.innerHTML = part.html;
    morphAll(byId(part.id), next.content);
    if (part.id === 'ring') {
      owners = null;
      showOwners();
    }
  });
  stream.addEventListener('done', () => {
    setState('live');
    draw();
  });
  stream.onerror = () => setState('disconnected, retrying');
}

// Close the stream while the page is hidden, so that the server stops querying the cluster.
document.addEventListener('visibilitychange', () => {
  if (document.hidden) stream.close();
  else if (stream.readyState === EventSource.CLOSED) listen();
});

// Shard owners are fetched on the first hover and cached until the shard map changes.
let owners = null, hovered = -1;

function hoverShard(e) {
  const ring = e.target.closest('svg.ring');
  if (!ring) return;
  const box = ring.getBoundingClientRect();
  const x = Math.floor((e.clientX - box.left) / box.width * 64), y = Math.floor((e.clientY - box.top) / box.height * 64);
  const shard = 64 * y + x;
  if (x < 0 || x > 63 || !(shard >= 0 && shard < 4096) || shard === hovered) return;
  hovered = shard;
  showOwners();
}

async function showOwners() {
  const shard = hovered;
  if (shard < 0) return;
  owners ??= fetch('?json').then(r => r.json());
  try {
    const c = await owners;
    if (shard !== hovered) return;
    const names = c.shards[shard].map((o, i) => {
      const m = c.members[o], syncing = m.node && m.node.shards.missing.includes(shard);
      return m.name + (i ? '' : ' (primary)') + (syncing ? ' (syncing)' : '');
    });
    byId('shard').textContent = 'Shard ' + shard + ': ' + (names.join(', ') || 'no owner');
  } catch {
    owners = null;
  }
}

byId('ring').addEventListener('pointermove', hoverShard);
byId('ring').addEventListener('pointerdown', hoverShard);

// Hovering over a member in the legend dims the shards of all other members.
function highlightMember(e) {
  const name = e.type === 'pointerover' && e.target.closest('li')?.textContent;
  for (const g of document.querySelectorAll('svg.ring g')) g.classList.toggle('off', !!name && !g.textContent.startsWith(name + ' '));
}

byId('ring').addEventListener('pointerover', highlightMember);
byId('ring').addEventListener('pointerout', highlightMember);

draw();
listen();
