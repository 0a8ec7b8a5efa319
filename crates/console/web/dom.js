// Builds elements. Text only ever becomes a text node or an attribute's value.

/** @typedef {Node | string | number | false | null | undefined} Leaf */
/** @typedef {Leaf | Leaf[] | (Leaf | Leaf[])[]} Child */

/**
 * Makes an element; an attribute that begins with `on` is a handler.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Record<string, any>} attributes
 * @param {Child[]} children
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) Object.assign(element, {[name]: value});
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...nodes(children));
  return element;
}

/** @param {Child[]} children */
function nodes(children) {
  const shown = children.flat(2).filter(child => child || child === 0);
  return shown.map(child => (child instanceof Node ? child : new Text(String(child))));
}

/**
 * Changes only what differs, so that focus, selection and a screen reader's place outlive a refresh. An element is
 * never taken for one with another `data-key`: a button must not come to mean another object.
 * @param {Node} parent
 * @param {Child[]} children
 */
export function show(parent, ...children) {
  const wanted = nodes(children);
  const keyOf = (/** @type {Node} */ node) => (node instanceof HTMLElement ? node.dataset.key : undefined);
  const keyed = new Map([...parent.childNodes].map(node => [keyOf(node), node]));
  const keys = new Set(wanted.map(keyOf));
  for (const [key, node] of keyed) if (key && !keys.has(key)) node.remove();
  let next = parent.firstChild;
  for (const node of wanted) {
    const old = keyOf(node) ? keyed.get(keyOf(node)) : next && !keyOf(next) ? next : null;
    const kept = old?.nodeName === node.nodeName ? update(old, node) : node;
    if (kept === next) next = next.nextSibling;
    else parent.insertBefore(kept, next);
  }
  while (next) {
    const rest = next;
    next = next.nextSibling;
    rest.remove();
  }
}

/** @param {Node} old @param {Node} node */
function update(old, node) {
  if ((old instanceof HTMLElement && node instanceof HTMLElement) || (old instanceof SVGElement && node instanceof SVGElement)) {
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const {name, value} of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    old.onclick = node.onclick;
    show(old, [...node.childNodes]);
  } else if (old.nodeValue !== node.nodeValue) {
    old.nodeValue = node.nodeValue;
  }
  return old;
}

/** @param {string[]} parts */
export const address = (...parts) => `#/${parts.map(encodeURIComponent).join('/')}`;

/** @param {string} text @param {string[]} parts */
export const link = (text, ...parts) => h('a', {href: address(...parts)}, text);

/** @param {'good' | 'busy' | 'bad' | 'soft'} tone @param {Child} text */
export const toned = (tone, text) => h('span', {class: tone}, text);

/** Stands in for a list without entries. @param {string} text @param {Child} [hint] How it gets some. */
export const empty = (text, hint) => h('div', {class: 'empty'}, h('p', {}, h('strong', {}, text)), h('p', {}, hint));

/**
 * @param {string} name
 * @param {string[]} head
 * @param {{key: string, cells: Child[]}[]} rows
 */
export function table(name, head, rows) {
  if (!rows.length) return empty(`No ${name.toLowerCase()}.`);
  const titles = h('thead', {}, h('tr', {}, head.map(title => h('th', {scope: 'col'}, title))));
  const body = h('tbody', {}, rows.map(row => h('tr', {'data-key': row.key}, row.cells.map((cell, at) => h('td', {'data-title': head[at]}, cell)))));
  return h('div', {class: 'scroll', role: 'group', 'aria-label': name, tabindex: 0}, h('table', {}, titles, body));
}

/** @param {string} name @param {string} present @param {string[]} titles @param {string[]} parts */
export function tabs(name, present, titles, ...parts) {
  const tab = (/** @type {string} */ title) => {
    const word = title.toLowerCase();
    return h('a', {href: address(...parts, word), 'aria-current': word === present && 'page'}, title);
  };
  return h('nav', {'aria-label': name}, titles.map(tab));
}

/**
 * Shows a message. Only a success disappears by itself.
 * @param {string} text
 * @param {'good' | 'busy' | 'bad'} tone
 */
export function notify(text, tone = 'good') {
  const close = tone !== 'good' && h('button', {onclick: () => notice.remove()}, 'Close');
  const notice = h('p', {class: tone}, text, ' ', close);
  document.getElementById('notices')?.replaceChildren(notice);
  if (tone === 'good') setTimeout(() => notice.remove(), 4000);
}

/** @param {unknown} error */
export const reason = error => (error instanceof Error ? error.message : String(error));

/**
 * Asks before a change. With a field, the answer is its text, which is trimmed unless the field has `rows`. That of a
 * checkbox is empty unless it is checked. `null` is no.
 * @param {string} question
 * @param {string} verb
 * @param {{label: string} & Record<string, any>} [field]
 * @returns {Promise<string | null>}
 */
export function ask(question, verb, field) {
  const {label, ...attributes} = field ?? {label: ''};
  const input = h(field?.rows ? 'textarea' : 'input', {required: true, autofocus: true, ...attributes});
  input.value = field?.value ?? '';
  const cancel = h('button', {type: 'button', autofocus: !field, onclick: () => dialog.close()}, 'Back');
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    dialog.close('yes');
  };
  const buttons = h('div', {class: 'bar'}, h('button', {class: 'primary'}, verb), cancel);
  const form = h('form', {class: 'form', onsubmit}, h('h2', {}, question), field && h('label', {}, label, input), buttons);
  const dialog = h('dialog', {'aria-label': question}, form);
  document.body.append(dialog);
  dialog.showModal();
  input.select();
  return new Promise(resolve => {
    dialog.onclose = () => {
      dialog.remove();
      const text = input.matches(':checked') ? 'yes' : field?.rows ? input.value : input.value.trim();
      resolve(dialog.returnValue === 'yes' ? text : null);
    };
  });
}

/** @param {number} count */
export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  return `${Number((count / 1024 ** power).toPrecision(3))} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** Made once: `toLocaleString` makes one for each call, which takes longer than drawing the row. */
const MOMENTS = new Intl.DateTimeFormat([], {dateStyle: 'short', timeStyle: 'medium'});

/** @param {string | number} at */
export function moment(at) {
  const date = new Date(at);
  return Number.isNaN(date.getTime()) ? '' : MOMENTS.format(date);
}

/** Says how long ago a time was, in its largest unit. @param {string | number} at */
export function age(at) {
  const minutes = Math.floor((Date.now() - new Date(at).getTime()) / 60_000);
  if (minutes < 60) return minutes < 1 ? 'just now' : `${minutes} min ago`;
  return minutes < 48 * 60 ? `${Math.floor(minutes / 60)} h ago` : `${Math.floor(minutes / (24 * 60))} days ago`;
}

/** @type {(a: string, b: string) => number} */
export const byText = new Intl.Collator([], {numeric: true}).compare;
