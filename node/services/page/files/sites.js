// Sites: all of them, one of them, and the sites of a task. What a site reports is only ever shown as text.

import { button, confirmed, openDialog, say } from './act.js';
import { ask, get, post, remove, taskPath } from './api.js';
import { h } from './dom.js';
import {
  bytes, card, count, duration, emptyState, number, pageTitle, percent, properties, prose, state, table, when,
} from './show.js';
import { SITE_TONES } from './task-cells.js';
import { renderCardTitle, renderSentence } from './task-parts.js';

const MAX_ROWS = 100;
const ORDER = Object.keys(SITE_TONES);
const ABOUT = 'A site is a node behind a firewall that only dials out to this mesh, and keeps collecting when cut off.';

const sitePath = (name) => `/v1/sites/${encodeURIComponent(name)}`;
const formatLabels = (labels) => Object.entries(labels).map(([key, value]) => `${key}=${value}`).join(', ');
const formatAge = (seconds) => (seconds === null ? '–' : duration(Math.round(seconds)));
const renderStatus = ({ status }) => state(SITE_TONES[status], status);
const renderLastSeen = (site) => (site.last_seen ? when(site.last_seen) : 'never');
const renderBacklog = ({ backlog_records: records, backlog_bytes: size }) =>
  [number(records), size > 0 && h('div.note', null, bytes(size))];

const parseLabels = (text) => Object.fromEntries(text.split(',').filter((pair) => pair.trim()).map((pair) => {
  const [, key, value] = /^([^=]*)=?(.*)$/.exec(pair);
  return [key.trim(), value.trim()];
}));

const renderField = (label, props) => h('label', null, label, h('input', props));
const renderLabelField = (value) =>
  renderField('Labels, which select its tasks', { name: 'labels', value, placeholder: 'kind=shop, country=de' });

const showInvitation = async ({ site, command, urls, warnings, expires_at: expiry }) => {
  const onclick = ({ target }) => target.select();
  await openDialog(`Start the site ${site.name}`, [
    h('p', null, 'Run this at the site. The token works once, expires ', when(expiry), ', and is not shown again.'),
    h('textarea', { readonly: true, rows: 5, 'aria-label': 'Command', onclick }, command),
    h('p.quiet', null, prose(`The site dials ${urls.join(', ')}. `
      + 'Add `--allow-connection NAME` for each connection of the site that its tasks may read.')),
    warnings.map((warning) => h('p.notice', null, renderSentence(warning))),
  ]);
  location.hash = `#/sites/${site.name}`;
};

const inviteSite = async (body) => showInvitation(await post('/v1/sites', body));

const addSite = async () => {
  const name = renderField('Name, which sinks get in the column _site', { name: 'name', required: true });
  const fields = [h('p.quiet', null, ABOUT), name, renderLabelField('')];
  let invitation;
  const submit = async (form) => {
    invitation = await post('/v1/sites', { name: form.get('name').trim(), labels: parseLabels(form.get('labels')) });
  };
  if (await openDialog('Add a site', fields, { yes: 'Add it', no: 'Go back', submit })) await showInvitation(invitation);
};

/** Show the button that adds a site, to admins. */
export const renderAddButton = (kind) => button('Add a site', addSite, { kind, role: 'admin' });

const relabelSite = async (site) => {
  const field = renderLabelField(formatLabels(site.labels));
  const submit = (form) => {
    const removed = Object.fromEntries(Object.keys(site.labels).map((key) => [key, null]));
    const labels = { ...removed, ...parseLabels(form.get('labels')) };
    return ask('PATCH', sitePath(site.name), JSON.stringify({ labels }));
  };
  await openDialog(`Labels of ${site.name}`, field, { yes: 'Save', no: 'Go back', submit });
};

const revokeSite = async ({ name, backlog_records: backlog }) => {
  const left = backlog ? ` It has not yet delivered ${count(backlog, 'row')}.` : '';
  if (await confirmed(`Revoke ${name}? It is refused from now on, and its rows stay.${left}`, 'Revoke it')) {
    await remove(sitePath(name));
  }
};

const renderControls = (site, task) => {
  const order = (label, action, body) => button(label, async () => {
    await post(`${taskPath(task.task, action)}?site=${encodeURIComponent(site.name)}`, body);
    const later = site.state === 'online' ? '' : ' It arrives when the site is next connected.';
    say(`${label} was requested for ${task.name} at ${site.name}.${later}`);
  }, { kind: 'small', role: 'operator' });
  return h('div.actions', null,
    task.last_run === 'failed' && order('Retry', 'retry'),
    task.dead_letters > 0 && order('Replay', 'retry', { dead_letters: true }),
    !task.paused && order('Run', 'run'),
    task.paused || task.state === 'paused' ? order('Resume', 'resume') : order('Pause', 'pause'));
};

const TASK_COLUMNS = [
  ['Task state', 'wide'], ['Backlog', 'number'], ['Data age', 'number'], ['Delivered', 'number wide'],
  ['Dead letters', 'number wide'], [''],
];

const renderTaskCells = (site, task) => [
  task.paused && !['paused', 'refused'].includes(task.state) ? 'pausing' : task.state,
  renderBacklog(task),
  formatAge(task.data_age),
  number(task.delivered_records),
  number(task.dead_letters),
  renderControls(site, task),
];

const renderSiteCells = (site) => {
  const { name, tenant, problems: [problem] } = site;
  return [
    [h('a.name', { href: `#/sites/${name}` }, name), tenant !== 'default' && h('div.note', null, tenant)],
    [renderStatus(site), problem && h('div.note.cut', { title: problem.text }, problem.text)],
    renderLastSeen(site),
  ];
};
const SITE_COLUMNS = [['Site'], ['Status'], ['Last seen']];

