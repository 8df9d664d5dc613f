// Draws a form from the JSON Schema of a plugin's options. The fields write into a plain object as the user types.
//
//   const fields = drawFields(plugin.options, task.source, { pointer: '/source', onchange: showToml });
//   await storeSecrets(task, mesh.tenant);  // from secrets.js, before the task is sent
//
// Draw the fields once and keep the elements: they hold what was typed.

import { askExactly, postText, taskPath } from './api.js';
import { h } from './dom.js';
import { formatLabel } from './labels.js';
import { findControl } from './refusals.js';
import { TypedSecret, isCredentialName, splitPassword } from './secrets.js';
import { prose } from './show.js';

const SHORT_FORM = 6; // a form with at most this many options shows all of them at once

let lastId = 0;

/** Convert a task, given as an object or as TOML, with the node's help. Resolves to `{toml, task}`. */
export function formatTask(task) {
  return postText('/v1/tasks/format', typeof task === 'string' ? task : JSON.stringify(task));
}

/** Read the definition of a stored task, with its exact numbers. Resolves to `{toml, task}`. */
export async function readDefinition({ id }) {
  return formatTask((await askExactly('GET', taskPath(id))).spec);
}

/**
 * Draw a field for each option. The needed ones come first, and the others are behind "More options".
 * @param {object} schema The JSON Schema of the options.
 * @param {object} values The current options. It is changed in place, and an empty field removes its key.
 * @param {object} [settings]
 * @param {string} [settings.pointer] The JSON pointer of `values` in the task, for `markProblems`.
 * @param {string[]} [settings.first] Options to show at once, besides the required ones and the credentials.
 * @param {string[]} [settings.hidden] Options that get no field.
 * @param {string[]} [settings.secrets] Names of stored secrets, which are offered instead of typing a credential.
 * @param {Function} [settings.onchange] Called after each change of `values`.
 */
export function drawFields(schema, values, settings = {}) {
  const { pointer = '', first, hidden = [], secrets = [], onchange = () => {} } = settings;
  const { properties = {}, required = [] } = schema;
  const definitions = settings.definitions ?? schema.$defs ?? {};
  const names = Object.keys(properties).filter((name) => !hidden.includes(name));
  const isShort = !first && names.length <= SHORT_FORM;
  const isNeeded = (name) => isShort || name in values || (!first && takesOnlySecret(properties[name]));
  const needed = new Set([...required, ...(first ?? []), ...names.filter(isNeeded)]);
  const drawGroup = (group) => group.length > 0 && h('div.fields', null, group.map((name) => drawOption({
    name,
    label: chooseLabel(name, properties[name]),
    schema: properties[name],
    pointer: `${pointer}/${name}`,
    required: required.includes(name) && !settings.optional,
    siblings: properties,
    values,
    definitions,
    secrets,
    onchange,
  })));
  const rest = names.filter((name) => !needed.has(name));
  return h('div.stack', null,
    drawGroup([...needed].filter((name) => names.includes(name))),
    rest.length > 0 && h('details.more', null, h('summary', null, 'More options'), drawGroup(rest)));
}

/** Draw a control with its label and its help text. */
export function drawField(label, control, help, ...extras) {
  control.id = `field-${++lastId}`;
  if (help) control.setAttribute('aria-describedby', `${control.id}-help`);
  return h('div.field', null,
    h('label', { for: control.id, class: control.required && 'required' }, label),
    control,
    extras,
    help && h('small.quiet', { id: `${control.id}-help` }, prose(help)));
}

/** Draw a `select`. `choices`: pairs of value and label. */
export function drawSelect(choices, chosen, choose, attributes = {}) {
  const options = choices.map(([value, label]) => h('option', { selected: value === chosen }, label));
  return h('select', { ...attributes, onchange: ({ target }) => choose(choices[target.selectedIndex][0]) }, options);
}

const listVariants = (schema) => [schema, ...(schema.anyOf ?? [])];
const listTypes = (schema) => listVariants(schema).flatMap((variant) => variant.type ?? []);
const takesSecret = (schema) => listVariants(schema).some((variant) => variant.properties?.secret);
const takesOnlySecret = (schema) => takesSecret(schema) && !listTypes(schema).includes('string');
const isTable = (value) => value?.constructor === Object;

/** A `title` in lower case names a type, such as "duration", and not the option. */
const chooseLabel = (name, { title = '' }) => (/^[A-Z]/.test(title) ? title : formatLabel(name));

function setValue({ values, name, onchange }, value) {
  if (value === undefined) delete values[name];
  else values[name] = value;
  onchange();
}

