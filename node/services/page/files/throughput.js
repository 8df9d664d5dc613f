// What the mesh has done over time. A tenant sees the records of its last ten minutes.

import { get } from './api.js';
import { lines } from './chart.js';
import { h } from './dom.js';
import { card } from './show.js';

const SERIES = { records: 'Records', bytes: 'Bytes', runs: 'Runs', failed_runs: 'Failed runs', dead_letters: 'Dead letters' };
const SPANS = { hour: 'Hour', day: 'Day', month: 'Month' };
const SHORTEST = 24; // steps that are shown of a young mesh

export const throughput = async (mesh, query) => {
  if (mesh.tenant) {
    const start = Date.now() - mesh.history.length * mesh.history_step * 1000;
    return card('Records a second', lines('records a second', [[mesh.tenant, mesh.history]], start, mesh.history_step));
  }
  const chosen = { series: SERIES[query.get('series')] ? query.get('series') : 'records', span: query.get('span') ?? 'hour' };
  const { start, step, regions, missing } = await get('/v1/history', { span: chosen.span });
  const all = Object.keys(regions).sort().map((region) => [region, regions[region][chosen.series]]);
  const idle = Math.min(...all.map(([, values]) => values.findIndex((_, at) => values[at + 1] > 0 || at >= values.length - SHORTEST)));
  const choice = (key, titles) => h('nav.choice', { 'aria-label': key }, Object.entries(titles).map(([name, title]) =>
    h('a', { href: `#/?${new URLSearchParams({ ...chosen, [key]: name })}`, 'aria-current': name === chosen[key] && 'true' }, title)));
  const title = `${SERIES[chosen.series]} a second`;
  return card(null,
    h('div.title', null, h('h2', null, title), h('div.actions', null, choice('series', SERIES), choice('span', SPANS))),
    all.length > 0 && lines(title, all.map(([region, values]) => [all.length > 1 ? region : 'all nodes', values.slice(idle)]), Date.parse(start) + idle * step * 1000, step),
    missing.length > 0 && h('p.quiet', null, `No answer from ${missing.join(', ')}.`));
};
