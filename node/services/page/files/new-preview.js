// The step of the wizard that shows the first rows as they will be stored, and filters, computes, masks or drops.

import { Problem, post } from './api.js';
import { h } from './dom.js';
import { buildTask, hasStreams, hasTables, listSelected } from './draft.js';
import { drawFields, drawProblem, drawSelect } from './form.js';
import { hasRole } from './role.js';
import { storeSecrets } from './secrets.js';
import { badge, capitalize, count, prose } from './show.js';

const MAX_CHIPS = 12;
const RULES = [
  [undefined, 'Keep'],
  ['redact', 'Mask: ***'],
  ['last4', 'Mask: last four'],
  ['hash', 'Mask: hash'],
  ['drop', 'Drop'],
];
const EXPRESSION_OPTIONS = {
  where: {
    title: 'Filter',
    type: 'string',
    description: 'An SQL condition. Only the rows for which it is true are copied.',
    examples: ["status = 'paid' AND qty > 2"],
  },
  compute: {
    title: 'Computed columns',
    type: 'object',
    additionalProperties: { type: 'string' },
    description: 'A name and an SQL expression. It sees the values before they are masked.',
    examples: [{ total: 'price * qty' }],
  },
};

let lastTrial = Promise.resolve();

/** Try a task after the earlier trials have ended, because a node runs only a few at once. */
export function tryTask(task, isWanted = () => true) {
  const send = () => (isWanted() ? post('/v1/tasks/try', task) : null);
  lastTrial = lastTrial.then(send, send);
  return lastTrial;
}

/** Draw the preview, and read the rows for it. */
export function drawPreviewStep(wizard) {
  const preview = new Preview(wizard);
  const heading = wizard.drawHeading('Check the first rows',
    'This is what the destination will get. Nothing has been written yet.');
  preview.load();
  return wizard.drawForm([heading, preview.streamChoice, preview.expressionForm, preview.content],
    { check: () => preview.checkExpressions() });
}

class Preview {
  streamChoice = h('div.chips', { hidden: true });
  expressionForm = h('div.stack');
  content = h('div.stack', null, h('p.waiting', null, 'Reading the first rows…'));
  #latest = 0;

  constructor(wizard) {
    this.wizard = wizard;
    this.draft = wizard.draft;
    this.streams = listSelected(this.draft).map(({ name }) => name);
    if (!this.streams.includes(this.draft.previewed)) this.draft.previewed = this.streams[0];
    this.#showStreams();
    this.#showExpressions();
  }

  /** Try each table that has expressions. Throws the first refusal. */
  async checkExpressions() {
    for (const [stream, options] of this.draft.expressions) {
      const isCopied = !stream || this.streams.includes(stream);
      if (isCopied && Object.keys(options).length > 0) await tryTask(this.#buildTrial(stream || undefined));
    }
  }

  /** Draw the fields of the previewed stream. The rows are read again when the user leaves one, or presses Enter. */
  #showExpressions() {
    const stream = this.draft.previewed ?? '';
    const values = this.draft.expressions.get(stream) ?? {};
    const onchange = () => {
      this.draft.expressions.set(stream, values);
      this.wizard.invalidate();
    };
    const onkeydown = (event) => {
      if (event.key !== 'Enter') return;
      event.preventDefault(); // it would go on to the next step
      this.load();
    };
    const fields = drawFields({ properties: EXPRESSION_OPTIONS }, values, { pointer: '/expressions', onchange });
    this.expressionForm.replaceChildren(h('div', { onchange: () => this.load(), onkeydown }, fields));
  }