function drawOption(option) {
  const { schema, name, values, definitions } = option;
  const reference = listVariants(schema).find((variant) => variant.$ref)?.$ref;
  const target = reference && definitions[reference.split('/').pop()];
  const types = listTypes(schema).filter((type) => type !== 'null');
  if (target?.properties && !Array.isArray(values[name])) return drawNestedOptions(option, target);
  if (target?.enum) return drawChoice({ ...option, schema: { ...schema, ...target } });
  if (takesOnlySecret(schema) || (takesSecret(schema) && (isCredentialName(name) || values[name]?.secret))) {
    return drawSecret(option);
  }
  const hasChoices = listVariants(schema).some((variant) => variant.enum || variant.type === 'boolean');
  if (hasChoices && (schema.enum || types.every((type) => type === 'boolean'))) return drawChoice(option);
  return types.join() === 'object' ? drawPairs(option) : drawText(option);
}

function drawNestedOptions(option, schema) {
  const values = option.values[option.name] ?? {};
  const onchange = () => setValue(option, Object.keys(values).length ? values : undefined);
  const { pointer, definitions, secrets, required } = option;
  const details = h('details.nested', { open: required || option.name in option.values },
    h('summary', null, option.label),
    h('p.quiet', null, prose(option.schema.description ?? schema.description ?? '')));
  const drawContent = () => details.append(
    drawFields(schema, values, { pointer, definitions, secrets, onchange, optional: !required }));
  if (details.open) drawContent();
  else details.addEventListener('toggle', drawContent, { once: true }); // a schema may refer to itself
  return details;
}

function drawChoice(option) {
  const { schema, name, values, pointer, required } = option;
  const describe = (value) => ({ true: 'Yes', false: 'No' })[value] ?? String(value).replaceAll('_', ' ');
  const allowed =
    listVariants(schema).flatMap(({ type, enum: words }) => words ?? (type === 'boolean' ? [true, false] : []));
  const unset = (schema.default ?? '') === '' ? '' : `${describe(schema.default)} (default)`;
  const choices = [[undefined, unset], ...allowed.map((value) => [value, describe(value)])];
  const attributes = { 'data-pointer': pointer, required };
  const select = drawSelect(choices, values[name], (value) => setValue(option, value), attributes);
  return drawField(option.label, select, schema.description);
}

function typeSecret(current, label, text) {
  if (!text) return undefined;
  return current instanceof TypedSecret ? Object.assign(current, { value: text }) : new TypedSecret(label, text);
}

function drawSecret(option) {
  const { schema, name, values, pointer, secrets, required } = option;
  const before = values[name];
  const input = h('input', {
    type: 'password',
    autocomplete: 'new-password',
    'data-pointer': pointer,
    required: required && !before,
    placeholder: before && 'Hidden. Type to replace it.',
    oninput: () => commit(input.value),
  });
  const commit = (text) => setValue(option, typeSecret(values[name], pointer, text) ?? (before?.secret && before));
  input.addEventListener('paste', (event) => {
    const text = event.clipboardData.getData('text');
    if (!text.trim().includes('\n')) return;
    event.preventDefault(); // the field would drop the line ends, which a PEM key needs
    input.value = text;
    commit(text);
  });
  const useStored = (secret) => {
    input.value = '';
    input.disabled = Boolean(secret);
    setValue(option, secret && { secret });
  };
  const choices = [[undefined, 'Or use a stored secret…'], ...secrets.map((secret) => [secret, secret])];
  const label = `Stored secret for ${option.label}`;
  const stored = secrets.length > 0 && drawSelect(choices, before?.secret, useStored, { 'aria-label': label });
  const help = `${schema.description ?? ''} Stored as a secret, and never shown again.`;
  return drawField(option.label, input, help, stored);
}

function drawText(option) {
  const { schema, name, values, pointer, required } = option;
  const commit = () => {
    const { url, password } = splitPassword(input.value);
    const hasPlace = takesSecret(schema) || takesSecret(option.siblings.password ?? {});
    input.setCustomValidity(password && !hasPlace ? 'Remove the password from this URL, and use a connection.' : '');
    if (password && hasPlace) hidePassword(option, input, url, password);
    else setValue(option, parseText(url, schema));
  };
  const input = h(name === 'query' ? 'textarea' : 'input', {
    'data-pointer': pointer,
    required,
    spellcheck: 'false',
    autocomplete: 'off',
    value: formatValue(values[name]),
    placeholder: describePlaceholder(schema),
    onchange: commit,
    oninput: ({ inputType }) => {
      const mayHoldPartOfPassword = input.value.includes('://') && inputType !== 'insertFromPaste';
      if (!mayHoldPartOfPassword) commit();
    },
  });
  const isList = listTypes(schema).includes('array') && !isTable(schema.examples?.[0]?.[0]);
  return drawField(option.label, input, `${schema.description ?? ''}${isList ? ' Separate several by commas.' : ''}`);
}

