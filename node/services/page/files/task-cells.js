// The parts of a task's row: source and sink, schedule, status, freshness, and the last runs.

import { h } from './dom.js';
import { icon } from './icons.js';
import {
  bar, capitalize, count, duration, formatError, formatExactTime, nameHost, number, state, when,
} from './show.js';
import { findTasksOfCheck, lacksPastRuns } from './verdict.js';

const STRIP_LENGTH = 12;
const WEEKDAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat', 'Sun'];
const INTERVAL_UNITS = { s: 's', m: 'min', h: 'h', d: 'd', w: 'weeks' };
const UNKNOWN_AGES = {
  partial: 'Incomplete', stopped: 'Not current', dropped: 'Not current', loading: 'Not current', skipped: 'Not copied',
};

/** The statuses of a site, in the order in which they need attention, and their colours in style.css. */
export const SITE_TONES = {
  offline: 'warning',
  'buffer full': 'failed',
  blocked: 'failed',
  refused: 'failed',
  failing: 'failed',
  'not delivering': 'warning',
  'buffer nearly full': 'warning',
  'dead letters': 'warning',
  warning: 'warning',
  invited: 'idle',
  paused: 'paused',
  online: 'good',
  revoked: 'idle',
};

const renderNote = (...content) => h('div.note', null, content);

/** Return the name of a task, or else what it fetches. */
export const nameTask = (task) => task.name || task.label || task.id;

export const formatBatchAddress = (name, tenant) =>
  `#/batches/${encodeURIComponent(name)}?${new URLSearchParams({ tenant })}`;

/** Show the batch of a task as a link to it. */
export const renderBatchLink = ({ batch, tenant }) => h('a', { href: formatBatchAddress(batch, tenant) }, batch);

/** Show the name of a task as a link to it. */
export const renderTaskName = (task) => [
  h('a.name', { href: `#/tasks/${task.id}` }, nameTask(task)),
  task.spec.description && renderNote(task.spec.description),
  task.batch && renderNote('in ', renderBatchLink(task)),
  task.tenant !== 'default' && renderNote(task.tenant),
];

/** Show a source or a sink. `more`: the number of further sinks. */
export const renderEndpoint = ({ system, place, objects }, more = 0) => {
  const detail = [place, objects].filter(Boolean).join(' · ');
  return h('div.endpoint', { title: `${system} ${detail}` },
    h('div', null, system, more > 0 && h('span.quiet', null, ` +${more}`)),
    renderNote(detail));
};

/** Name the steps of a task that has nothing else. */
export const describeSteps = ({ steps }) => steps.map((step) => step.program ?? `SQL on ${step.connection}`).join(', ');

/** Show where a task reads and where it writes, or else its steps. */
export const renderRoute = ({ source, sinks, spec }) => {
  if (!source) return renderEndpoint({ system: 'Steps', place: describeSteps(spec) });
  return h('div.route', null,
    renderEndpoint(source),
    icon('arrow'),
    h('span.hidden', null, 'to'),
    renderEndpoint(sinks[0], sinks.length - 1));
};

/** Put the common cron expressions into words. Returns null for the others. */
const describeCron = (cron, timezone) => {
  const [, step] = /^\*\/(\d+) \* \* \* \*$/.exec(cron) ?? [];
  if (step) return `Every ${step} min`;
  if (/^\d+ \* \* \* \*$/.test(cron)) return 'Hourly';
  const [, minute, hour, day] = /^(\d+) (\d+) \* \* (\*|[0-7]|1-5)$/.exec(cron) ?? [];
  if (!day) return null;
  const days = { '*': 'Daily', '1-5': 'Mon–Fri' }[day] ?? WEEKDAYS[day];
  const zone = timezone.split('/').pop().replaceAll('_', ' ');
  return `${days} ${hour.padStart(2, '0')}:${minute.padStart(2, '0')} ${zone}`;
};

// A stored spec has the option's former name.
const isContinuous = ({ source }) => source?.idle_timeout === 'never';

/** Whether a continuous task is running. That run never ends, so it counts instead of the last one that has ended. */
export const isStreaming = (task) => task.state === 'running' && isContinuous(task.spec);

const describeSchedule = ({ spec }) => {
  const { schedule, after, timezone = 'UTC' } = spec;
  if (schedule === 'manual') return 'Manual';
  if (schedule?.startsWith('every ')) {
    return capitalize(schedule).replace(/(\d) ?([smhdw])\b/g, (_, digit, unit) => `${digit} ${INTERVAL_UNITS[unit]}`);
  }
  if (schedule) return describeCron(schedule, timezone) ?? h('code', null, schedule);
  if (after) return `After ${after.join(', ')}`;
  return isContinuous(spec) ? 'Continuous' : 'Once';
};

/** Show when a task runs, and when it runs next. */
export const renderSchedule = (task) => [
  h('div', { title: task.spec.schedule }, describeSchedule(task)),
  task.next_run_at && renderNote('next ', when(task.next_run_at)),
];

