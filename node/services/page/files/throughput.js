// The chart of what the mesh has done over time. A tenant sees the records of its last ten minutes.

import { get } from './api.js';
import { lines } from './chart.js';
import { h } from './dom.js';
import { card } from './show.js';

const SERIES = {
  records: 'Rows', bytes: 'Bytes', runs: 'Runs', failed_runs: 'Failed runs', dead_letters: 'Dead letters',
};
const SPANS = { hour: 'Hour', day: 'Day', month: 'Month' };
const MIN_STEPS = 24; // a young mesh shows at least this many steps

const renderTenantChart = ({ tenant, history, history_step: step }) => {
  const start = Date.now() - history.length * step * 1000;
  return card('Rows a second', lines('Rows a second', [[tenant, history]], start, step));
};

const renderChoice = (key, titles, chosen) => {
  const renderLink = ([name, title]) => h('a', {
    href: `#/?${new URLSearchParams({ ...chosen, [key]: name })}`,
    'aria-current': name === chosen[key] && 'true',
  }, title);
  return h('nav.choice', { 'aria-label': key }, Object.entries(titles).map(renderLink));
};

const countIdleSteps = (values) =>
  values.findIndex((_, index) => values[index + 1] > 0 || index >= values.length - MIN_STEPS);

/** Show the chart. The query has its `series` and its `span`. */
export const renderThroughput = async (mesh, query) => {
  if (mesh.tenant) return renderTenantChart(mesh);
  const pick = (key, titles) => (Object.hasOwn(titles, query.get(key)) ? query.get(key) : Object.keys(titles)[0]);
  const chosen = { series: pick('series', SERIES), span: pick('span', SPANS) };
  const { start, step, regions, missing } = await get('/v1/history', { span: chosen.span });
  const names = Object.keys(regions).sort();
  const idle = Math.min(...names.map((name) => countIdleSteps(regions[name][chosen.series])));
  const series = names.map((name) => [names.length > 1 ? name : 'All nodes', regions[name][chosen.series].slice(idle)]);
  const title = `${SERIES[chosen.series]} a second`;
  return card(null,
    h('div.title', null, h('h2', null, title), h('div.actions', null, renderChoice('span', SPANS, chosen))),
    series.length > 0 && lines(title, series, Date.parse(start) + idle * step * 1000, step),
    h('div.actions', null, renderChoice('series', SERIES, chosen)),
    missing.length > 0 && h('p.quiet', null, `No answer from ${missing.join(', ')}.`));
};
