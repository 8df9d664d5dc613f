// Reads the filter, the computed columns and the masks from the transforms of a task, and writes them back.
//
// A change goes into the step that has the setting, and all other steps and options stay. `lists` are the lists of
// steps that concern one stream, in the order in which they run. New steps go into the last list.

const EXPRESSIONS = ['where', 'compute'];
const HIDING = ['drop', 'mask', 'mask_key'];

const isEmpty = (value) => value === undefined || Object.keys(value).length === 0;
const listFieldSteps = (lists) => lists.flat().filter(({ plugin }) => plugin === 'fields');
const hasOnly = (step, options) => Object.keys(step).every((name) => ['plugin', 'stream', ...options].includes(name));
const findExpressionStep = (lists) => listFieldSteps(lists).find((step) => EXPRESSIONS.some((name) => name in step));

/** Return `{where, compute}` of the first step that has either. Several conditions become one. */
export function readExpressions(lists) {
  const { where = [], compute } = findExpressionStep(lists) ?? {};
  const conditions = [where].flat();
  const joined = conditions.length > 1 ? conditions.map((text) => `(${text})`).join(' AND ') : conditions[0];
  return { ...(joined && { where: joined }), ...(compute && { compute: { ...compute } }) };
}

/** Map each hidden column, by its last name, to where it is hidden: each `step`, the `name` there, and the `rule`. */
function locateRules(lists) {
  let places = new Map();
  for (const step of listFieldSteps(lists)) {
    const dropped = (step.drop ?? []).map((name) => [name, 'drop']);
    for (const [name, rule] of [...Object.entries(step.mask ?? {}), ...dropped]) {
      places.set(name, [...places.get(name) ?? [], { step, name, rule }]);
    }
    const newNames = new Map(Object.entries(step.rename ?? {}));
    places = new Map([...places].map(([name, found]) => [newNames.get(name) ?? name, found]));
  }
  return places;
}

/** Map each hidden column to 'drop', or to the kind of its mask. */
export const readRules = (lists) =>
  new Map([...locateRules(lists)].map(([name, places]) => [name, places.at(-1).rule]));

/** Change the steps so that they have the expressions and the rules that `draft` has for this stream. */
export function writeSteps(lists, draft, stream) {
  const changed = new Set([
    ...writeExpressions(lists, draft.expressions.get(stream) ?? {}),
    ...writeRules(lists, draft.rules.get(stream) ?? new Map()),
  ]);
  for (const step of changed) {
    if (Object.values(step.mask ?? {}).includes('hash')) step.mask_key ??= draft.maskKey;
    else delete step.mask_key;
    for (const name of [...EXPRESSIONS, 'drop', 'mask']) if (isEmpty(step[name])) delete step[name];
    const list = lists.find((steps) => steps.includes(step));
    if (hasOnly(step, [])) list.splice(list.indexOf(step), 1);
  }
}

/** New expressions come first, so that a computed column can be masked or dropped. Returns the changed steps. */
function writeExpressions(lists, wanted) {
  const current = readExpressions(lists);
  const names = EXPRESSIONS.filter((name) => JSON.stringify(current[name]) !== JSON.stringify(wanted[name]));
  if (names.length === 0) return [];
  const found = findExpressionStep(lists);
  const step = found ?? { plugin: 'fields' };
  if (!found) lists.at(-1).unshift(step);
  for (const name of names) step[name] = wanted[name];
  return [step];
}

function writeRules(lists, wanted) {
  const places = locateRules(lists);
  const changed = [];
  for (const column of new Set([...places.keys(), ...wanted.keys()])) {
    const found = places.get(column) ?? [];
    const rule = wanted.get(column);
    if (rule === found.at(-1)?.rule) continue;
    for (const { step, name } of found) {
      step.drop = step.drop?.filter((other) => other !== name);
      delete step.mask?.[name];
      changed.push(step);
    }
    if (!rule) continue;
    const { step, name } = found[0] ?? { step: ensureHidingStep(lists.at(-1)), name: column };
    if (rule === 'drop') step.drop = [...step.drop ?? [], name];
    else step.mask = { ...step.mask, [name]: rule };
    changed.push(step);
  }
  return changed;
}

/** A new rule goes into the last step, where the columns have the names that the preview shows. */
function ensureHidingStep(steps) {
  const last = steps.at(-1);
  if (last?.plugin !== 'fields' || !hasOnly(last, HIDING)) steps.push({ plugin: 'fields' });
  return steps.at(-1);
}
