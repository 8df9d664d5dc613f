// Shows the first rows as they will be stored, and filters, computes, masks or drops. The wizard and the editor use it.

import { Problem, hasRole, post } from './api.js';
import { h, waitForClick } from './dom.js';
import { drawFields, drawSelect } from './form.js';
import { drawProblem } from './refusals.js';
import { TypedSecret, storeSecrets } from './secrets.js';
import { badge, capitalize, count, prose } from './show.js';

const MAX_CHIPS = 12;
const FILTERED = 'by a transform'; // the reason in `left_out` for the rows that the user does not want
const KEY_NOTE = /looks like a key/;
const WAITING = 'Reading the first rows…';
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
export function tryTask(task, { isWanted = () => true, query } = {}) {
  const path = query ? `/v1/tasks/try?${new URLSearchParams(query)}` : '/v1/tasks/try';
  const send = () => (isWanted() ? post(path, task) : null);
  lastTrial = lastTrial.then(send, send);
  return lastTrial;
}

/**
 * The first rows of one stream, with the fields that change them. `subject` has:
 * - `draft`: its `columns`, `rules`, `expressions` and `previewed` are changed in place; see `createDraft`.
 * - `tables`: the streams to choose from, each with `name`, `key` and maybe a `label`. '' names the whole task.
 * - `findsStreams`: without `tables`, take the streams from the first sample.
 * - `buildTrial(stream)`: returns the task that reads this stream. `tenant`: for `storeSecrets`.
 * - `onchange(isExpression)`: called after each change. `onsample`, `onfailure`: optional, get each result.
 * - `listSharedRules(stream)`: optional, returns the rules that the stream has in common with others, by column.
 * - `getSharedFilter(stream)`: optional, returns the filter that the stream has in common with others.
 * - `savedRules`: optional, the rules to which an undo returns before any rows were read.
 * - `showsSinks`: also say where the rows would go. `offersKey`: leave out the note on a key, which has a control.
 */
export class Preview {
  streamChoice = h('div.chips', { hidden: true });
  expressionForm = h('div.stack');
  content = h('div.stack');
  #latest = 0;
  #workingRules; // stream -> the entries of its rules with which rows were last read

  constructor(subject) {
    this.subject = subject;
    this.draft = subject.draft;
    this.#workingRules = new Map([...subject.savedRules ?? []].map(([stream, rules]) => [stream, [...rules]]));
    this.setTables(subject.tables);
  }

  /** Offer other streams. Returns true if another one is previewed now, whose rows must be loaded. */
  setTables(tables) {
    const before = this.draft.previewed;
    this.tables = tables;
    this.streams = tables.map(({ name }) => name);
    if (!this.streams.includes(before)) this.draft.previewed = this.streams[0];
    this.#showStreams();
    this.#showExpressions();
    return this.draft.previewed !== before;
  }

  /** Try each of these streams, unless it is not copied. Throws the first refusal. */
  async checkStreams(streams) {
    for (const stream of streams) {
      if (!stream || this.streams.includes(stream)) await this.#readSample(stream);
    }
  }

