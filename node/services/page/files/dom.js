// Builds elements, and changes what is shown into what should be. Text is always text: nothing here reads HTML.

const HANDLERS = ['onclick', 'onchange', 'oninput', 'onsubmit', 'onkeydown', 'onpointermove', 'onpointerleave'];
const PROPERTIES = [...HANDLERS, 'checked', 'value', 'disabled'];

const isPresent = (value) => value !== null && value !== undefined && value !== false;

const flatten = (children) => children.flat(Infinity).filter(isPresent);

const fill = (node, props, children) => {
  node.append(...flatten(children));
  for (const [name, value] of Object.entries(props ?? {})) {
    if (PROPERTIES.includes(name)) node[name] = value;
    else if (isPresent(value)) node.setAttribute(name, value === true ? '' : value);
  }
  return node;
};

/** `h('p.note', {title: 'x'}, 'text', other)`; the second argument may be null. */
export const h = (tag, props, ...children) => {
  const [name, ...classes] = tag.split('.');
  const node = document.createElement(name);
  if (classes.length) node.className = classes.join(' ');
  return fill(node, props, children);
};

/** Build an SVG element, as `h` does for HTML. */
export const svg = (name, props, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', name), props, children);

const isSameKind = (old, next) =>
  old.nodeName === next.nodeName && (old.dataset?.key ?? '') === (next.dataset?.key ?? '');

/** Give `parent` these children. Elements that stay keep their focus, their selection and what was typed. */
export const patch = (parent, children) => {
  const next = flatten(children);
  next.forEach((child, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(child);
    else if (old === child) return;
    else if (typeof child === 'string') {
      if (old.nodeType !== Node.TEXT_NODE) old.replaceWith(child);
      else if (old.data !== child) old.data = child;
    } else if (!isSameKind(old, child)) old.replaceWith(child);
    else if (old.nodeType === Node.TEXT_NODE) {
      if (old.data !== child.data) old.data = child.data;
    } else update(old, child);
  });
  while (parent.childNodes.length > next.length) parent.lastChild.remove();
};

const update = (old, next) => {
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name) && !(name === 'open' && old.nodeName === 'DETAILS')) old.removeAttribute(name);
  }
  for (const name of next.getAttributeNames()) {
    if (old.getAttribute(name) !== next.getAttribute(name)) old.setAttribute(name, next.getAttribute(name));
  }
  for (const name of HANDLERS) old[name] = next[name];
  if (old.type === 'checkbox') old.checked = next.checked;
  if (old.type === 'search' && old !== document.activeElement) old.value = next.value;
  if (old.nodeName !== 'TEXTAREA') patch(old, [...next.childNodes]);
};

const MAX_PRESS_MS = 1500; // a list of choices that opens takes the release for itself
let release = Promise.resolve();

addEventListener('pointerdown', () => {
  release = new Promise((resolve) => {
    addEventListener('pointerup', () => setTimeout(resolve), { once: true, capture: true });
    setTimeout(resolve, MAX_PRESS_MS);
  });
}, { capture: true });

/** Resolves when no click is under way. A click is lost if its element is moved or replaced before the release. */
export const waitForClick = () => release;
