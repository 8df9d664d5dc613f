// Asks before the user leaves a view whose input is not saved.

import { confirmed } from './act.js';

let hasUnsavedInput = () => false;

/** Have the page ask before the current view is left, as long as `check` returns true. */
export const guardInput = (check) => {
  hasUnsavedInput = check;
};

/** Take back a change of the address if input would be lost, and repeat it if the user agrees. Returns whether it did. */
export const holdBack = ({ oldURL, newURL }) => {
  if (!hasUnsavedInput()) return false;
  history.pushState(null, '', oldURL);
  confirmed('Leave without saving? Your changes will be lost.', 'Discard the changes', 'Continue editing').then((leaves) => {
    if (!leaves) return;
    guardInput(() => false);
    location.assign(newURL);
  });
  return true;
};

addEventListener('beforeunload', (event) => {
  if (hasUnsavedInput()) event.preventDefault();
});