/** Show a table of sites, those with problems first. The query keys `status` and `q` filter it. */
const renderSiteList = (all, query, columns, renderCells) => {
  const [status, text] = [query.get('status'), query.get('q') ?? ''];
  const go = (changes) => {
    const given = Object.entries({ status, q: text, ...changes }).filter(([, value]) => value);
    location.hash = `${location.hash.split('?')[0]}?${new URLSearchParams(given)}`;
  };
  const renderChip = (word) => {
    const total = all.filter((site) => site.status === word).length;
    const props = { 'aria-pressed': String(word === status), onclick: () => go({ status: word !== status && word }) };
    return (total > 0 || word === status) && h('button.chip', props, `${word} ${number(total)}`);
  };
  const onchange = ({ target }) => go({ q: target.value.trim() });
  const label = 'Name or label';
  const matches = (site) => `${site.name} ${formatLabels(site.labels)}`.toLowerCase().includes(text.toLowerCase());
  const shown = all.filter((site) => (!status || site.status === status) && matches(site))
    .sort((one, other) => ORDER.indexOf(one.status) - ORDER.indexOf(other.status));
  const toRow = (site) => ({ key: site.name, cells: [...renderSiteCells(site), ...renderCells(site)] });
  return [
    h('div.filters', null,
      h('input', { type: 'search', placeholder: label, 'aria-label': label, value: text, onchange }),
      ORDER.map(renderChip)),
    table([...SITE_COLUMNS, ...columns], shown.slice(0, MAX_ROWS).map(toRow), 'No site matches.'),
    shown.length > MAX_ROWS && h('p.note', null, `Filter to see ${count(shown.length - MAX_ROWS, 'more site')}.`),
  ];
};

const renderProblem = ({ status, text }, ...prefix) =>
  h(SITE_TONES[status] === 'failed' ? 'p.notice.bad' : 'p.notice', null, prefix, prose(text));

/** For each kind of problem, show all those of one site in full, such as its stopped tables. */
const renderProblems = (all) => ORDER.map((status) => {
  const has = (problem) => problem.status === status;
  const [first, ...others] = all.filter((site) => site.problems.some(has));
  const more = others.length > 0 && ` (and ${count(others.length, 'more site')})`;
  const problems = first ? first.problems.filter(has) : [];
  return problems.map((problem) => renderProblem(problem, h('strong', null, first.name), more, ': '));
});

/** Show the sites of a task. This replaces its streams and runs, which are at the sites. */
export async function renderTaskSites({ task, query }) {
  const all = task.sites.count ? await get('/v1/sites', { task: task.id }) : [];
  const selection = formatLabels(task.spec.sites);
  const about = `It runs at all sites${selection && ` with ${selection}`}. The buttons at the top act on all of them.`;
  return [
    task.warnings.map((warning) => h('p.notice', null, renderSentence(warning))),
    renderProblems(all),
    card(null,
      renderCardTitle('Sites', about, !all.length && renderAddButton()),
      all.length > 0 && renderSiteList(all, query, TASK_COLUMNS, (site) => renderTaskCells(site, site.tasks[0]))),
  ];
}

const renderSite = (site) => {
  const admin = { role: 'admin' };
  const toRow = (task) => ({
    key: task.task,
    cells: [h('a.name', { href: `#/tasks/${task.task}` }, task.name), ...renderTaskCells(site, task)],
  });
  return [
    pageTitle(site.name, formatLabels(site.labels),
      ['invited', 'revoked'].includes(site.state) && button('New token', () => inviteSite({ name: site.name }), admin),
      button('Change labels', () => relabelSite(site), admin),
      site.state !== 'revoked' && button('Revoke', () => revokeSite(site), { ...admin, kind: 'danger' })),
    site.problems.map((problem) => renderProblem(problem)),
    card(null, properties([
      ['Status', renderStatus(site)],
      ['Last seen', renderLastSeen(site)],
      ['Backlog', count(site.backlog_records, 'row')],
      ['Data age', formatAge(site.data_age)],
      ['Buffer', site.buffer_limit > 0 && `${bytes(site.buffer_bytes)} of ${bytes(site.buffer_limit)}`],
      ['Address', site.address],
      ['Version', site.version],
      ['Tenant', site.tenant !== 'default' && site.tenant],
    ])),
    card('Tasks', table([['Task'], ...TASK_COLUMNS], site.tasks.map(toRow), 'No task is assigned to this site.')),
  ];
};

/** The views `#/sites` and `#/sites/NAME`. */
export const sites = async ({ ref, query }) => {
  if (ref) return renderSite(await get(sitePath(ref)));
  const all = await get('/v1/sites');
  if (!all.length) return [card(null, emptyState('sites', 'No sites yet', ABOUT, renderAddButton('primary')))];
  const columns = [['Backlog', 'number'], ['Data age', 'number'], ['Buffer', 'number wide'], ['Labels', 'wide']];
  const renderCells = (site) => [
    renderBacklog(site),
    formatAge(site.data_age),
    site.buffer_limit ? percent(site.buffer_bytes / site.buffer_limit) : '–',
    formatLabels(site.labels),
  ];
  return [
    pageTitle('Sites', 'Nodes that dial out to this mesh, and deliver what they collect.', renderAddButton()),
    card(null, renderSiteList(all, query, columns, renderCells)),
  ];
};
