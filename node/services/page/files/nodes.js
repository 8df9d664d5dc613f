// The mesh: its nodes by region, their share of the work, and the controls that take a node out of work.

import { button, confirmed, openDialog, say } from './act.js';
import { get, hasRole, post, remove } from './api.js';
import { h, svg } from './dom.js';
import { formatShare, isAbsent, renderFailover } from './failover.js';
import { findRegionConcern, isAboutRegion, listUnreachableRegions, renderRegionState } from './regions.js';
import { bar, bytes, capitalize, card, count, lasting, number, pageTitle, properties, prose, state } from './show.js';
import { renderAddButton } from './sites.js';
import { nameTask } from './task-cells.js';
import { judgeNodes } from './verdict.js';

const COLORS = 6;

/**
 * Return the class of each node's colour, as `collect top` chooses it. With more nodes than colours, a colour stands
 * for a region. If a node has not picked a `colour` yet, its position counts.
 * @param regions The names of all regions, sorted.
 */
export const chooseColors = (members, regions) => members.map((node, index) => {
  const position = members.length > COLORS ? regions.indexOf(node.region) : node.colour ?? index;
  return `s${position % COLORS}`;
});

/** Show the concerns about nodes, each with its effect and its remedy. */
export const renderConcerns = (concerns) => concerns.map(({ id, what, since, effect, remedy, failing }) =>
  h(failing ? 'div.notice.bad' : 'div.notice', { 'data-key': id },
    h('p', null, h('strong', null, prose(capitalize(what))), since && h('span.quiet', null, ' for ', lasting(since))),
    h('p', null, [effect, remedy].filter(Boolean).map((text) => prose(`${capitalize(text)}. `)))));

/** Show what the node notices on its network, such as other meshes. */
export const renderHints = ({ hints = [] }) => hints.map(({ id, what, remedy }) =>
  h('div.notice.info', { 'data-key': id }, [what, remedy].map((text) => h('p', null, prose(`${capitalize(text)}.`)))));

const forgetNode = async (node, path) => {
  const question = `Forget ${node.name}? Other nodes replace its copies now. If it comes back, it joins again.`;
  if (!(await confirmed(question, 'Forget it'))) return;
  await remove(path);
  say(`${node.name} is forgotten.`);
};

const renderControls = (node) => {
  const path = `/v1/nodes/${encodeURIComponent(node.id)}`;
  const makeOrder = (action, result, undo, body) => async () => {
    await post(`${path}/${action}`, body);
    say(`${node.name} ${result}`, { undo });
  };
  const undrain = makeOrder('drain', 'takes work and data again.', undefined, { cancel: true });
  const drain = makeOrder('drain', 'hands its work and data to other nodes.', { label: 'Undo', work: undrain });
  const resume = makeOrder('resume', 'takes work again.');
  const pause = makeOrder('pause', 'takes no new work.', { label: 'Undo: resume', work: resume });
  // Orders do not reach it. To forget a node that is only cut off would do harm.
  if (node.state === 'unreachable' || node.state === 'left') return null;
  if (node.state === 'dead') return button('Forget', () => forgetNode(node, path), { kind: 'small danger' });
  if (node.draining) return button('Take it back into work', undrain, { kind: 'small' });
  return [
    button(node.paused ? 'Resume' : 'Pause', node.paused ? resume : pause, { kind: 'small' }),
    button('Drain', drain, { kind: 'small' }),
  ];
};

const fetchDependents = (node) => get(`/v1/nodes/${encodeURIComponent(node.id)}/dependents`)
  .catch(() => ({ tasks: [], partial: true }));

const renderDependents = ({ tasks, partial }, done) => [
  tasks.length > 0 && h('div.notice', null,
    h('p', null, `${count(tasks.length, 'task')} cannot run without this node:`),
    tasks.map((task) =>
      h('p', null, h('a', { href: `#/tasks/${task.id}` }, nameTask(task)), `: ${task.needs.join(', ')}`))),
  partial && h('p', null, 'Not all tasks could be checked. Some may need its files or secrets.'),
  done && !partial && !tasks.length && h('p', null, 'You may stop this node.'),
];

const describeDrain = ({ done, copies, slots, running }) => (done
  ? 'Other nodes hold the state of all tasks.'
  : `Still to hand over: ${count(copies, 'copy', 'copies')}, ${count(slots, 'slot')}, ${count(running, 'job')}.`);

