// A container's terminal and files.

import {action, path, pieces, request, send} from '../api.js';
import {h, notify, reason, show} from '../dom.js';
import {style} from './plots.js';

const BLOCK = 512;

/** Gives the page's nonce to the style sheets that `work` makes; the terminal has no option for that. @param {() => void} work */
function withNonce(work) {
  const [{nonce}, create] = [document.scripts[0], document.createElement.bind(document)];
  Object.assign(document, {createElement: (/** @type {string} */ tag) => Object.assign(create(tag), tag === 'style' && {nonce})});
  try {
    work();
  } finally {
    Reflect.deleteProperty(document, 'createElement');
  }
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id */
export async function terminal(pane, signal, id) {
  const [{Terminal}, {FitAddon}] = await Promise.all([import('../vendor/xterm.js'), import('../vendor/xterm-fit.js'), style('/vendor/xterm.css')]);
  const answer = await request(path`/terminal/${id}`, {method: 'POST', signal});
  const [keyboard, exec] = ['Skep-Keyboard', 'Skep-Exec'].map(name => answer.headers.get(name));
  const [box, state] = [h('div', {class: 'terminal-box'}), h('p', {class: 'soft', role: 'status'}, 'Shift+Tab leaves the terminal.')];
  pane.append(box, state);
  const screen = new Terminal({screenReaderMode: true, fontFamily: 'ui-monospace, monospace', fontSize: 14});
  const fit = new FitAddon();
  screen.loadAddon(fit);
  withNonce(() => screen.open(box));
  screen.attachCustomKeyEventHandler(event => !(event.key === 'Tab' && event.shiftKey));
  const tell = (/** @type {unknown} */ error) => show(state, reason(error));
  screen.onResize(({rows, cols}) => send('POST', path`/api/exec/${exec}/resize?h=${rows}&w=${cols}`).catch(tell));
  const sizes = new ResizeObserver(() => fit.fit());
  sizes.observe(box);
  signal.addEventListener('abort', () => (sizes.disconnect(), screen.dispose()));

  // One request at a time keeps the keys in order.
  let [typed, sending] = ['', Promise.resolve()];
  screen.onData(keys => {
    typed += keys;
    sending = sending.then(async () => {
      const body = typed;
      typed = '';
      if (body) await request(path`/keys/${keyboard}`, {method: 'POST', body}).catch(tell);
    });
  });
  screen.focus();
  const copy = async () => {
    for await (const piece of pieces(answer)) await new Promise(written => screen.write(piece, () => written(null)));
    show(state, 'The shell has ended. ', h('button', {onclick: () => location.reload()}, 'Open another'));
  };
  copy().catch(tell);
}

/** Returns the content of a tar's first entry if that is a file. @param {Blob} tar */
async function firstFile(tar) {
  for (let at = 0; at < tar.size; ) {
    const head = new TextDecoder('latin1').decode(await tar.slice(at, at + BLOCK).arrayBuffer());
    const [kind, size] = [head[156], parseInt(head.slice(124, 136), 8)];
    at += BLOCK;
    if (kind === '0' && size >= 0) return tar.slice(at, at + size);
    // Long names and attributes come before their entry.
    if (!'xLK'.includes(kind)) break;
    at += Math.ceil(size / BLOCK) * BLOCK;
  }
  return null;
}

/** @param {HTMLElement} pane @param {string} id */
export async function files(pane, id) {
  const [source, directory] = [h('input', {value: '/etc/hosts'}), h('input', {value: '/tmp'})];
  const chosen = h('input', {type: 'file', multiple: true});
  const download = action('Download', 'from the container', async () => {
    notify(`Reading ${source.value}…`);
    const tar = await (await request(path`/api/containers/${id}/archive?path=${source.value}`)).blob();
    const [file, name] = [await firstFile(tar), source.value.split('/').findLast(Boolean) ?? 'root'];
    const href = URL.createObjectURL(new Blob([file ?? tar], {type: 'application/octet-stream'}));
    h('a', {href, download: file ? name : `${name}.tar`}).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
    return `${source.value} is downloaded.`;
  });
  const upload = action('Upload', 'into the container', async () => {
    const all = [...(chosen.files ?? [])];
    if (!all.length) throw new Error('Choose a file first.');
    for (const body of all) {
      notify(`Sending ${body.name}…`);
      await request(path`/upload/${id}?path=${directory.value}&name=${body.name}`, {method: 'PUT', body});
    }
    return `${all.map(file => file.name).join(', ')} is now in ${directory.value}.`;
  });
  pane.append(
    h('h2', {}, 'Out'),
    h('div', {class: 'bar'}, h('label', {}, 'File or directory', source), download),
    h('h2', {}, 'In'),
    h('div', {class: 'bar'}, h('label', {}, 'Files', chosen), h('label', {}, 'To directory', directory), upload),
    h('p', {class: 'soft'}, 'A directory is downloaded as a tar archive. A file of the same name is replaced.'),
  );
}