const describeReason = (task) => nameHost(task.reason, task.reason_fault);
const listWarnings = ({ run }) => [...(run?.warnings ?? []), ...Object.keys(run?.records.changed_values ?? {})];

/** Return the error or the warnings of a task, which need the whole width of a list. */
export const findRemark = (task) => {
  if (task.sites) return null;
  if (['retrying', 'blocked'].includes(task.status)) return describeReason(task);
  const error = !isStreaming(task) && (task.last_error ?? (task.state === 'failed' && task.reason));
  return nameHost(error, task.last_fault) || listWarnings(task).join('; ');
};

const renderSiteStatus = ({ state: taskState, sites }) => [
  h('div.badges', null,
    taskState !== 'scheduled' && state(taskState),
    !sites.count && state('warning', 'no site matches'),
    Object.entries(sites.statuses).filter(([status]) => status !== taskState).map(([status, total]) =>
      state(SITE_TONES[status], `${count(total, 'site')}: ${status}`))),
];

/** Show the status of a task, and all that is wrong with it. The verdict of `mesh` knows of differences and of lag. */
export const renderStatus = (task, mesh) => {
  if (task.sites) return renderSiteStatus(task);
  const differs = findTasksOfCheck(mesh, 'different').has(task.id);
  const isLate = task.status !== 'late' && (task.late_s > 0 || findTasksOfCheck(mesh, 'late').has(task.id));
  const hasGaps = lacksPastRuns(task, mesh);
  const isOutdated = ['healthy', 'streaming'].includes(task.status) && (differs || isLate || hasGaps);
  const stopped = task.changes?.tables.filter((table) => table.state === 'stopped').length;
  const warnings = listWarnings(task).length;
  const isReasonShown = [task.status, findRemark(task)].includes(describeReason(task));
  const hasReason = task.reason && task.reason_code !== 'last-run' && !isReasonShown;
  return [
    h('div.badges', null,
      !isOutdated && state(task.status),
      task.state === 'running' && ['failing', 'late'].includes(task.status) && state('running'),
      differs && state('different', 'differs'),
      isLate && state('late'),
      hasGaps && state('warning', 'past runs failed'),
      stopped > 0 && state('stopped', `${count(stopped, 'table')} stopped`),
      task.targets?.states.failed > 0 && state('failed', `${count(task.targets.states.failed, 'target')} failed`),
      task.run?.anomalies.length > 0 && state('unusual'),
      task.dead_letters > 0 && state('warning', count(task.dead_letters, 'dead letter')),
      warnings > 0 && state('warning', count(warnings, 'warning'))),
    hasReason && h('div.note.cut', { title: task.reason }, formatError(describeReason(task))),
  ];
};

/** Show how old the copy of a stream or a task is. `lag_s` is the lag behind the log of the source. */
export const renderCopyAge = ({ lag_s: lag, copied_at: copiedAt, status }) => {
  if (lag !== null) return lag < 1 ? 'Live' : `${duration(lag)} behind`;
  if (copiedAt) return when(copiedAt);
  return h('span.quiet', null, UNKNOWN_AGES[status] ?? 'No data yet');
};

/** Show how old the copy of a task is. */
export const renderFreshness = (task) => {
  const age = task.sites?.data_age ?? null;
  if (age !== null) return [h('div', null, when(Date.now() - age * 1000)), renderNote('oldest site')];
  const lag = task.changes?.lag_s ?? null;
  return [
    h('div', null, renderCopyAge({ ...task, lag_s: lag })),
    lag !== null && renderNote('replication'),
    task.targets && task.copied_at && renderNote('oldest target'),
    task.late_s > 0 && h('div.note.error', null, `${duration(task.late_s)} late`),
  ];
};

const describeRun = ({ state: outcome, finished_at: end, written }) =>
  `${outcome}, ${count(written, 'row')}, ${formatExactTime(end)}`;

const renderRunNote = ({ state: taskState, run, recent_runs: runs, source }) => {
  if (!source) return null;
  if (taskState !== 'running' || !run) return runs.length > 0 && renderNote(count(runs.at(-1).written, 'row'));
  return renderNote(run.progress ? bar(run.progress) : count(run.records.written, 'row'));
};

/** Show a mark for each of the last runs, the newest on the right. */
export const renderRunStrip = (task) => {
  if (task.sites) return [count(task.sites.count, 'site'), renderNote(count(task.sites.delivered_records, 'row'))];
  const ended = task.recent_runs.map((run) => h('i', { 'data-state': run.state, title: describeRun(run) }));
  const running = task.state === 'running' ? [h('i', { 'data-state': 'running', title: 'running now' })] : [];
  const marks = [...ended, ...running].slice(-STRIP_LENGTH);
  const blanks = Array.from({ length: STRIP_LENGTH - marks.length }, () => h('i'));
  const failed = task.recent_runs.filter((run) => run.state === 'failed').length;
  const label = `${number(failed)} of the last ${count(task.recent_runs.length, 'run')} failed`;
  const strip = h('a.run-strip', { href: `#/tasks/${task.id}/runs`, 'aria-label': label }, blanks, marks);
  return [strip, renderRunNote(task)];
};
