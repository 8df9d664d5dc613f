// The parts of a task's row: source and destination, schedule, status, freshness, and the last runs.

import { h } from './dom.js';
import { icon } from './icons.js';
import { bar, capitalize, count, duration, formatError, formatExactTime, number, state, when } from './show.js';

const STRIP_LENGTH = 12;
const WEEKDAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat', 'Sun'];
const INTERVAL_UNITS = { s: 's', m: 'min', h: 'h', d: 'd', w: 'weeks' };
const GOOD_RUNS = ['succeeded', 'partial'];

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

/** Show the name of a task as a link to it. */
export const renderTaskName = (task) => [
  h('a.name', { href: `#/tasks/${task.id}` }, task.name ?? task.id),
  task.tenant !== 'default' && renderNote(task.tenant),
];

const renderEndpoint = ({ system, place, objects }, more = 0) => {
  const detail = [place, objects].filter(Boolean).join(' · ');
  return h('div.endpoint', { title: `${system} ${detail}` },
    h('div', null, system, more > 0 && h('span.quiet', null, ` +${more}`)),
    renderNote(detail));
};

/** Show where a task reads and where it writes. */
export const renderRoute = ({ source, sinks }) =>
  h('div.route', null,
    renderEndpoint(source),
    icon('arrow'),
    h('span.hidden', null, 'to'),
    renderEndpoint(sinks[0], sinks.length - 1));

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
const isContinuous = ({ source }) => source.idle_timeout === 'never';

/** Whether a continuous task is running. That run never ends, so it counts instead of the last one that has ended. */
export const isStreaming = (task) => task.state === 'running' && isContinuous(task.spec);

const describeSchedule = ({ spec }) => {
  const { schedule, after, timezone = 'UTC' } = spec;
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

const isFailing = (task) =>
  task.last_run === 'failed' && task.state !== 'paused' && (task.next_run_at || task.state === 'scheduled');

/** A scheduled task shows how its last run has gone wrong, because "scheduled" would look well. */
const renderMainState = (task) => {
  if (isFailing(task)) return [state('failing'), task.state === 'running' && state('running')];
  const word = task.state === 'scheduled' && task.last_run === 'partial' ? 'partial' : task.state;
  const isExplained = word === 'partial' && task.dead_letters > 0;
  return !isExplained && state(word);
};

const findReason = (task) => {
  if (isFailing(task) || task.state === 'failed') return task.last_error ?? task.reason;
  return task.reason?.startsWith('last run ') ? task.last_error : task.reason;
};

const renderSiteStatus = ({ state: taskState, sites }) => [
  h('div.badges', null,
    taskState !== 'scheduled' && state(taskState),
    !sites.count && state('warning', 'no site matches'),
    Object.entries(sites.statuses).filter(([status]) => status !== taskState).map(([status, total]) =>
      state(SITE_TONES[status], `${count(total, 'site')}: ${status}`))),
];

/** Show the state of a task, and all that is wrong with it. `differing`: the ids of tasks that differ from a source. */
export const renderStatus = (task, differing) => {
  if (task.sites) return renderSiteStatus(task);
  const stopped = task.changes?.tables.filter((table) => table.state === 'stopped').length;
  const warnings = [...(task.run?.warnings ?? []), ...Object.keys(task.run?.records.changed_values ?? {})];
  const reason = findReason(task) ?? warnings.join('; ');
  return [
    h('div.badges', null,
      renderMainState(task),
      differing.has(task.id) && state('different', 'differs'),
      task.late_s > 0 && state('late'),
      stopped > 0 && state('stopped', `${count(stopped, 'stream')} stopped`),
      task.run?.anomalies.length > 0 && state('unusual'),
      task.dead_letters > 0 && state('warning', count(task.dead_letters, 'dead letter')),
      warnings.length > 0 && state('warning', count(warnings.length, 'warning'))),
    reason && h('div.note.cut', { title: reason }, formatError(reason)),
  ];
};

/** Show how old the copy is. */
export const renderFreshness = (task) => {
  const age = task.sites?.data_age ?? null;
  if (age !== null) return [h('div', null, when(Date.now() - age * 1000)), renderNote('oldest site')];
  const lag = task.changes?.lag_s ?? null;
  if (lag !== null) return [h('div', null, lag < 1 ? 'Live' : `${duration(lag)} behind`), renderNote('replication')];
  const lastGood = task.recent_runs.findLast((run) => GOOD_RUNS.includes(run.state));
  const knowsAllRuns = task.recent_runs.length > 0 && task.recent_runs.length < STRIP_LENGTH;
  const hasAge = task.lag_s !== null && (lastGood || !knowsAllRuns) && task.last_run;
  const copiedAt = hasAge ? Date.parse(task.as_of) - task.lag_s * 1000 : lastGood?.finished_at;
  return [
    h('div', null, copiedAt ? when(copiedAt) : h('span.quiet', null, 'No data yet')),
    task.late_s > 0 && h('div.note.error', null, `${duration(task.late_s)} late`),
  ];
};

const describeRun = ({ state: outcome, finished_at: end, written }) =>
  `${outcome}, ${count(written, 'row')}, ${formatExactTime(end)}`;

const renderRunNote = ({ state: taskState, run, recent_runs: runs }) => {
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
