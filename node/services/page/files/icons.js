// Line icons on a grid of 24 by 24. They only decorate: a text always stands beside them.

import { svg } from './dom.js';

const CIRCLE = 'M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18';
const PATHS = {
  alerts: 'M6 9a6 6 0 0 1 12 0c0 6 2 8 2 8H4s2-2 2-8M10 21h4',
  api: 'm8 7-5 5 5 5M16 7l5 5-5 5M13.5 5l-3 14',
  arrow: 'M5 12h14m-5-5 5 5-5 5',
  check: `${CIRCLE}M8 12.5l3 3 5-6`,
  clock: `${CIRCLE}M12 7v5l3 2`,
  connections: 'M9 3v5M15 3v5M6 8h12v4a6 6 0 0 1-12 0zM12 18v3',
  database: 'M4 6c0-4 16-4 16 0S4 10 4 6v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0',
  failed: `${CIRCLE}M9 9l6 6m0-6-6 6`,
  letters: 'M3 13l3-8h12l3 8v6H3zM3 13h5l1 3h6l1-3h5',
  mesh: 'M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM10 8l-4 8M14 8l4 8M9 18.5h6',
  overview: 'M4 4h6v8H4zM14 4h6v4h-6zM14 12h6v8h-6zM4 16h6v4H4z',
  plus: 'M12 5v14M5 12h14',
  search: 'M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14M16 16l5 5',
  sites: 'M12 21s7-6 7-11a7 7 0 0 0-14 0c0 5 7 11 7 11M12 8a2 2 0 1 0 0 4 2 2 0 0 0 0-4',
  settings: 'M4 7h9m4 0h3M13 4v6h4V4zM4 17h3m4 0h9M7 14v6h4v-6z',
  'sign-out': 'M10 4H5v16h5M10 12h10m-4-4 4 4-4 4',
  tasks: 'M4 8h15m-4-4 4 4-4 4M20 16H5m4-4-4 4 4 4',
  warning: 'M12 4 2.5 20h19zM12 10v4m0 3v.01',
};

/** Return the icon with this name, which is a key of `PATHS`. */
export const icon = (name) =>
  svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] }));