/** `regionSlots`: the slots that all nodes of its region manage. */
const renderNode = (node, work, regionSlots, mesh) => {
  const { load, drain } = node;
  const ifKnown = (value, format) => (value === undefined ? null : format(value));
  return h('article.node', { 'data-key': node.id },
    h('div.title', null,
      h('h3', { class: `key ${node.color}`, title: node.id }, node.name),
      state(node.state),
      node.paused && !node.draining && state('paused'),
      node.draining && state(drain?.done ? 'drained' : 'draining')),
    node.reason && h('p.error', null, node.reason),
    drain && h('p', null, describeDrain(drain)),
    node.dependents && renderDependents(node.dependents, drain?.done),
    drain?.problem && h('p.error', null, prose(drain.problem)),
    node.state !== 'unreachable' && properties([
      ['share of the work', formatShare(node.slots, regionSlots)],
      ['active tasks', ifKnown(work?.tasks, number)],
      ['running', ifKnown(load.running, (jobs) => count(jobs, 'job'))],
      ['throughput', ifKnown(load.written_per_s ?? load.records_per_s, (rate) => `${number(rate)} rows/s`)],
      ['CPU', ifKnown(load.cpu, (share) => bar(share, 'CPU'))],
      ['memory', ifKnown(load.rss, bytes)],
    ]),
    h('footer.title', null,
      h('span.note', null, [node.zone, `version ${node.version}`, `weight ${node.weight}`].filter(Boolean).join(' · ')),
      !mesh.tenant && hasRole('admin') && h('div.actions', null, renderControls(node))));
};

const drawShares = (members) => {
  const total = Math.max(1, members.reduce((sum, node) => sum + node.slots, 0));
  const drawShare = (node, index) => {
    const x = members.slice(0, index).reduce((sum, before) => sum + before.slots, 0);
    const label = `${node.name}: ${formatShare(node.slots, total)}`;
    return svg('rect', { class: node.color, x, width: node.slots, height: 1 }, svg('title', null, label));
  };
  const attributes = { class: 'shares', viewBox: `0 0 ${total} 1`, preserveAspectRatio: 'none', role: 'img' };
  return svg('svg', { ...attributes, 'aria-label': 'Shares of the work' }, members.map(drawShare));
};

const renderRegion = (name, members, placements, mesh) => {
  const region = mesh.regions.length > 1 && mesh.regions.find((each) => each.name === name);
  const isOwn = members.some(({ id }) => id === mesh.node);
  const alive = members.filter((node) => node.state === 'alive').length;
  // A region that has taken over another manages more than its own slots.
  const slots = Math.max(mesh.slots, members.reduce((sum, node) => sum + node.slots, 0));
  const isUnreachable = region?.state === 'unreachable';
  const attendance = isUnreachable
    ? `0 of ${count(region.nodes, 'node')} answer`
    : `${alive} of ${count(members.length, 'node')} up`;
  return card(null,
    h('div.title', null,
      h('h2', null, `Region ${name}`),
      h('span.quiet', null, attendance),
      region && h('div.actions', null, renderRegionState(region, isOwn))),
    isUnreachable ? renderConcerns([findRegionConcern(region, mesh)]) : drawShares(members),
    h('div.nodes', null, members.map((node) => renderNode(node, placements.get(node.id)?.work, slots, mesh))));
};

const explainJoining = () => openDialog('Add a node', [
  h('p', null, 'Run this on a computer from which you control the mesh:'),
  h('pre', null, 'collect token join'),
  h('p', null, 'Then run the command that it prints on the new host. The node takes its share of the work by itself.'),
]);

/** The view `#/mesh`. The query `node` chooses the node whose failover is drawn; by default an absent one. */
export const nodes = async ({ mesh, query }) => {
  const placements = new Map((await get('/v1/placement')).map((placement) => [placement.node, placement]));
  // A node that has restarted during a cut remembers the other regions, but may list none of their nodes.
  const regionsOfNodes = mesh.nodes.map(({ region }) => region);
  const regions = [...new Set([...regionsOfNodes, ...mesh.regions.map(({ name }) => name)])].sort();
  const colors = chooseColors(mesh.nodes, regions);
  const all = await Promise.all(mesh.nodes.map(async (node, index) => ({
    ...node,
    color: colors[index],
    dependents: !mesh.tenant && (node.draining || isAbsent(node)) && await fetchDependents(node),
  })));
  const chosen = all.find(({ id }) => id === query.get('node')) ?? all.find(isAbsent) ?? all[0];
  return [
    pageTitle('Mesh', 'The nodes share all work. If one dies, the others take over its tasks.',
      !mesh.sites && renderAddButton(),
      !mesh.tenant && button('Add a node', explainJoining, { role: 'admin' })),
    renderConcerns(judgeNodes(mesh).concerns.filter((concern) => !isAboutRegion(concern))),
    renderHints(mesh),
    regions.map((region) => renderRegion(region, all.filter((node) => node.region === region), placements, mesh)),
    renderFailover(chosen, all, placements, listUnreachableRegions(mesh).length > 0),
  ];
};
