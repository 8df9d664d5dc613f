// The overview answers "is my data complete and fresh?" first, and "are the nodes well?" second.

import { button, controlMatching } from './act.js';
import { renderAlertHeadline } from './alerts.js';
import { get, taskPath } from './api.js';
import { renderBacklog } from './batches.js';
import { renderNewestConflicts } from './conflicts.js';
import { h } from './dom.js';
import { icon } from './icons.js';
import { renderConcerns, renderHints } from './nodes.js';
import { listUnreachableRegions } from './regions.js';
import { renderTemporarySettings } from './settings.js';
import { bar, card, count, formatError, nameHosts, number, pageTitle, prose, state, table, when } from './show.js';
import { renderNoTasks, renderTaskTable } from './tasks.js';
import { renderThroughput } from './throughput.js';
import { countTasks, judgeNodes, listChecks } from './verdict.js';

const MAX_NAMES = 5; // in one problem
const MAX_ROWS = 6;
const MANY_TASKS = 2000;
const VERDICT_ICONS = { good: 'check', failed: 'failed', warning: 'warning', paused: 'clock', idle: 'clock' };
const RULE_TABS = { dead_letters: '/dead-letters', diff: '/compare', stopped: '/streams' };
const RULE_LABELS = {
  anomaly: 'unusual',
  change_lag: 'lagging',
  dead_letters: 'dead letters',
  diff: 'differs',
  failed: 'failing',
  host: 'host fails',
  plugin: 'warning',
  replication_slot: 'lagging',
};

const renderCheck = ({ id, title, tone, tasks }, chosen) => {
  const unit = h('small', null, tasks === 1 ? ' task' : ' tasks');
  const content = [h('span', null, title), h('b', null, number(tasks), unit)];
  if (!tasks) return h('div.check', null, content);
  const href = id === chosen ? '#/' : `#/?check=${id}`;
  return h('a.check', { href, 'data-state': tone, 'aria-current': id === chosen && 'true' }, content);
};

const renderVerdict = (mesh, checks, chosen) => {
  const { tone, headline, detail } = mesh.verdict;
  return h('section.card.verdict', null,
    h('header', { 'data-state': tone },
      icon(VERDICT_ICONS[tone]),
      h('div', null, h('h2', null, headline), h('p.quiet', null, prose(detail)))),
    h('div.checks', null, checks.map((check) => renderCheck(check, chosen))));
};

const renderProblemRow = (key, badge, content, action) =>
  h('div.cause.problem', { 'data-key': key }, h('span', null, badge), h('div', null, content), action);

const renderTaskLinks = (tasks, total, moreAddress) => {
  // Ids tell a reader nothing, so one is enough as an example if no task has a name or a label.
  const named = tasks.filter(([id, name]) => name !== id);
  const shown = named.length ? named.slice(0, MAX_NAMES) : tasks.slice(0, 1);
  const more = total > shown.length && ` and ${number(total - shown.length)} more`;
  return [
    shown.map(([id, name], index) => [index > 0 && ', ', h('a.name', { href: `#/tasks/${id}` }, name)]),
    more && (moreAddress ? h('a', { href: moreAddress }, more) : more),
  ];
};

const renderFailure = ({ cause, summary, count: total, last_at: lastAt, tasks, hosts, labels = {} }) => {
  const text = nameHosts(summary || cause, hosts);
  const names = Object.entries(tasks).map(([id, name]) => [id, labels[id] || name]);
  const links = renderTaskLinks(names, total, `#/tasks?${new URLSearchParams({ cause })}`);
  const label = total > 1 ? `Retry all ${number(total)}` : 'Retry';
  return renderProblemRow(cause, state('failing'),
    [h('p', null, links, h('span.quiet', null, ' · ', when(lastAt))), h('p.quiet', null, prose(formatError(text)))],
    button(label, () => controlMatching('retry', { state: 'failed', error: cause }), { role: 'operator' }));
};

const renderProblem = ({ id, rule, cause, count: total, examples }, tone) => {
  const tasks = [...new Map(examples.map(({ task, name, label }) => [task, label || name]))];
  // Each node words an outage with its own time and error, and any of them has the remedy.
  const isAlike = rule === 'outage' || examples.every(({ text }) => text === examples[0].text);
  const hasCommand = rule === 'dead_letters' || rule === 'diff'; // the page has a view for what that command does
  const detail = hasCommand ? examples[0].text.split('; ')[0] : examples[0].text;
  // A cause with elisions only serves to group errors.
  const common = cause.includes('…') ? `${detail.split('; ')[0]} (and similar)` : cause;
  const text = isAlike ? [rule === 'diff' && cause, detail].filter(Boolean).join(': ') : common;
  const links = renderTaskLinks(tasks, total - examples.length + tasks.length);
  const hosts = isAlike || rule !== 'host' ? examples.map(({ fault }) => fault?.host) : []; // that cause names its host
  const ofAllTasks = rule === 'dead_letters' && '#/dead-letters';
  const address = tasks.length === 1 ? `#/tasks/${tasks[0][0]}${RULE_TABS[rule] ?? ''}` : ofAllTasks;
  return renderProblemRow(id, state(tone, rule.startsWith('site_') ? 'at sites' : RULE_LABELS[rule] ?? rule),
    [h('p', null, links), h('p.quiet', null, prose(formatError(nameHosts(text, hosts))))],
    address && h('a.button', { href: address }, 'Review'));
};

