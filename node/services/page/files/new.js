// The wizard that creates a task. It keeps the draft, shows the step that the address names, and the matching TOML.

import { confirmed } from './act.js';
import { Problem, get, hasRole } from './api.js';
import { loadSystems } from './catalog.js';
import { h, patch } from './dom.js';
import { restoreDraft, saveDraft } from './draft-storage.js';
import { buildTask, createDraft, hasTables } from './draft.js';
import { formatTask } from './form.js';
import { drawConnectStep, drawSinkStep, drawSourceStep } from './new-endpoints.js';
import { drawPreviewStep } from './new-preview.js';
import { drawStartStep } from './new-start.js';
import { drawTablesStep } from './new-tables.js';
import { drawTextStep } from './new-text.js';
import { drawSubmitForm } from './refusals.js';
import { card, emptyState, pageTitle, prose } from './show.js';

const TOML_DELAY_MS = 120;
const STEPS = [
  { name: '', title: 'Source', draw: drawSourceStep, isWide: true },
  { name: 'connect', title: 'Connect', draw: drawConnectStep },
  { name: 'tables', title: 'Tables', draw: drawTablesStep, applies: (draft) => !draft.source || hasTables(draft) },
  { name: 'sink', title: 'Sink', draw: drawSinkStep },
  { name: 'preview', title: 'Preview', draw: drawPreviewStep, isWide: true },
  { name: 'start', title: 'Start', draw: drawStartStep },
];
const TEXT_STEP = { name: 'toml', draw: drawTextStep };

let wizard = null;
addEventListener('pagehide', () => {
  if (!wizard) return;
  // A field reports a URL only when it is left.
  if (wizard.root.contains(document.activeElement)) document.activeElement.onchange?.({ target: document.activeElement });
  saveDraft(wizard);
});

/** Show the wizard. It is drawn only when the step changes, so that a refresh of the page never disturbs typing. */
export async function newTask({ ref = '', mesh }) {
  if (!hasRole('operator')) {
    return [card(null, emptyState('tasks', 'You cannot create tasks', 'Ask an admin for the role operator.'))];
  }
  if (!wizard || wizard.isFinished || wizard.user !== `${mesh.role}@${mesh.tenant}`) {
    const [plugins] = await Promise.all([get('/v1/plugins'), loadSystems()]);
    const created = new Wizard(mesh, plugins);
    await created.readConnections();
    if (!wizard) restoreDraft(created);
    if (!wizard || wizard.isFinished || wizard.user !== created.user) wizard = created; // or another refresh was first
  } else if (!wizard.root.isConnected) await wizard.readConnections();
  if (!wizard.root.isConnected || wizard.step.name !== ref) wizard.show(ref);
  return [wizard.root];
}

/** What the steps share. Each step is a function that takes the wizard and returns elements. */
class Wizard {
  draft = createDraft();
  root = h('div.wizard', { 'data-key': 'new' });
  step = STEPS[0];
  isFinished = false;
  reached = 0; // the index of the last step whose predecessors are complete
  #progress = h('ol.steps');
  #toml = h('pre', { tabindex: 0, 'aria-label': 'The task as TOML' });
  #tomlTimer = 0;

  constructor(mesh, plugins) {
    this.plugins = plugins;
    this.nodes = mesh.nodes;
    this.ownTenant = mesh.tenant;
    this.tenant = mesh.tenant ?? 'default';
    this.user = `${mesh.role}@${mesh.tenant}`;
  }

  async readConnections() {
    const [connections, secrets] =
      await Promise.all([get('/v1/connections', { tenant: this.tenant }), get('/v1/secrets')]);
    this.connections = connections;
    this.secrets = [...new Set(secrets.map(({ name }) => name))];
  }

  get takenNames() {
    return this.connections.map(({ name }) => name);
  }