/** Move the password of a URL to the option `password`, or else make the whole URL a secret. */
function hidePassword(option, input, url, password) {
  const { values, pointer, siblings } = option;
  if (!takesSecret(siblings.password ?? {})) {
    input.type = 'password';
    setValue(option, typeSecret(values[option.name], pointer, input.value));
    return;
  }
  const passwordPointer = pointer.replace(/[^/]*$/, 'password');
  const passwordInput = input.form && findControl(input.form, passwordPointer);
  if (passwordInput) passwordInput.value = password;
  values.password = typeSecret(values.password, passwordPointer, password);
  input.value = url;
  setValue(option, url);
}

function describePlaceholder({ default: preset, examples = [] }) {
  if (formatValue(preset) && !isTable(preset)) return formatValue(preset);
  return examples.length > 0 && `e.g. ${formatValue(examples[0])}`;
}

function formatValue(value) {
  if (value === undefined || value === null) return '';
  const isWord = (item) => typeof item === 'string' && item !== '' && !item.includes(',');
  if (Array.isArray(value) && value.every(isWord)) return value.join(', ');
  return typeof value === 'string' ? value : JSON.stringify(value);
}

/** Convert typed text to the type of the option. Text that does not fit stays text, and the node explains why. */
function parseText(text, schema) {
  const types = listTypes(schema).filter((type) => type !== 'null');
  if (text === '') return undefined;
  if (types.includes('string') && types.every((type) => type === 'string' || type === 'object')) return text;
  if (!types.includes('array') || text.startsWith('[')) return parseJson(text);
  if (types.includes('string') && !text.includes(',')) return text;
  const items = listVariants(schema).find((variant) => variant.items)?.items ?? {};
  return text.split(',').map((item) => parseText(item.trim(), items)).filter((item) => item !== undefined);
}

function parseJson(text) {
  try {
    const value = JSON.parse(text);
    const losesDigits = typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER;
    return losesDigits ? text : value;
  } catch {
    return text;
  }
}

/** Draw a table of names and values, such as HTTP headers. There is always an empty row to type into. */
function drawPairs(option) {
  const { schema, name, values, pointer } = option;
  const pairs = Object.entries(values[name] ?? {}).map(([key, value]) => ({ key, value }));
  const rows = h('div.pairs');
  const commit = () => {
    const filled = pairs.filter(({ key, value }) => key && value !== undefined);
    setValue(option, filled.length ? Object.fromEntries(filled.map(({ key, value }) => [key, value])) : undefined);
    if (pairs.at(-1).key) addEmptyRow();
  };
  const addEmptyRow = () => {
    pairs.push({ key: '' });
    rows.append(...drawPair(option, pairs.at(-1), commit));
  };
  rows.append(...pairs.flatMap((pair) => drawPair(option, pair, commit)));
  addEmptyRow();
  return h('fieldset.field', { 'data-pointer': pointer },
    h('legend', null, option.label),
    rows,
    schema.description && h('small.quiet', null, prose(schema.description)));
}

function drawPair({ schema, label, pointer }, pair, commit) {
  const valueSchema = listVariants(schema).find((variant) => variant.additionalProperties)?.additionalProperties ?? {};
  const mayBeSecret = takesSecret(valueSchema) || valueSchema.title === 'any value';
  const isSecret = () => mayBeSecret && (isCredentialName(pair.key) || Boolean(splitPassword(value.value).password));
  const isStored = pair.value instanceof TypedSecret || Boolean(pair.value?.secret);
  const [exampleKey, exampleValue] = Object.entries(schema.examples?.[0] ?? {})[0] ?? ['Name', 'Value'];
  const oninput = () => {
    pair.key = key.value.trim();
    value.type = isSecret() ? 'password' : 'text';
    if (isSecret() && value.value) pair.value = typeSecret(pair.value, `${pointer}/${pair.key}`, value.value);
    else if (value.value || !isStored) pair.value = parseText(value.value, valueSchema);
    commit();
  };
  const key = h('input', { 'aria-label': `${label}: name`, placeholder: exampleKey, value: pair.key, oninput });
  const value = h('input', {
    'aria-label': `${label}: value`,
    autocomplete: 'off',
    placeholder: isStored ? 'Hidden. Type to replace it.' : formatValue(exampleValue?.secret ? 'Value' : exampleValue),
    value: isStored ? '' : formatValue(pair.value),
    oninput,
  });
  return [key, value];
}
