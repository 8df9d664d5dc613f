// The step of the wizard that shows the first rows.

import { h } from './dom.js';
import { buildTask, hasStreams, hasTables, listSelected } from './draft.js';
import { Preview } from './preview.js';
import { describeProblem } from './refusals.js';

/** Draw the step, and read the rows. */
export function drawPreviewStep(wizard) {
  const { draft } = wizard;
  const keyOffer = h('div.stack', { hidden: true });
  const onsample = ({ key = [] }) => {
    draft.previewError = '';
    if (key.length > 0 && !hasStreams(draft)) draft.offeredKey = key;
    keyOffer.hidden = draft.offeredKey.length === 0;
    keyOffer.replaceChildren(drawKeyOffer(wizard));
  };
  const preview = new Preview({
    draft,
    tables: listSelected(draft),
    findsStreams: hasStreams(draft),
    showsSinks: !draft.sink.connection,
    offersKey: !hasStreams(draft),
    tenant: wizard.ownTenant,
    buildTrial: (stream) => buildTrial(draft, stream),
    onchange: (isExpression) => (isExpression ? wizard.invalidate() : wizard.update()),
    onsample,
    onfailure: (problem) => {
      draft.previewError = describeProblem(problem);
    },
  });
  const heading = wizard.drawHeading('Check the first rows',
    'This is what the sink will get. Nothing has been written yet.');
  const check = () => preview.checkStreams(
    [...draft.expressions].filter(([, options]) => Object.keys(options).length > 0).map(([stream]) => stream));
  wizard.preview = preview;
  preview.load();
  return wizard.drawForm([heading, preview.streamChoice, preview.expressionForm, preview.content, keyOffer], { check });
}

/** A few rows cannot prove a key, and a wrong one would merge rows. So the user must choose it. */
function drawKeyOffer(wizard) {
  const { offeredKey: key, sink: { options } } = wizard.draft;
  const onchange = ({ target }) => {
    if (target.checked) options.key = key;
    else delete options.key;
    wizard.update();
  };
  const name = key.join(', ');
  return h('label.check', null,
    h('input', { type: 'checkbox', checked: String(options.key) === String(key), onchange }),
    h('span', null, `Update rows by ${name}`,
      h('small', null, `It looks like a key. Choose this only if no two rows ever have the same ${name}.`)));
}

function buildTrial(draft, stream) {
  const task = buildTask(draft, { only: stream });
  if (hasTables(draft) || !stream) return task;
  return { ...task, streams: { '*': { skip: true }, [stream]: { ...task.streams?.[stream], skip: false } } };
}
