// Shows why the node has refused a form: each error beside its field, and the rest above the buttons.

import { Problem } from './api.js';
import { h } from './dom.js';
import { formatLabel } from './labels.js';
import { capitalize, prose } from './show.js';

/** Find the field for a JSON pointer, or for the nearest thing around it. `name="x"` stands for the pointer `/x`. */
export function findControl(form, pointer) {
  if (!pointer) return null;
  const selector = `[data-pointer="${CSS.escape(pointer)}"], [name="${CSS.escape(pointer.slice(1))}"]`;
  return form.querySelector(selector) ?? findControl(form, pointer.slice(0, pointer.lastIndexOf('/')));
}

const formatAllowed = (value) => (typeof value === 'string' ? value : JSON.stringify(value));

const describePlace = (pointer) =>
  pointer.split('/').filter((part) => part && part !== '0').map(formatLabel).join(' › ');

/** Put a refusal into one text, with labels in place of JSON pointers. */
export const describeProblem = ({ message, errors }) => errors
  .map(({ pointer, message: text, remedy }) =>
    [pointer && `${describePlace(pointer)}: `, text, remedy && `. ${capitalize(remedy)}`].filter(Boolean).join(''))
  .join('; ') || message;

const drawError = ({ message, remedy, allowed }) => [
  prose(message),
  remedy && ['. ', prose(capitalize(remedy))],
  !remedy && allowed && ['. Allowed: ', [allowed].flat().map(formatAllowed).join(', ')],
];

function markControl(form, control, error) {
  const text = h('small.error.field-error', { role: 'alert' }, drawError({ ...error, message: capitalize(error.message) }));
  control.setAttribute('aria-invalid', 'true');
  control.after(text);
  for (const details of form.querySelectorAll('details')) details.open ||= details.contains(control);
}

/** Show each error of a refusal beside its field, and remove earlier ones. Returns the errors that have no field. */
export function markProblems(form, problem) {
  for (const text of form.querySelectorAll('.field-error')) {
    text.previousElementSibling?.removeAttribute('aria-invalid');
    text.remove();
  }
  const unplaced = [];
  for (const error of problem?.errors ?? []) {
    const control = findControl(form, error.pointer?.replace('/sink/0', '/sink'));
    if (control) markControl(form, control, error);
    else unplaced.push(error);
  }
  form.querySelector('.field-error')?.previousElementSibling.focus();
  return unplaced;
}

/** Draw a refusal of the API. `title` says that nothing has happened, so it is left out if that is not known. */
export function drawProblem({ message, errors = [], mayHaveChanged }, title) {
  const drawItem = (error) =>
    h('li', null, error.pointer && h('strong', null, `${describePlace(error.pointer)}: `), drawError(error));
  return h('div.notice.bad', { role: 'alert' },
    title && !mayHaveChanged && h('p', null, h('strong', null, title)),
    errors.length ? h('ul', null, errors.map(drawItem)) : h('p', null, prose(capitalize(message))));
}

/** Mark the fields that a refusal names. Returns the refusal with only what remains to be said above the buttons. */
export function placeErrors(form, problem) {
  const errors = markProblems(form, problem);
  const areAllPlaced = problem.errors.length > 0 && errors.length === 0;
  return { ...problem, errors, message: areAllPlaced ? 'Correct the marked fields.' : problem.message };
}

/**
 * Draw a form that waits for `submit`, and stays as it is if the API refuses.
 * @param {*} content The fields.
 * @param {object} settings `label`: the text of the main button, and `kind`: its further classes. `before`, `extra`:
 *   further buttons. `submit`: an async function of the FormData. `drawRefusal`: takes the place of `drawProblem`.
 */
export function drawSubmitForm(content, { label, kind, before, extra, submit, drawRefusal = drawProblem }) {
  const refusal = h('div.stack', { hidden: true });
  const button = label && h(kind ? `button.primary.${kind}` : 'button.primary', null, label);
  const onsubmit = async (event) => {
    event.preventDefault();
    if (!button || button.ariaDisabled) return;
    button.ariaDisabled = 'true'; // a disabled button would lose the focus
    refusal.hidden = true;
    markProblems(form, null);
    try {
      await submit(new FormData(form));
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      refusal.replaceChildren(h('div.stack', null, drawRefusal(placeErrors(form, error))));
      refusal.hidden = false;
      if (!form.querySelector('.field-error')) button.scrollIntoView({ block: 'nearest' });
    } finally {
      button.ariaDisabled = null;
    }
  };
  const form = h('form', { onsubmit },
    content,
    refusal,
    h('div.actions.form-buttons', null, before, extra, button));
  return form;
}
