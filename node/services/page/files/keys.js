// The keyboard. No key acts while you type or while a dialog is open.

import { h } from './dom.js';
import { table } from './show.js';

const ROW = 'tbody tr, .cause';

const move = (by) => {
  const rows = [...document.querySelectorAll(ROW)].filter((row) => row.querySelector('a, button'));
  rows[rows.indexOf(document.activeElement.closest(ROW)) + by]?.querySelector('a, button').focus();
};

const help = () => {
  const rows = [['1, 2, 3, …', 'go to a page'], ...Object.entries(KEYS).map(([key, [text]]) => [key, text]), ['Enter', 'open the row'], ['Esc', 'close this']];
  const dialog = h('dialog', { 'aria-label': 'Keys' }, table([['Key'], ['What it does']], rows.map((cells) => ({ key: cells[0], cells }))));
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
};

const KEYS = {
  '/': ['search the tasks', () => {
    const field = document.querySelector('[type=search]');
    if (field) field.focus();
    else location.hash = '#/tasks';
  }],
  j: ['next row', () => move(1)],
  k: ['previous row', () => move(-1)],
  x: ['mark the row', () => document.activeElement.closest(ROW)?.querySelector('[type=checkbox]')?.click()],
  '?': ['show the keys', help],
};

export const pressed = (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog')) return;
  if (event.target.matches('input:not([type=checkbox]), textarea, select')) return;
  document.querySelectorAll('#top nav a')[Number(event.key) - 1]?.click();
  if (!KEYS[event.key]) return;
  event.preventDefault();
  KEYS[event.key][1]();
};
