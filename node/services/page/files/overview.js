// How the mesh is, what is broken and why, and what it does.

import { button, control } from './act.js';
import { headline } from './alerts.js';
import { get } from './api.js';
import { h } from './dom.js';
import { temporary } from './settings.js';
import { bar, card, count, duration, lasting, number, prose, state, table, when } from './show.js';
import { throughput } from './throughput.js';

const SHOWN = 5; // names in a group

export const overview = async ({ mesh, query }) => {
  const [failures, alerts, chart, changes] = await Promise.all([get('/v1/failures'), get('/v1/alerts'), throughput(mesh, query), !mesh.tenant && temporary()]);
  const firing = alerts.filter((alert) => alert.state === 'firing' && alert.rule !== 'health' && !alert.examples.some(({ task }) => task)); // the health card lists those
  return [
    h('h1.hidden', null, 'Overview'),
    health(mesh.health, alerts.filter((alert) => alert.state === 'firing' && !alert.silenced).length),
    changes,
    h('div.grid', null, card('Tasks', states(mesh.tasks)), card(h('a', { href: '#/tasks?sort=-lag' }, 'Furthest behind'), behind(mesh.behind))),
    card('Why tasks failed', failures.groups.length
      ? failures.groups.map(group)
      : h('p.quiet', null, 'Nothing has failed.'),
    failures.more && h('p.quiet', null, 'There are too many tasks to look at all. ', h('a', { href: '#/tasks?state=failed' }, 'Search them'))),
    firing.length > 0 && card(h('a', { href: '#/alerts' }, 'Other alerts'), firing.slice(0, SHOWN).map(headline)),
    chart,
    card('Nodes', members(mesh.nodes)),
  ];
};

export const health = ({ state: how, summary, concerns }, open) =>
  h('section.verdict', { 'data-state': how }, h('h2', null, summary[0].toUpperCase() + summary.slice(1)),
    open > 0 && h('p', null, h('a.error', { href: '#/alerts' }, `${count(open, 'alert')} to look at`)),
    concerns.map((concern) => h('div.concern', { 'data-key': concern.id },
      h('p', null, h('strong', null, prose(concern.what)), ' ', concern.since && h('span.quiet', null, 'for ', lasting(concern.since))),
      concern.effect && h('p', null, prose(concern.effect)),
      concern.remedy && h('p', null, 'Remedy: ', prose(concern.remedy)))));

const states = (tasks) => {
  const known = Object.entries(tasks).filter(([, some]) => some);
  return known.length
    ? h('div.tiles', null, known.map(([word, some]) =>
      h('a.tile', { href: `#/tasks?state=${word}` }, h('b', null, number(some)), state(word))))
    : h('p', null, 'There are no tasks yet. ', h('a', { href: '#/new' }, 'Make the first one'));
};

const behind = (tasks) => table([['Task'], ['Late by', 'number'], ['Age of its data', 'number']],
  tasks.slice(0, SHOWN).map(({ id, name, lag_s: lag, late_s: late }) => ({
    key: id, cells: [h('a', { href: `#/tasks/${id}` }, name), late ? h('span.error', null, duration(late)) : '–', duration(lag)],
  })), 'No scheduled task has run yet.');

const group = ({ cause, last_at: last, tasks }) => {
  const ids = Object.keys(tasks);
  return h('div.cause', { 'data-key': cause },
    h('div', null, h('p.error', null, cause),
      h('p.quiet', null, ids.slice(0, SHOWN).map((id) => [h('a', { href: `#/tasks/${id}` }, tasks[id]), ' ']),
        ids.length > SHOWN && [h('a', { href: `#/tasks?${new URLSearchParams({ cause })}` }, `and ${number(ids.length - SHOWN)} more`), ' '], '· ', when(last))),
    button(ids.length > 1 ? `Retry all ${number(ids.length)}` : 'Retry', () => control('retry', ids)));
};

const members = (nodes) =>
  table([['Node'], ['State'], ['CPU', 'wide'], ['Running', 'number'], ['Records/s', 'number']],
    nodes.map((node) => ({
      key: node.id,
      cells: [h('a', { href: '#/nodes' }, node.name), state(node.state), bar(node.load.cpu ?? null, 'CPU'),
        number(node.load.running), number(node.load.records_per_s)],
    })), 'No node is known.');