  get #steps() {
    return STEPS.filter(({ applies }) => applies?.(this.draft) ?? true);
  }

  /** Return what `reached` is if the step of this name must pass its check again. */
  limitProgress(name) {
    return Math.min(this.reached, STEPS.findIndex((step) => step.name === name));
  }

  /** Build the task as it stands. It has a name and a schedule once the last step was shown. */
  buildTask() {
    return buildTask(this.draft, { taken: this.takenNames, withRun: this.reached === STEPS.length - 1 });
  }

  /** Draw the step of this name, or else the last one that the user has reached. */
  show(name = this.step.name) {
    const reachable = this.#steps.filter((step) => STEPS.indexOf(step) <= this.reached);
    this.step = [...reachable, TEXT_STEP].find((step) => step.name === name) ?? reachable.at(-1);
    if (this.step.name !== name) history.replaceState(null, '', `#/new/${this.step.name}`);
    const isText = this.step === TEXT_STEP;
    const isEdited = this.draft.text !== null;
    const startOver = (this.draft.source || isEdited)
      && h('button.plain', { onclick: () => this.#startOver() }, 'Start over');
    this.root.replaceChildren(
      pageTitle('New task', null, startOver, !isText && h('a.button', { href: '#/new/toml' }, 'Edit as TOML')),
      isText ? '' : h('nav', { 'aria-label': 'Steps' }, this.#progress),
      !isText && isEdited ? h('p.notice.info', null, 'You have edited the task file. These steps do not have those '
        + 'changes, but they are kept under ', h('a', { href: '#/new/toml' }, 'Edit as TOML'), '.') : '',
      h('div.wizard-body', { 'data-wide': isText || this.step.isWide },
        h('section.card', null, this.step.draw(this)),
        !isText && h('aside.card.toml', null, h('h2', null, 'Task file'), this.#toml,
          h('small.quiet', null, prose('The same task as TOML, for version control or `collect submit`.')))));
    this.update();
  }

  async #startOver() {
    if (!(await confirmed('Start over? All that you have entered here will be lost.', 'Start over', 'Keep it'))) return;
    this.draft = createDraft();
    this.reached = 0;
    this.show('connect');
  }

  /** Report a change of the draft that the following steps must check again. */
  invalidate = () => {
    this.reached = Math.min(this.reached, STEPS.indexOf(this.step));
    this.update();
  };

  /** Report a change of the draft. */
  update = () => {
    patch(this.#progress, this.#steps.map((step) => this.#drawStepLink(step)));
    clearTimeout(this.#tomlTimer);
    this.#tomlTimer = setTimeout(() => this.#showToml(), TOML_DELAY_MS);
  };

  async #showToml() {
    const timer = this.#tomlTimer;
    let text = '# Choose a source to begin.';
    try {
      if (this.draft.source) text = (await formatTask(this.buildTask())).toml;
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      text = `# ${error.message}`;
    }
    if (timer !== this.#tomlTimer) return;
    const drawLine = (line) => h('span', { class: /^[[#]/.test(line) && 'heading' }, `${line}\n`);
    this.#toml.replaceChildren(...text.trimEnd().split('\n').map(drawLine));
  }

  #drawStepLink(step) {
    const index = STEPS.indexOf(step);
    const current = step === this.step && 'step';
    return h('li', { 'data-done': index < this.reached && !current, 'aria-current': current },
      index <= this.reached ? h('a', { href: `#/new/${step.name}` }, step.title) : h('span', null, step.title));
  }

  /** Go on to the step after `from`, unless the user has meanwhile gone elsewhere. */
  advance(from = this.step) {
    if (from !== this.step || !this.root.isConnected) return;
    const next = this.#steps[this.#steps.indexOf(from) + 1];
    this.reached = Math.max(this.reached, STEPS.indexOf(next));
    history.pushState(null, '', `#/new/${next.name}`);
    this.show(next.name);
    this.root.querySelector('section h2').focus();
    scrollTo(0, 0);
  }

  /** Draw the heading of a step. */
  drawHeading(title, text, ...actions) {
    return h('div.title', null,
      h('div', null, h('h2', { tabindex: -1 }, title), text && h('p.quiet', null, text)),
      h('div.actions', null, actions));
  }

  /** Draw a step with Back and a button that runs `check` and goes on. `settings`: see `drawSubmitForm`. */
  drawForm(content, { check, ...settings }) {
    const { step } = this;
    const previous = step === TEXT_STEP ? STEPS[this.reached] : this.#steps[this.#steps.indexOf(step) - 1];
    const submit = async () => {
      await check();
      this.advance(step);
    };
    const before = h('a.button', { href: `#/new/${previous.name}` }, 'Back');
    return drawSubmitForm(content, { label: 'Continue', before, submit, ...settings });
  }
}
