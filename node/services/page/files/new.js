// A new task: a form made from what the node says of its plugins, or text. The node checks it before it is submitted.

import { Problem, get, post, postText } from './api.js';
import { h, patch } from './dom.js';
import { card, number, prose, table, when } from './show.js';

const FIRST = 5; // options that are shown at once where none is required
const TABLES = ['source', 'sink', 'transform'];

const root = h('div.stack', { 'data-key': 'new' });
const answer = h('div', { 'aria-live': 'polite' });
let known = null; // the description of tasks and plugins

/** The view stays as it is while others are kept up to date. */
export const newTask = async () => {
  if (!known) {
    const [plugins, { components }] = await Promise.all([get('/v1/plugins'), get('/openapi.json')]);
    known = { plugins, shapes: components.schemas };
    draw();
  }
  return [h('h1', null, 'New task'), root];
};

const draw = () => {
  patch(answer, []);
  root.replaceChildren(form());
};

const form = () => {
  const { properties } = known.shapes.NewTask;
  const rest = Object.fromEntries(Object.entries(properties).filter(([name]) => !TABLES.includes(name)));
  const node = h('form', { onsubmit: (event) => send(event, () => collect(node)) },
    card('Source', choice('source', 'collector')), card('Sink', choice('sink', 'sink')),
    card('Task', fields({ properties: rest, required: ['name', 'schedule', 'mode'] }, '', known.shapes)),
    buttons(), answer,
    h('button.plain', { type: 'button', onclick: () => write(JSON.stringify(collect(node), null, 2)) }, 'Write it as text instead'));
  return node;
};

const write = (text) => {
  const area = h('textarea', { name: 'text', rows: 20, spellcheck: 'false', value: text });
  patch(answer, []);
  root.replaceChildren(h('form', { onsubmit: (event) => send(event, () => area.value) },
    h('label', null, 'The task as TOML or JSON', area), buttons(), answer,
    h('button.plain', { type: 'button', onclick: draw }, 'Begin a new form')));
};

const buttons = () => h('div.actions', null,
  h('button', { name: 'check', value: 'check' }, 'Check'), h('button', { name: 'try' }, 'Try'), h('button.primary', { name: 'submit' }, 'Submit'));

const choice = (name, kind) => {
  const plugins = known.plugins.filter((plugin) => plugin.kind === kind && !plugin.error);
  const first = plugins.find((plugin) => plugin.name === 'csv') ?? plugins[0];
  const options = h('div.stack');
  const choose = (chosen) => {
    const plugin = plugins.find((each) => each.name === chosen);
    const { properties, ...shape } = plugin.options;
    options.replaceChildren(h('p.quiet', null, plugin.description),
      h('div.stack', null, fields({ ...shape, properties: { ...properties, ...(kind === 'sink' && storing(plugin)) } }, `/${name}`, shape.$defs ?? {})));
  };
  choose(first.name);
  return [h('label', null, 'Plugin', h('select', {
    'data-pointer': `/${name}/plugin`, onchange: (event) => choose(event.target.value), value: first.name,
  }, plugins.map((plugin) => h('option', { value: plugin.name }, plugin.name)))), options];
};

/** What a task says of any sink, beside the plugin's own options. */
const storing = ({ modes }) => ({
  mode: { enum: modes, description: 'How the records are stored.' },
  ...(modes.includes('upsert') && { key: { type: ['string', 'array'], examples: ['id'], description: 'The fields that identify a record. A new one replaces the old one.' } }),
});

/** A field for each property: the required ones, or the first ones, then the others behind "More". */
const fields = ({ properties = {}, required = [] }, pointer, shapes) => {
  const names = Object.keys(properties);
  const first = required.length ? required : names.slice(0, FIRST);
  const rest = names.filter((name) => !first.includes(name));
  const show = (some) => h('div.fields', null, some.map((name) => field(name, properties[name], `${pointer}/${name}`, shapes, required.includes(name) && pointer)));
  return [show(first), rest.length > 0 && h('details', null, h('summary', null, 'More options'), show(rest))];
};

const field = (name, shape, pointer, shapes, required) => {
  const parts = [shape, ...(shape.anyOf ?? [])];
  const inner = parts.find((part) => part.$ref);
  if (inner) {
    const part = shapes[inner.$ref.split('/').pop()];
    return h('details.table', null, h('summary', null, name), h('p.quiet', null, prose(part.description ?? '')), fields(part, pointer, shapes));
  }
  const words = parts.flatMap((part) => part.enum ?? (part.type === 'boolean' ? [true, false] : []));
  const common = { 'data-pointer': pointer, 'aria-required': Boolean(required) && 'true' };
  const control = words.length && !parts.some((part) => part.type === 'string')
    ? h('select', { ...common, 'data-json': true }, h('option', { value: '' }, shape.default === undefined ? '' : `default: ${shape.default}`),
      words.map((word) => h('option', { value: JSON.stringify(word) }, String(word))))
    : h('input', { ...common, placeholder: example(shape), 'data-types': types(parts).join(' ') });
  return h('label', null, h('span', null, name, required && ' *'), control, shape.description && h('small.quiet', null, prose(shape.description)));
};

