// The members: how they are loaded, and taking them out of work.

import { button, confirmed, say } from './act.js';
import { post, remove } from './api.js';
import { h } from './dom.js';
import { health } from './overview.js';
import { bar, card, count, facts, number, prose, state } from './show.js';

export const nodes = async ({ mesh }) => [
  h('h1', null, 'Nodes'),
  health(mesh.health, 0),
  h('div.grid', null, mesh.nodes.map((node) => h('div', { 'data-key': node.id }, member(node, mesh.tenant)))),
  !mesh.tenant && h('p.quiet', null, 'To add a node, run ', h('code', null, 'collect token join'), ' and start the command that it prints on the new host.'),
];

const member = (node, tenant) => {
  const { load, drain } = node;
  return card(null,
    h('div.title', null, h('h2', null, node.name), state(node.state), node.paused && !node.draining && state('paused'), node.draining && state(drain?.done ? 'drained' : 'draining')),
    node.reason && h('p.error', null, node.reason),
    drain && h('p', null, drain.done ? 'Everything is elsewhere. You may stop this node.'
      : `Still to hand over: ${count(drain.copies, 'copy').replace('copys', 'copies')}, ${count(drain.slots, 'slot')}, ${count(drain.running, 'job')}.`),
    drain?.problem && h('p.error', null, prose(drain.problem)),
    facts([
      ['CPU', bar(load.cpu ?? null, 'CPU')], ['memory', load.rss === undefined ? null : `${number(load.rss / 2 ** 20)} MB`],
      ['running', number(load.running)], ['waiting', number(load.queued)], ['records/s', number(load.records_per_s)],
      ['weight', String(node.weight)], ['slots', number(node.slots)], ['place', [node.region, node.zone].filter(Boolean).join(' / ')],
      ['version', node.version], ['id', node.id],
    ]),
    !tenant && h('div.actions', null, buttons(node)));
};

const buttons = (node) => {
  const path = `/v1/nodes/${encodeURIComponent(node.id)}`;
  const act = (action, done, undo, body) => async () => {
    await post(`${path}/${action}`, body);
    say(`${node.name} ${done}`, { undo });
  };
  if (node.state === 'dead') {
    return button('Forget', async () => {
      if (!(await confirmed(`Forget ${node.name}? Other nodes replace its copies now. If it comes back, it joins again.`, 'Forget it'))) return;
      await remove(path);
      say(`${node.name} is forgotten.`);
    }, { kind: 'danger' });
  }
  const undrain = act('drain', 'takes work and data again.', undefined, { cancel: true });
  if (node.draining) return button('Take it back into work', undrain, { kind: 'primary' });
  const resume = act('resume', 'takes work again.');
  return [
    node.paused ? button('Resume', resume, { kind: 'primary' })
      : button('Pause', act('pause', 'takes no new work.', { label: 'Undo: resume', work: resume })),
    button('Drain', act('drain', 'hands its work and data to other nodes.', { label: 'Undo', work: undrain })),
  ];
};

