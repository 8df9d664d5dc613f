// Decides whether the data is complete and fresh, and whether the nodes are well. The overview and the header use it.

import { capitalize, count } from './show.js';

/** The checks of the data, the most serious first. `rules` are those of the API's problems; the last takes the rest. */
const CHECKS = [
  {
    id: 'failing',
    title: 'Failing',
    rules: ['failed', 'site_failed'],
    tone: 'failed',
    one: 'is failing',
    many: 'are failing',
  },
  {
    id: 'stopped',
    title: 'Stopped',
    rules: ['stopped', 'quarantined', 'blocked', 'stalled', 'site_buffer', 'site_delivery'],
    tone: 'failed',
    one: 'has stopped, or has stopped streams',
    many: 'have stopped, or have stopped streams',
  },
  {
    id: 'different',
    title: 'Differ from source',
    rules: ['diff'],
    tone: 'failed',
    one: 'differs from its source',
    many: 'differ from their sources',
  },
  {
    id: 'late',
    title: 'Late or lagging',
    rules: ['late', 'change_lag', 'replication_slot', 'site_offline'],
    tone: 'warning',
    one: 'is behind',
    many: 'are behind',
  },
  {
    id: 'letters',
    title: 'Dead letters',
    rules: ['dead_letters', 'site_dead_letters'],
    tone: 'warning',
    one: 'has dead letters',
    many: 'have dead letters',
  },
  { id: 'warnings', title: 'Warnings', rules: [], tone: 'warning', one: 'has warnings', many: 'have warnings' },
];

const findCheck = ({ rule, severity }) => {
  // A difference was repaired or could not be compared, a buffer has room left, or a delivery is tried again.
  const isMinor = ['diff', 'site_buffer', 'site_delivery'].includes(rule) && severity !== 'critical';
  return (!isMinor && CHECKS.find(({ rules }) => rules.includes(rule))) || CHECKS.at(-1);
};

/** Each node reports its own tasks. Join the reports that have the same cause. */
const mergeProblems = (problems) => {
  const byId = new Map();
  for (const problem of problems) {
    const known = byId.get(problem.id) ?? { count: 0, examples: [] };
    const examples = [...known.examples, ...problem.examples];
    byId.set(problem.id, { ...problem, count: known.count + problem.count, examples });
  }
  return [...byId.values()].sort((one, other) => other.count - one.count || one.id.localeCompare(other.id));
};

const countAffectedTasks = (problems) => {
  const named = new Set(problems.flatMap(({ examples }) => examples.map(({ task }) => task)));
  return problems.reduce((sum, problem) => sum + problem.count - problem.examples.length, named.size);
};

/** Count all tasks of the mesh. */
export const countTasks = (mesh) => Object.values(mesh.tasks).reduce((sum, tasks) => sum + tasks, 0);

/** Return the ids of the tasks whose last comparison has found differences. */
export const findDifferingTasks = (mesh) => {
  const problems = mesh.problems.filter((problem) => findCheck(problem).id === 'different');
  return new Set(problems.flatMap(({ examples }) => examples.map(({ task }) => task)));
};

/** Return each check with its `problems` and the number of affected `tasks`. */
export const runChecks = (mesh) => {
  const merged = mergeProblems(mesh.problems);
  return CHECKS.map((check) => {
    const problems = merged.filter((problem) => findCheck(problem) === check);
    // The counts by state are exact at any size, and include tasks that ended long ago.
    const minimum = check.id === 'failing' ? mesh.tasks.failed ?? 0 : 0;
    return { ...check, problems, tasks: Math.max(minimum, countAffectedTasks(problems)) };
  });
};

const describeCheck = ({ tasks, one, many }) => `${count(tasks, 'task')} ${tasks === 1 ? one : many}`;

const judgeWithoutFindings = (mesh) => {
  const { partial, paused, running, pending, scheduled, succeeded } = mesh.tasks;
  if (partial) {
    const headline = `${count(partial, 'task')} ended with an incomplete copy`;
    return { tone: 'warning', label: 'Incomplete', headline, detail: 'Some records or streams were not copied.' };
  }
  if (!mesh.scanned) {
    return { tone: 'idle', label: 'Checking', headline: 'Checking your tasks', detail: 'Not all nodes have reported.' };
  }
  if (paused) {
    const detail = 'Paused tasks collect nothing, so their data grows older. No other problem is known.';
    const headline = `${count(paused, 'task is', 'tasks are')} paused`;
    return { tone: 'paused', label: `${count(paused, 'task')} paused`, headline, detail };
  }
  if (!(running || pending || scheduled || succeeded)) {
    return { tone: 'idle', label: 'No data yet', headline: 'Nothing is being collected', detail: 'No task is active.' };
  }
  const headline = running || pending ? 'Your data is being collected' : 'Your data is complete and fresh';
  return { tone: 'good', label: 'All good', headline, detail: 'Nothing has failed, is late, or was set aside.' };
};

/** Judge the data: {tone, label, headline, detail}. The tone is a state of style.css. */
export const judgeData = (mesh) => {
  const [worst, ...others] = runChecks(mesh).filter((check) => check.tasks > 0);
  if (!worst) return judgeWithoutFindings(mesh);
  const more = new Intl.ListFormat('en').format(others.map(describeCheck));
  const detail = more ? `Also, ${more}.` : 'No other problem is known.';
  const label = worst.id === 'failing' ? `${count(worst.tasks, 'task')} failing` : 'Check your data';
  return { tone: worst.tone, label, headline: describeCheck(worst), detail };
};

/** Judge the nodes: {tone, label, concerns}. Concerns about tasks are left to `judgeData`. */
export const judgeNodes = ({ health, nodes }) => {
  const isUnexplained = health.state !== 'good' && !health.concerns.length; // a tenant is not told the reasons
  const concerns = isUnexplained
    ? [{ id: 'mesh', what: capitalize(health.summary), failing: health.state === 'failing' }]
    : health.concerns.filter(({ id }) => !id.startsWith('alert '));
  const down = nodes.filter((node) => node.state !== 'alive').length;
  if (!concerns.length && !down) return { tone: 'good', label: `${count(nodes.length, 'node')} up`, concerns };
  const tone = concerns.some(({ failing }) => failing) ? 'failed' : 'warning';
  return { tone, label: down ? `${count(down, 'node')} down` : 'Check the mesh', concerns };
};

/** Judge everything in a few words, for the header: {tone, label, href}. */
export const judgeAll = (mesh) => {
  if (mesh.unreachable) return { tone: 'failed', label: 'No connection', href: '#/' };
  const order = ['failed', 'warning', 'paused', 'idle', 'good'];
  const data = { ...judgeData(mesh), href: '#/' };
  const nodes = { ...judgeNodes(mesh), href: '#/mesh' };
  return order.indexOf(nodes.tone) < order.indexOf(data.tone) ? nodes : data;
};
