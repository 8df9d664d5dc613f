// The keyboard shortcuts. None of them acts while the user types, or while a dialog is open.

import { openDialog } from './act.js';
import { h } from './dom.js';
import { table } from './show.js';

const ROW = 'tbody tr, .cause';
const CONTROL = 'a, button';

const moveFocus = (step) => {
  const rows = [...document.querySelectorAll(ROW)].filter((row) => row.querySelector(CONTROL));
  rows[rows.indexOf(document.activeElement.closest(ROW)) + step]?.querySelector(CONTROL).focus();
};

const focusSearch = () => {
  const field = document.querySelector('[type=search]');
  if (field) field.focus();
  else location.hash = '#/tasks';
};

const markRow = () => document.activeElement.closest(ROW)?.querySelector('[type=checkbox]')?.click();

const showKeys = () => {
  const keys = Object.entries(KEYS).map(([key, [text]]) => [key, text]);
  const all = [['1 to 9', 'Go to a page'], ...keys, ['Enter', 'Open the row'], ['Esc', 'Close a dialog']];
  const rows = all.map(([key, text]) => ({ key, cells: [h('kbd', null, key), text] }));
  openDialog('Keyboard shortcuts', table([['Key'], ['What it does']], rows));
};

const KEYS = {
  '/': ['Search', focusSearch],
  n: ['Create a task', () => document.querySelector('#top [href="#/new"]')?.click()],
  j: ['Next row', () => moveFocus(1)],
  k: ['Previous row', () => moveFocus(-1)],
  x: ['Mark the row', markRow],
  '?': ['Show the shortcuts', showKeys],
};

/** Handle a `keydown` event of the document. */
export const pressed = (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog')) return;
  if (event.target.matches('input:not([type=checkbox]), textarea, select')) return;
  document.querySelectorAll('#top nav a')[Number(event.key) - 1]?.click();
  if (!Object.hasOwn(KEYS, event.key)) return;
  event.preventDefault();
  KEYS[event.key][1]();
};