  async load() {
    const turn = ++this.#latest;
    const isWanted = () => turn === this.#latest;
    this.content.classList.add('stale');
    let shown;
    try {
      const task = this.#buildTrial(this.draft.previewed);
      await storeSecrets(task, this.wizard.ownTenant);
      const sample = await tryTask(task, isWanted);
      shown = isWanted() && this.#drawSample(sample);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      shown = this.#drawFailure(error);
    }
    if (!isWanted()) return;
    const focused = document.activeElement.getAttribute('aria-label');
    const scrolled = this.content.querySelector('.scroll')?.scrollLeft;
    this.content.classList.remove('stale');
    this.content.replaceChildren(h('div.stack', null, shown));
    this.content.querySelector('.scroll')?.scrollTo(scrolled, 0);
    this.content.querySelector(`select[aria-label="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
  }

  #buildTrial(previewed) {
    const task = buildTask(this.draft, { only: previewed });
    if (hasTables(this.draft) || !previewed) return task;
    return { ...task, streams: { '*': { skip: true }, [previewed]: { ...task.streams?.[previewed], skip: false } } };
  }

  #showStreams() {
    const choose = (name) => {
      this.draft.previewed = name;
      for (const chip of this.streamChoice.querySelectorAll('button')) chip.ariaPressed = chip.textContent === name;
      this.#showExpressions();
      this.load();
    };
    const drawChip = (name) => h('button.chip',
      { type: 'button', 'aria-pressed': String(name === this.draft.previewed), onclick: () => choose(name) }, name);
    const choices = this.streams.map((name) => [name, name]);
    this.streamChoice.hidden = this.streams.length === 0;
    this.streamChoice.replaceChildren(...(this.streams.length > MAX_CHIPS
      ? [drawSelect(choices, this.draft.previewed, choose, { 'aria-label': 'Table' })]
      : this.streams.map(drawChip)));
  }

  #drawFailure(problem) {
    const stream = this.draft.previewed ?? '';
    const undo = () => {
      this.draft.rules.delete(stream);
      this.wizard.update();
      this.load();
    };
    return [drawProblem(problem, 'The rows could not be read.'), h('div.actions', null,
      h('button', { type: 'button', onclick: () => this.load() }, 'Try again'),
      this.draft.rules.get(stream)?.size > 0 && h('button', { type: 'button', onclick: undo }, 'Keep all columns'))];
  }

  #drawSample(sample) {
    const { draft } = this;
    if (!this.streams.length && hasStreams(draft) && sample.stream) {
      this.streams = sample.streams.filter(({ state }) => state !== 'skipped').map(({ name }) => name);
      const isOtherStream = draft.previewed !== sample.stream;
      draft.previewed = sample.stream;
      this.#showStreams();
      if (isOtherStream) this.#showExpressions();
    }
    const stream = draft.previewed ?? '';
    const rules = draft.rules.get(stream) ?? new Map();
    const computed = draft.expressions.get(stream)?.compute;
    if (rules.size === 0 && !computed) draft.columns.set(stream, new Map(Object.entries(sample.fields)));
    const key = listSelected(draft).find(({ name }) => name === stream)?.key ?? [];
    return [
      this.#drawRows(sample, stream, rules, key),
      sample.records.length === 0 && h('p.quiet', null, 'There are no rows to show.'),
      key.some((name) => rules.has(name)) && h('p.notice', null,
        'With a masked or dropped key, single rows of this table cannot be updated in the destination.'),
      Object.entries(sample.left_out).map(([reason, rows]) =>
        h('p.notice', null, `${count(rows, 'row')} left out: ${reason}`)),
      [sample.note, ...sample.warnings].filter(Boolean).map((text) => h('p.notice', null, prose(capitalize(text)))),
      !draft.sink.connection && sample.sinks.map((sink) =>
        h('p.quiet', null, 'Destination: ', h('span.address', null, sink))),
    ];
  }

  #drawRows(sample, stream, rules, key) {
    const types = this.draft.columns.get(stream) ?? new Map();
    const names = [...new Set([...types.keys(), ...Object.keys(sample.fields), ...rules.keys()])];
    const computed = this.draft.expressions.get(stream)?.compute ?? {};
    const [stored] = Object.values(sample.columns);
    const drawRow = (title, drawCell, tag = 'td') => h('tr', null,
      h('th', { scope: 'row' }, title),
      names.map((name) => h(tag, { 'data-rule': rules.get(name), scope: tag === 'th' && 'col' }, drawCell(name))));
    const drawValue = (record, name) => {
      if (rules.get(name) === 'drop') return '–';
      if (!Object.hasOwn(record, name)) return h('i.quiet', null, 'null');
      return h('span', { title: record[name] }, record[name]);
    };
    const drawStoredType = (name) =>
      (rules.get(name) === 'drop' ? 'not stored' : h('code', null, stored?.[name] ?? sample.fields[name]));
    return h('div.scroll.preview', { tabindex: 0, role: 'group', 'aria-label': 'The first rows' }, h('table', null,
      h('thead', null,
        drawRow('Column', (name) => [name, ' ', key.includes(name) && badge('key')], 'th'),
        drawRow('Source type', (name) =>
          (Object.hasOwn(computed, name) ? 'computed' : types.get(name) ?? sample.fields[name])),
        drawRow(stored ? 'Stored as' : 'Sent as', drawStoredType),
        drawRow('Action', (name) => this.#drawRuleChoice(stream, rules, name))),
      h('tbody', null, sample.records.map((record, index) => drawRow(index + 1, (name) => drawValue(record, name))))));
  }

  #drawRuleChoice(stream, rules, name) {
    const choose = (rule) => {
      if (rule) rules.set(name, rule);
      else rules.delete(name);
      this.draft.rules.set(stream, rules);
      this.wizard.update();
      this.load();
    };
    const choices = RULES.filter(([rule]) => rule !== 'hash' || hasRole('admin')); // its key is a new secret
    return drawSelect(choices, rules.get(name), choose, { 'aria-label': `Action for ${name}` });
  }
}