const renderCheckRows = (check, failures, mesh) => {
  if (check.id !== 'failing') return check.problems.map((problem) => renderProblem(problem, check.tone));
  const listed = new Set(failures.flatMap(({ tasks }) => Object.keys(tasks)));
  const others = check.problems.filter(({ examples }) => examples.some(({ task }) => !listed.has(task)));
  const counted = failures.reduce((sum, failure) => sum + failure.count, 0);
  const hidden = failures.length > MAX_ROWS || (mesh.tasks.failed ?? 0) > counted;
  return [
    ...failures.slice(0, MAX_ROWS).map(renderFailure),
    ...others.slice(0, MAX_ROWS).map((problem) => renderProblem(problem, check.tone)),
    hidden && h('p', null, h('a', { href: '#/tasks?state=failed' }, 'Show all failed tasks')),
  ];
};

const renderProblems = (checks, failures, mesh) => {
  const rows = checks.flatMap((check) => renderCheckRows(check, failures, mesh)).filter(Boolean);
  return rows.length > 0 && card('Needs attention', rows);
};

/** Most of many tasks run only once and have no freshness. The nodes' scans know which others are furthest behind. */
const fetchOldestTasks = async (mesh) => {
  if (countTasks(mesh) <= MANY_TASKS) return (await get('/v1/tasks', { sort: '-lag', limit: MAX_ROWS })).items;
  const answers = await Promise.allSettled(mesh.behind.slice(0, MAX_ROWS).map(({ id }) => get(taskPath(id))));
  return answers.flatMap(({ value }) => value ?? []); // a task may have been deleted since the scan
};

const renderCardTitle = (title, ...actions) =>
  h('div.title', null, h('h2', null, title), h('div.actions', null, actions));

const renderFreshness = (mesh, tasks) => card(null,
  renderCardTitle('Freshness, oldest data first',
    h('a', { href: '#/tasks' }, mesh.complete ? `All ${count(countTasks(mesh), 'task')}` : 'All tasks')),
  tasks.length ? renderTaskTable(mesh, tasks) : h('p.quiet', null, 'No scheduled task has run yet.'));

const renderNodes = (mesh) => {
  const { tone, label, concerns } = judgeNodes(mesh);
  const toRow = (node) => ({
    key: node.id,
    cells: [
      h('a.name', { href: `#/mesh?node=${node.id}` }, node.name),
      state(node.state),
      bar(node.load.cpu, 'CPU'),
      number(node.load.written_per_s ?? node.load.records_per_s),
    ],
  });
  const sickFirst = mesh.nodes.toSorted((one, other) => (one.state === 'alive') - (other.state === 'alive'));
  return card(null,
    renderCardTitle('Nodes', h('a.state', { href: '#/mesh', 'data-state': tone }, label)),
    table([['Node'], ['State'], ['CPU', 'wide'], ['Rows/s', 'number']], sickFirst.slice(0, MAX_ROWS).map(toRow)),
    renderConcerns(concerns),
    mesh.nodes.length === 1 && renderHints(mesh));
};

const renderOtherAlerts = (alerts) => {
  const isAboutTasks = (alert) => alert.examples.some(({ task }) => task);
  const others = alerts.filter((alert) => alert.state === 'firing' && alert.rule !== 'health' && !isAboutTasks(alert));
  const title = h('a', { href: '#/alerts' }, 'Other alerts');
  return others.length > 0 && card(title, others.slice(0, MAX_ROWS).map(renderAlertHeadline));
};

/** The view `#/`. The query `check` narrows the list of problems to one check. */
export const overview = async ({ mesh, query }) => {
  const [failures, oldest, alerts, chart, temporary, backlog] = await Promise.all([
    mesh.tasks.failed ? get('/v1/failures') : { groups: [] },
    fetchOldestTasks(mesh),
    get('/v1/alerts'),
    renderThroughput(mesh, query),
    !mesh.tenant && renderTemporarySettings(),
    renderBacklog(),
  ]);
  const checks = listChecks(mesh);
  const chosen = checks.find(({ id, tasks }) => tasks && id === query.get('check'));
  const data = () => [
    renderVerdict(mesh, checks, chosen?.id),
    backlog,
    renderProblems(chosen ? [chosen] : checks, failures.groups, mesh),
    renderNewestConflicts(mesh),
    renderFreshness(mesh, oldest),
  ];
  // The tasks of an unreachable region are not counted until others take them over.
  const mayHaveTasks = countTasks(mesh) > 0 || (!mesh.complete && listUnreachableRegions(mesh).length > 0);
  return [
    pageTitle('Overview', 'Is your data complete and fresh?'),
    h('div', { 'data-key': 'data' }, mayHaveTasks ? data() : [renderNewestConflicts(mesh), renderNoTasks()]),
    temporary,
    renderOtherAlerts(alerts),
    h('div.grid', null, renderNodes(mesh), chart),
  ];
};
