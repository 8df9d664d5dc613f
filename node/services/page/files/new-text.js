// The alternative to the wizard's steps: write or paste a task file.

import { confirmed } from './act.js';
import { Problem, post } from './api.js';
import { h } from './dom.js';
import { blankTaskFile } from './draft-storage.js';
import { drawField, formatTask } from './form.js';
import { confirmStart, startTask } from './new-start.js';
import { tryTask } from './preview.js';
import { describeProblem, drawProblem } from './refusals.js';
import { storeSecrets } from './secrets.js';
import { capitalize, prose, table, when } from './show.js';

const STORE_DELAY_MS = 200;
const KEPT = 'TOML or JSON. A reload keeps it, without its passwords and tokens.';
const NOT_KEPT = 'This does not parse yet, so a reload would bring back its last valid version.';
const EXAMPLE = `name = "sales"

[source]
plugin = "csv"
path = "sales.csv"

[sink]
plugin = "parquet"
path = "lake/sales"`;

/** Draw an editor that begins with the task of the wizard. */
export function drawTextStep(wizard) {
  const { draft } = wizard;
  let storeTimer = 0;
  const store = async (text) => {
    const blanked = await blankTaskFile(text);
    if (text !== draft.text) return;
    draft.storedText = blanked ?? draft.storedText;
    field.querySelector('small').textContent = blanked === null ? NOT_KEPT : KEPT;
    field.dataset.kept = blanked !== null;
  };
  const oninput = () => {
    draft.text = area.value;
    draft.textError = '';
    reset.hidden = !draft.source;
    delete field.dataset.kept;
    clearTimeout(storeTimer);
    storeTimer = setTimeout(store, STORE_DELAY_MS, area.value);
  };
  const area = h('textarea', { rows: 20, required: true, spellcheck: 'false', placeholder: EXAMPLE, oninput });
  const result = h('div.stack', { 'aria-live': 'polite' });
  const readTask = async () => {
    await storeSecrets(wizard.buildTask(), wizard.ownTenant);
    return (await formatTask(area.value)).task;
  };
  const show = async (draw) => {
    try {
      result.replaceChildren(h('div.stack', null, await draw()));
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      result.replaceChildren(drawProblem(error));
    }
  };
  const preview = async () => {
    const task = await readTask();
    result.replaceChildren(h('p.waiting', null, 'Reading the first rows…'));
    const text = area.value;
    const plans = await post('/v1/tasks/plan', task);
    draft.textError = '';
    const sample = await tryTask(task).catch((error) => {
      if (text === area.value) draft.textError = describeProblem(error);
      throw error;
    });
    return [plans.map(drawPlan), drawSample(sample)];
  };
  const fillIn = async () => {
    area.value = draft.text ?? (draft.source ? (await formatTask(wizard.buildTask())).toml : '');
  };
  show(fillIn);
  const discardEdits = async () => {
    if (!(await confirmed('Use the task of the steps? Your changes to this file will be lost.', 'Use it'))) return;
    Object.assign(draft, { text: null, storedText: null, textError: '' });
    wizard.show();
  };
  const field = drawField('Task file', area, KEPT);
  const reset = h('button', { type: 'button', hidden: !draft.source || draft.text === null, onclick: discardEdits },
    'Use the task of the steps');
  const extra = [reset, h('button', { type: 'button', onclick: () => show(preview) }, 'Check and preview')];
  const submit = async () => {
    if (await confirmStart(draft.textError)) await startTask(wizard, await readTask());
  };
  return wizard.drawForm([field, result], { label: 'Start the task', extra, submit });
}

function drawPlan({ does, sinks, runs_at: firstRun, warnings }) {
  if (does !== 'create') return h('p.notice.bad', null, 'There is already a task of this name. Choose another name.');
  return h('div.notice.good', null, h('strong', null, 'The task is valid.'), h('ul', null,
    h('li', null, firstRun ? ['It first runs ', when(firstRun), '.'] : 'It runs at once.'),
    sinks.map((sink) => h('li', null, 'It writes to ', h('code', null, sink))),
    warnings.map((warning) => h('li', null, prose(capitalize(warning))))));
}

function drawSample({ fields, columns, records, note }) {
  const types = Object.values(columns)[0] ?? fields;
  const names = Object.keys(fields);
  const heads = names.map((name) => [[h('strong', null, name), h('p', null, types[name])]]);
  const rows = records.map((record, key) => ({ key, cells: names.map((name) => record[name] ?? '–') }));
  return h('div.sample', null, table(heads, rows, note || 'The source has no rows for this task.'));
}
