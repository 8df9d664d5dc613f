// Draws where the work of a node goes if it dies, or where it has gone since it died or became unreachable.

import { h, svg } from './dom.js';
import { card, count } from './show.js';

const SOURCE_HEIGHT = 44; // of the ribbons together, in percent of the diagram
const NO_WORK = { slots: 0, tasks: 0, examples: [] };

/** Whether a node does not answer, so that other nodes take over its work. */
export const isAbsent = (node) => node.state === 'dead' || node.state === 'unreachable';

const sumOver = (flows, key) => flows.reduce((sum, { work }) => sum + work[key], 0);

/** Format a share of the work. Unlike progress, it is rounded to the nearest percent. */
export const formatShare = (part, whole) => `${Math.round((100 * part) / Math.max(1, whole))} %`;

/** A flow is {target, work}. Its target is null if no node can take the work. */
const listFlows = (node, nodes, placements) => {
  const own = placements.get(node.id);
  const findWork = (target) =>
    (isAbsent(node) ? placements.get(target.id)?.taken_from[node.id] : own?.moves_to[target.id]) ?? NO_WORK;
  const flows = nodes.map((target) => ({ target, work: findWork(target) }));
  return [...flows, { target: null, work: own?.stranded ?? NO_WORK }].filter(({ work }) => work.slots > 0);
};

const drawRibbons = (flows) => {
  const total = sumOver(flows, 'slots');
  const drawRibbon = ({ target, work }, index) => {
    const height = (SOURCE_HEIGHT * work.slots) / total;
    const from = 50 - SOURCE_HEIGHT / 2 + (SOURCE_HEIGHT * sumOver(flows.slice(0, index), 'slots')) / total;
    const to = (100 * (index + 0.5)) / flows.length - height / 2;
    const upperEdge = `M0 ${from}C50 ${from} 50 ${to} 100 ${to}`;
    const outline = `${upperEdge}v${height}C50 ${to + height} 50 ${from + height} 0 ${from + height}z`;
    return svg('path', { d: outline, class: target?.color, 'data-state': !target && 'failed' });
  };
  const attributes = { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' };
  return h('div.ribbons', null, svg('svg', attributes, flows.map(drawRibbon)));
};

const renderExamples = ({ tasks, examples }) => examples.length > 0 && h('p.note', null,
  examples.toSorted().join(', '),
  tasks > examples.length && ` and ${count(tasks - examples.length, 'other')}`);

const describeTarget = (target, node, isCut) => {
  // Nodes behind the cut may hold copies and take the work, but this side cannot know that.
  if (!target && isCut) return 'No node on this side of the cut could take this work.';
  if (!target) return 'This work waits until the node is back. Add a node to prevent that.';
  if (target.region === node.region) return null;
  const delay = isAbsent(node) ? '' : ', after about a minute';
  return `In the region ${target.region}${delay}. Pinned tasks do not move.`;
};

const renderTarget = ({ target, work }, node, total, isCut) =>
  h('div', { class: `flow-end ${target?.color ?? ''}`, 'data-state': !target && 'failed' },
    h('h3', null, target?.name ?? 'No node'),
    h('p', null, `${formatShare(work.slots, total)} of its work, ${count(work.tasks, 'task')}`),
    renderExamples(work),
    h('p.note', null, describeTarget(target, node, isCut)));

const renderDiagram = (node, flows, isCut) => h('div.flow', null,
  h('div', { class: `flow-end ${node.color}` },
    h('h3', null, node.name),
    h('p', null, count(sumOver(flows, 'tasks'), 'task'))),
  drawRibbons(flows),
  h('div.flow-targets', null, flows.map((flow) => renderTarget(flow, node, sumOver(flows, 'slots'), isCut))));

const renderNodeChoice = (nodes, chosen) => h('nav.choice', { 'aria-label': 'Node that dies' },
  nodes.map(({ id, name }) => h('a', { href: `#/mesh?node=${id}`, 'aria-current': id === chosen.id && 'true' }, name)));

const describeDiagram = ({ name, state }) => {
  if (state === 'unreachable') {
    return {
      title: `What moved since ${name} became unreachable`,
      explanation: 'These nodes run its tasks until it can be reached. If it is only cut off, it runs them too.',
    };
  }
  if (state === 'dead') {
    return {
      title: `What moved when ${name} died`,
      explanation: 'These nodes have taken over its tasks. They hand them back when it returns.',
    };
  }
  return {
    title: `What moves if ${name} dies`,
    explanation: 'Its tasks go to nodes that already hold their state, and continue from their last checkpoints.',
  };
};

/**
 * Show the diagram for `node`.
 * @param placements Node id -> its entry of /v1/placement.
 * @param isCut Whether a region is unreachable.
 */
export const renderFailover = (node, nodes, placements, isCut) => {
  const flows = listFlows(node, nodes, placements);
  const { title, explanation } = describeDiagram(node);
  const nothing = isAbsent(node)
    ? 'No node has taken over its work yet.'
    : 'This node schedules nothing, or did not answer.';
  return card(null,
    h('div.title', null,
      h('div', null, h('h2', null, title), h('p.quiet', null, flows.some(({ target }) => target) && explanation)),
      nodes.length > 1 && h('div.actions', null, renderNodeChoice(nodes, node))),
    flows.length ? renderDiagram(node, flows, isCut) : h('p.quiet', null, nothing));
};