const types = (parts) => parts.flatMap((part) => (part.properties?.secret ? 'secret' : part.type ?? []));

const example = ({ examples = [] }) => {
  const [value] = examples;
  return value === undefined ? '' : value?.secret ?? (typeof value === 'string' ? value : JSON.stringify(value));
};

/** What was typed, as the type that the node expects. */
const valueOf = ({ value, dataset }) => {
  const allowed = (dataset.types ?? 'string').split(' ');
  if ('json' in dataset) return JSON.parse(value);
  if (allowed.includes('secret') && !value.startsWith('{')) return { secret: value };
  if (allowed.every((type) => type === 'string' || type === 'null')) return value;
  try {
    return JSON.parse(value);
  } catch {
    return allowed.includes('array') && !allowed.includes('string') ? value.split(',').map((part) => part.trim()) : value;
  }
};

const collect = (node) => {
  const task = {};
  for (const control of node.querySelectorAll('[data-pointer]')) {
    if (!control.value) continue;
    const path = control.dataset.pointer.split('/').slice(1), last = path.pop();
    const part = path.reduce((inner, name) => (inner[name] ??= {}), task);
    part[last] = valueOf(control);
  }
  return task;
};

const send = async (event, read) => {
  event.preventDefault();
  const [path, show] = LOOKS[event.submitter?.name] ?? ['/v1/tasks'];
  const pressable = event.target.querySelectorAll('.actions button');
  for (const each of pressable) each.disabled = true;
  patch(answer, [h('p.quiet', null, 'Waiting for the answer …')]);
  for (const control of event.target.querySelectorAll('[aria-invalid]')) control.removeAttribute('aria-invalid');
  try {
    const task = read();
    const told = await (typeof task === 'string' ? postText(path, task) : post(path, task));
    if (show) patch(answer, [show(told)]);
    else {
      location.hash = Array.isArray(told) ? '#/tasks?sort=-created' : `#/tasks/${told.id}`; // a list: one for each sink
      draw();
    }
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    patch(answer, [refusal(error, event.target)]);
  } finally {
    for (const each of pressable) each.disabled = false;
  }
  answer.scrollIntoView({ block: 'nearest' });
};

const DOES = {
  create: 'The task is right. A submit creates it.', run: 'A task of this name is there with the same definition. A submit runs it again.',
  nothing: 'This task is there already. A submit changes nothing.', refuse: 'Another task has this name. Choose another name.',
};

const plan = ({ does, sinks, runs_at: at, ranges, warnings }) =>
  h('div.notice', { class: does === 'refuse' ? 'notice bad' : 'notice good' }, h('strong', null, DOES[does]), h('ul', null,
    ['create', 'run'].includes(does) && h('li', null, at ? ['It runs first ', when(at), '.'] : 'It runs at once.'),
    sinks.map((sink) => h('li', null, 'It writes to ', h('code', null, sink))),
    ranges?.map(([from, to]) => h('li', null, `It collects ${from} – ${to}`)),
    warnings.map((warning) => h('li', null, prose(warning)))));

const sample = ({ fields: kinds, columns, records, left_out: left, note }) => card('The first records',
  h('div.sample', null, table(Object.entries(kinds).map(([name, kind]) => [[h('strong', null, name), h('p', null, kind),
    Object.entries(columns).map(([sink, stored]) => h('p', null, `${sink}: ${stored[name]}`))]]),
    records.map((record, key) => ({ key, cells: Object.keys(kinds).map((name) => record[name] ?? '–') })),
    note || 'The source has no records for this task.')),
  Object.entries(left).map(([reason, some]) => h('p.notice', null, `${number(some)} left out: ${reason}`)),
  h('p.quiet', null, 'Nothing was written. ', records.length > 0 && note));

const LOOKS = { check: ['/v1/tasks/plan', (plans) => plans.map(plan)], try: ['/v1/tasks/try', sample] };

const mark = (control) => {
  control?.setAttribute('aria-invalid', 'true');
  for (let at = control?.closest('details'); at; at = at.parentElement.closest('details')) at.open = true;
};

const refusal = ({ message, errors }, node) => {
  for (const { pointer } of errors) mark(node.querySelector(`[data-pointer^="${CSS.escape(pointer)}"]`));
  return h('div.notice.bad', { role: 'alert' }, errors.length === 0 && message,
    errors.length > 0 && h('ul', null, errors.map((error) =>
      h('li', null, error.pointer && [h('code', null, error.pointer.slice(1).replaceAll('/', '.')), ': '], prose(error.message), error.remedy && ['. ', prose(error.remedy)]))));
};
