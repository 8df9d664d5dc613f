// The step of the wizard that shows the first rows.

import { buildTask, hasStreams, hasTables, listSelected } from './draft.js';
import { Preview } from './preview.js';

/** Draw the preview, and read the rows for it. */
export function drawPreviewStep(wizard) {
  const { draft } = wizard;
  const preview = new Preview({
    draft,
    tables: listSelected(draft),
    findsStreams: hasStreams(draft),
    showsSinks: !draft.sink.connection,
    tenant: wizard.ownTenant,
    buildTrial: (stream) => buildTrial(draft, stream),
    onchange: (isExpression) => (isExpression ? wizard.invalidate() : wizard.update()),
  });
  const heading = wizard.drawHeading('Check the first rows',
    'This is what the sink will get. Nothing has been written yet.');
  const check = () => preview.checkStreams(
    [...draft.expressions].filter(([, options]) => Object.keys(options).length > 0).map(([stream]) => stream));
  preview.load();
  return wizard.drawForm([heading, preview.streamChoice, preview.expressionForm, preview.content], { check });
}

function buildTrial(draft, stream) {
  const task = buildTask(draft, { only: stream });
  if (hasTables(draft) || !stream) return task;
  return { ...task, streams: { '*': { skip: true }, [stream]: { ...task.streams?.[stream], skip: false } } };
}
