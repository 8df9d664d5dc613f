// The part of a task's editor that picks its tables, cursors, filters and masks, with the components of the wizard.

import { Problem } from './api.js';
import { listEntries } from './catalog.js';
import { h } from './dom.js';
import { drawColumnCursor } from './new-start.js';
import { Preview, tryTask } from './preview.js';
import { drawProblem } from './refusals.js';
import { storeSecrets } from './secrets.js';
import { capitalize, card, count, number } from './show.js';
import { drawTablePicker, requireSelection } from './table-picker.js';
import { applyChoices, readChoices } from './task-changes.js';
import { renderCardTitle } from './task-parts.js';

/** Keeps the user's choices apart from the task, which the other fields of the editor change in place. */
export class DataEditor {
  root = h('div.stack');
  #tablesCard = card(null);
  #cursorFields = h('div.fields', { hidden: true });
  #tables = [];
  #latest = 0;

  /** `tenant`: that of the user, if any. `onchange`: called after each change. */
  constructor(task, plugins, tenant, onchange) {
    Object.assign(this, { task, plugins, tenant, onchange });
    this.#start();
  }

  /** Forget the choices, and draw the cards for the source as it is now. */
  #start() {
    const { task } = this;
    this.shape = this.#describeSource();
    this.noun = this.shape.noun;
    this.#tables = [];
    this.#latest += 1;
    this.choices = readChoices(task, this.shape.isSingle);
    this.saved = readChoices(task, this.shape.isSingle);
    if (task.sites || task.targets) { // there is no single source to read
      this.root.hidden = true;
      return;
    }
    this.preview = new Preview({
      draft: this.choices,
      tables: [],
      findsStreams: !this.shape.isSingle && !this.noun,
      savedRules: this.saved.rules,
      tenant: this.tenant,
      buildTrial: (stream) => this.#buildTrial(stream),
      listSharedRules: (stream) => (stream && !this.shape.isSingle ? this.choices.rules.get('') : new Map()),
      getSharedFilter: (stream) => stream && !this.shape.isSingle && this.choices.expressions.get('')?.where,
      onchange: this.onchange,
      onsample: () => this.#showColumnCursor(),
    });
    const { streamChoice, expressionForm, content } = this.preview;
    this.previewCard = card(null,
      renderCardTitle('Filters and masks', 'The first rows, as the sink will get them.'),
      streamChoice, expressionForm, content, this.#cursorFields);
    this.root.replaceChildren(...this.noun ? [this.#tablesCard] : [], this.previewCard);
    this.#showColumnCursor();
    if (this.noun) this.#readTables();
    else { // reading may call an API or start a program, so the user asks for it
      const onclick = () => this.preview.load();
      content.append(h('div.actions', null, h('button', { type: 'button', onclick }, 'Show the rows and columns')));
    }
  }

  /** `noun`: the option that names one table, if the task can pick tables. `isSingle`: it has one stream. */
  #describeSource() {
    const { source = {}, mode, streams, combine_streams: isCombined } = this.task;
    const entry = listEntries('source', this.plugins)
      .find(({ plugin, changes }) => [plugin, changes].includes(source.plugin));
    const isWhole = Boolean(source.query || isCombined || mode === 'range');
    const noun = isWhole ? undefined : entry?.tableOption;
    const hasStreams = noun ? !source[noun] : Boolean(streams) || ['airbyte', 'singer'].includes(source.plugin);
    const isMirror = entry?.changes === source.plugin;
    const modes = entry?.info.modes ?? [];
    const hasCursors = !isMirror && mode !== 'range' && modes.includes('incremental') && modes.includes('full');
    return { noun, only: source[noun], isSingle: isWhole || !hasStreams, isMirror, hasCursors };
  }

  /** Report that the options of the source have changed. */
  reload() {
    if (JSON.stringify(this.#describeSource()) !== JSON.stringify(this.shape)) this.#start();
    else if (this.noun && !this.task.sites && !this.task.targets) this.#readTables();
  }

  /** Return the task with the user's choices. Throws a Problem if they cannot be written. */
  buildTask() {
    if (this.#tables.some(({ selected }) => selected)) requireSelection(this.#tables, this.noun);
    return applyChoices(this.task, this.choices, { ...this.shape, tables: this.#tables });
  }

  /** Try the streams with new filters or masks, and one new table: a mirror then checks all. Throws a refusal. */
  async check() {
    const describe = ({ rules, expressions }, stream) =>
      JSON.stringify([[...rules.get(stream) ?? []], expressions.get(stream) ?? {}]);
    const streams = [...new Set([...this.choices.rules.keys(), ...this.choices.expressions.keys()])];
    const changed = streams.filter((name) => describe(this.choices, name) !== describe(this.saved, name));
    const added = this.#tables.find(({ selected, isSelected }) => isSelected && !selected);
    await this.preview?.checkStreams(new Set([...changed, ...added ? [added.name] : []]));
  }

  /** The only table of a task has the name '' in the choices, also after others were added. */
  #buildTrial(stream) {
    const { isSingle, only } = this.shape;
    const isOwn = isSingle && !stream;
    const tables = this.#tables.map((table) => (isOwn ? { ...table, isSelected: table.name === only } : table));
    return applyChoices(this.task, this.choices, { ...this.shape, tables });
  }

  async #readTables() {
    const turn = ++this.#latest;
    const title = `${capitalize(this.noun)}s`;
    const waiting = h('p.waiting', null, `Reading the ${this.noun}s…`);
    if (this.#tables.length === 0) this.#tablesCard.replaceChildren(renderCardTitle(title), waiting);
    try {
      await storeSecrets(this.task, this.tenant);
      const { tables } = await tryTask(this.task, { query: { tables: true } });
      if (turn !== this.#latest) return;
      const shown = tables.filter(({ missing, selected }) => selected || !missing);
      this.#tables = shown.map((table) => this.#adoptTable(table));
      this.#showTables(title);
      this.#offerTables();
      this.preview.load();
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      if (turn !== this.#latest) return;
      const again = h('button', { type: 'button', onclick: () => this.#readTables() }, 'Try again');
      this.#tablesCard.replaceChildren(
        renderCardTitle(title, null, again), drawProblem(error, `The ${this.noun}s could not be read.`));
    }
    this.previewCard.hidden = this.#tables.length === 0;
  }

  /** Keep what the user has chosen for a table. A new table of a task with cursors gets the proposed cursor. */
  #adoptTable(table) {
    const earlier = this.#tables.find(({ name }) => name === table.name);
    const proposed = !table.selected && this.task.incremental ? table.cursor : null;
    const adopted = { ...table, isSelected: table.selected, cursor: table.task_cursor ?? proposed };
    const mayBeView = this.shape.isSingle; // views are not listed
    if (table.missing && !mayBeView) adopted.skipped = 'the source does not have it';
    if (earlier && earlier.isSelected !== earlier.selected) adopted.isSelected = earlier.isSelected;
    if (earlier && earlier.cursor !== earlier.task_cursor) adopted.cursor = earlier.cursor;
    return adopted;
  }

  #showTables(title) {
    const summary = h('p', { role: 'status' }, this.#describeSelection());
    const onchange = () => {
      summary.textContent = this.#describeSelection();
      this.onchange();
      if (this.#offerTables()) this.preview.load();
    };
    const { search, list, help } = drawTablePicker(this.#tables, { ...this.shape, onchange });
    const description = `Tick a ${this.noun} to add it. If you remove one, its copy stays.`;
    this.#tablesCard.replaceChildren(renderCardTitle(title, description, search), list, summary, help || '');
  }

  #describeSelection() {
    const picked = this.#tables.filter(({ isSelected }) => isSelected);
    const added = picked.filter(({ selected }) => !selected).length;
    const removed = this.#tables.filter(({ selected, isSelected }) => selected && !isSelected).length;
    const changes = [added > 0 && `${number(added)} added`, removed > 0 && `${number(removed)} removed`];
    const share = `${number(picked.length)} of ${count(this.#tables.length, this.noun)}`;
    return `${[share, ...changes].filter(Boolean).join(', ')}.`;
  }

  /** Give the preview the picked tables. Returns true if it shows another one now. */
  #offerTables() {
    const { isSingle, only } = this.shape;
    const picked = this.#tables.filter(({ isSelected, missing }) => isSelected && (isSingle || !missing))
      .map(({ name, key }) => ({ name: name === only ? '' : name, label: name, key }));
    const hasShared = !isSingle && this.task.transform?.some((step) => step.plugin === 'fields' && !step.stream);
    return this.preview.setTables([...picked, ...hasShared ? [{ name: '', label: `All ${this.noun}s`, key: [] }] : []]);
  }

  #showColumnCursor() {
    const { run, columns } = this.choices;
    this.#cursorFields.hidden = Boolean(this.noun) || !this.shape.isSingle || !this.shape.hasCursors
      || !(columns.has('') || run.cursor);
    if (this.#cursorFields.hidden) return;
    const choose = (name) => (value) => {
      const position = [...this.#cursorFields.querySelectorAll('select')].indexOf(document.activeElement);
      run[name] = value;
      this.#showColumnCursor();
      this.#cursorFields.querySelectorAll('select')[position]?.focus();
    };
    const sink = this.plugins.find(({ kind, name }) => kind === 'sink' && name === this.task.sink?.plugin);
    const fields = drawColumnCursor(run, [...columns.get('')?.keys() ?? []], sink?.modes ?? [], choose);
    this.#cursorFields.replaceChildren(...fields.filter(Boolean));
  }
}
