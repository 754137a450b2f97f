// Builds DOM elements and updates the page incrementally.
//
// Data from users or nodes becomes a text node or an attribute, never markup. main.js dispatches events by the
// `data-act` attribute, so elements need no handlers. Replacing only the changed elements preserves focus, selection
// and scrolling.

const SVG = 'http://www.w3.org/2000/svg';

/**
 * Create an element. A name such as 'svg:rect' creates an SVG element. Children are elements, strings or nested arrays
 * of them. Null, undefined and false are skipped.
 */
export function h(name, attributes = {}, ...children) {
  const element = name.startsWith('svg:')
    ? document.createElementNS(SVG, name.slice(4))
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) setAttribute(element, key, value);
  element.append(...nodes(children));
  return element;
}

function setAttribute(element, key, value) {
  if (value === null || value === undefined || value === false) return;
  if (/^(on|style$|src)/i.test(key)) throw new Error(`attribute ${key} is not allowed`);
  if (key === 'href' && !String(value).startsWith('#/')) throw new Error('links must point to a view of the console');
  element.setAttribute(key, value === true ? '' : String(value));
}

function nodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child !== null && child !== undefined && child !== false && child !== '')
    .map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/** Replace an element's children, reusing existing children that match. `data-key` identifies siblings. */
export function render(target, ...children) {
  matchChildren(target, nodes(children));
}

function matchChildren(target, fresh) {
  const keyed = new Map();
  for (const child of target.childNodes) if (keyOf(child)) keyed.set(keyOf(child), child);
  let cursor = target.firstChild;
  for (const node of fresh) {
    const old = keyOf(node) ? keyed.get(keyOf(node)) : cursor;
    if (old && matches(old, node)) {
      if (old === cursor) cursor = cursor.nextSibling;
      else target.insertBefore(old, cursor);
      update(old, node);
    } else {
      target.insertBefore(node, cursor);
    }
  }
  while (cursor) {
    const next = cursor.nextSibling;
    cursor.remove();
    cursor = next;
  }
}

const keyOf = (node) => node.dataset?.key ?? '';

const matches = (old, node) => old.nodeName === node.nodeName && keyOf(old) === keyOf(node);

function update(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  if (old.nodeName === 'DETAILS') node.open = old.open; // the user's choice survives a refresh
  for (const { name } of [...old.attributes]) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  // The view manages the content of an element marked `data-own`, such as the log.
  if (!old.hasAttribute('data-own')) matchChildren(old, [...node.childNodes]);
}