  async #readSample(stream, isWanted) {
    const task = this.subject.buildTrial(stream || undefined);
    await storeSecrets(task, this.subject.tenant);
    return tryTask(task, { isWanted, query: this.tables.length > 0 && stream ? { stream } : undefined });
  }

  /** Draw the fields of the previewed stream. The rows are read again when the user leaves one, or presses Enter. */
  #showExpressions() {
    const stream = this.draft.previewed ?? '';
    const values = this.draft.expressions.get(stream) ?? {};
    const onchange = () => {
      this.draft.expressions.set(stream, values);
      this.subject.onchange(true);
    };
    const onkeydown = (event) => {
      if (event.key !== 'Enter') return;
      event.preventDefault(); // it would submit the form
      this.load();
    };
    const fields = drawFields({ properties: EXPRESSION_OPTIONS }, values, { pointer: '/expressions', onchange });
    const shared = this.subject.getSharedFilter?.(stream);
    const note = shared && h('p.notice.info', null,
      'This filter applies to all tables, so each needs its columns: ', h('code', null, shared),
      `. Change it under “${this.tables.find(({ name }) => name === '')?.label ?? 'TOML'}”.`);
    this.expressionForm.replaceChildren(note || '', h('div', { onchange: () => this.load(), onkeydown }, fields));
  }

  /** Read the rows again, and show them. `loading` resolves when the latest reading has ended. */
  load() {
    this.loading = this.#load();
    return this.loading;
  }

  async #load() {
    const turn = ++this.#latest;
    const isWanted = () => turn === this.#latest;
    await waitForClick();
    if (!this.content.querySelector('.preview')) this.content.replaceChildren(h('p.waiting', null, WAITING));
    this.content.classList.add('stale');
    let shown;
    try {
      const sample = await this.#readSample(this.draft.previewed, isWanted);
      await waitForClick();
      shown = isWanted() && this.#drawSample(sample);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      await waitForClick();
      shown = this.#drawFailure(error);
      if (isWanted()) this.subject.onfailure?.(error);
    }
    if (!isWanted()) return;
    const focused = document.activeElement.getAttribute('aria-label');
    const scrolled = this.content.querySelector('.scroll')?.scrollLeft;
    this.content.classList.remove('stale');
    this.content.replaceChildren(h('div.stack', null, shown));
    this.content.querySelector('.scroll')?.scrollTo(scrolled, 0);
    this.content.querySelector(`select[aria-label="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
  }

  #showStreams() {
    const choose = (name) => {
      this.draft.previewed = name;
      for (const chip of this.streamChoice.querySelectorAll('button')) chip.ariaPressed = chip.value === name;
      this.#showExpressions();
      this.load();
    };
    const drawChip = ([name, label]) => h('button.chip', {
      type: 'button', value: name, 'aria-pressed': String(name === this.draft.previewed), onclick: () => choose(name),
    }, label);
    const choices = this.streams.map((name) => [name, this.tables.find((table) => table.name === name)?.label ?? name]);
    this.streamChoice.hidden = this.streams.length === 0;
    this.streamChoice.replaceChildren(...(this.streams.length > MAX_CHIPS
      ? [drawSelect(choices, this.draft.previewed, choose, { 'aria-label': 'Table' })]
      : choices.map(drawChip)));
  }

  #drawFailure(problem) {
    const stream = this.draft.previewed ?? '';
    const undo = () => {
      this.draft.rules.set(stream, new Map(this.#workingRules.get(stream)));
      this.subject.onchange(false);
      this.load();
    };
    const rules = [...this.draft.rules.get(stream) ?? []];
    const hasNewRules = String(rules) !== String(this.#workingRules.get(stream) ?? []);
    return [drawProblem(problem, 'The rows could not be read.'), h('div.actions', null,
      h('button', { type: 'button', onclick: () => this.load() }, 'Try again'),
      hasNewRules && h('button', { type: 'button', onclick: undo }, 'Undo the new actions'))];
  }

  #drawSample(sample) {
    const { draft } = this;
    if (!this.streams.length && this.subject.findsStreams && sample.stream) {
      this.streams = sample.streams.filter(({ state }) => state !== 'skipped').map(({ name }) => name);
      const isOtherStream = draft.previewed !== sample.stream;
      draft.previewed = sample.stream;
      this.#showStreams();
      if (isOtherStream) this.#showExpressions();
    }
    const stream = draft.previewed ?? '';
    const rules = draft.rules.get(stream) ?? new Map();
    this.#rememberColumns(stream, sample, rules);
    this.#workingRules.set(stream, [...rules]);
    this.subject.onsample?.(sample);
    const key = this.tables.find(({ name }) => name === stream)?.key ?? [];
    return [
      this.#drawRows(sample, stream, rules, key),
      sample.records.length === 0 && h('p.quiet', null, 'There are no rows to show.'),
      key.some((name) => rules.has(name)) && h('p.notice', null,
        'With a masked or dropped key, single rows of this table cannot be updated in the sink.'),
      Object.entries(sample.left_out).map(([reason, rows]) => (reason === FILTERED
        ? h('p.quiet', null, `${count(rows, 'row')} of the sample ${rows === 1 ? 'is' : 'are'} filtered out.`)
        : h('p.notice', null, `${count(rows, 'row')} left out: ${reason}`))),
      [sample.note, ...sample.warnings].filter(Boolean).map((text) => h('p.notice', null, prose(capitalize(text)))),
      (sample.notes ?? []).filter((text) => !(this.subject.offersKey && KEY_NOTE.test(text))).map(
        (text) => h('p.quiet', null, text)),
      this.subject.showsSinks && sample.sinks.map((sink) =>
        h('p.quiet', null, 'Sink: ', h('span.address', null, sink))),
    ];
  }

  /** Note the columns of the source. The type of a masked one is known only from a sample without its mask. */
  #rememberColumns(stream, { fields }, rules) {
    const computed = this.draft.expressions.get(stream)?.compute ?? {};
    const isComplete = rules.size === 0 && Object.keys(computed).length === 0;
    const columns = new Map(isComplete ? [] : this.draft.columns.get(stream));
    for (const [name, type] of Object.entries(fields)) {
      if (!Object.hasOwn(computed, name)) columns.set(name, rules.has(name) ? columns.get(name) : type);
    }
    this.draft.columns.set(stream, columns);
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
          (Object.hasOwn(computed, name) ? 'computed' : types.get(name) ?? '–')),
        drawRow(stored ? 'Stored as' : 'Sent as', drawStoredType),
        drawRow('Action', (name) => this.#drawRuleChoice(stream, rules, name))),
      h('tbody', null, sample.records.map((record, index) => drawRow(index + 1, (name) => drawValue(record, name))))));
  }

  #drawRuleChoice(stream, rules, name) {
    const choose = (rule) => {
      if (rule) rules.set(name, rule);
      else rules.delete(name);
      this.draft.rules.set(stream, rules);
      this.subject.onchange(false);
      this.load();
    };
    const mayHash = hasRole('admin') || !(this.draft.maskKey instanceof TypedSecret); // only admins store secrets
    const shared = this.subject.listSharedRules?.(stream).get(name);
    const choices = RULES.filter(([rule]) => rule !== 'hash' || mayHash);
    if (shared) choices[0] = [undefined, `${new Map(RULES).get(shared)} (all tables)`];
    return drawSelect(choices, rules.get(name), choose, { 'aria-label': `Action for ${name}` });
  }
}
