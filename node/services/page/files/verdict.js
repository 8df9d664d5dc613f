// Presents the node's verdict on the data, and the health of the nodes. The overview and the header use it.

import { listUnreachableRegions } from './regions.js';
import { capitalize, count } from './show.js';

const FAILED_PAST_RUNS = 'runs for past times have failed'; // as in node/services/alerts/symptoms.py

/** Count all tasks of the mesh. */
export const countTasks = (mesh) => Object.values(mesh.tasks).reduce((sum, tasks) => sum + tasks, 0);

/** Return each check of the verdict, with its `problems` in place of their ids. */
export const listChecks = ({ verdict, problems }) =>
  verdict.checks.map((check) => ({ ...check, problems: problems.filter(({ id }) => check.problems.includes(id)) }));

/** Return the ids of the tasks that a check of the verdict names, such as 'different' or 'late'. */
export const findTasksOfCheck = (mesh, check) => {
  const { problems } = listChecks(mesh).find(({ id }) => id === check);
  return new Set(problems.flatMap(({ examples }) => examples.map(({ task }) => task)));
};

/** Check whether the run for a past due time has failed. The node says so only of a single task, and in its problems. */
export const lacksPastRuns = ({ id, warnings }, { problems }) =>
  warnings.some((warning) => /^missing: .*\(.*failed/.test(warning))
  || problems.some(({ cause, examples }) => cause === FAILED_PAST_RUNS && examples.some(({ task }) => task === id));

/** Check whether a retry would run a failed past time. If a time needs more than its own run, its warning says why. */
export const canRetryPastRuns = ({ warnings }) =>
  warnings.some((warning) => /^missing: .*\(.*failed.*\); run `[^`]*`$/.test(warning));

/** Judge the nodes: {tone, label, concerns}. Concerns about tasks and conflicts are left to the verdict. */
export const judgeNodes = (mesh) => {
  const { health, nodes } = mesh;
  const isUnexplained = health.state !== 'good' && !health.concerns.length; // a tenant is not told the reasons
  const concerns = isUnexplained
    ? [{ id: 'mesh', what: capitalize(health.summary), failing: health.state === 'failing' }]
    : health.concerns.filter(({ id, code }) => !id.startsWith('alert ') && code !== 'conflicts');
  const down = nodes.filter((node) => node.state !== 'alive').length;
  if (!concerns.length && !down) return { tone: 'good', label: `${count(nodes.length, 'node')} up`, concerns };
  const tone = concerns.some(({ failing }) => failing) ? 'failed' : 'warning';
  const unreachable = listUnreachableRegions(mesh);
  if (unreachable.length === 1) return { tone, label: `${unreachable[0].name} unreachable`, concerns };
  if (unreachable.length) return { tone, label: `${unreachable.length} regions unreachable`, concerns };
  return { tone, label: down ? `${count(down, 'node')} down` : 'Check the mesh', concerns };
};

/** Judge everything in a few words, for the header: {tone, label, href}. */
export const judgeAll = (mesh) => {
  if (mesh.unreachable) return { tone: 'failed', label: 'No connection', href: '#/' };
  const order = ['failed', 'warning', 'paused', 'idle', 'good'];
  const data = { ...mesh.verdict, href: '#/' };
  const nodes = { ...judgeNodes(mesh), href: '#/mesh' };
  return order.indexOf(nodes.tone) < order.indexOf(data.tone) ? nodes : data;
};
