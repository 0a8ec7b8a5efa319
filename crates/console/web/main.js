// Logs in, and shows the view that the address names.

import {send, session} from './api.js';
import {address, h, reason, show} from './dom.js';
import {listen, liveUpdates} from './live.js';
import {closeMenu, showBrandAlone, showMenu} from './menu.js';
import {followProblems, pollProblems} from './problems.js';
import {overview} from './views/overview.js';

/**
 * Fills `root`, and keeps it up to date until `signal`; `words` are the rest of the address.
 * @typedef {(root: HTMLElement, signal: AbortSignal, words: string[]) => Promise<void>} View
 */

/** The other views' files are fetched when they are first shown. @type {Map<string, () => Promise<View>>} */
const VIEWS = new Map(Object.entries({
  overview: async () => overview,
  cluster: async () => (await import('./views/cluster.js')).cluster,
  node: async () => (await import('./views/usage.js')).node,
  services: async () => (await import('./views/services.js')).services,
  service: async () => (await import('./views/services.js')).service,
  stack: async () => (await import('./views/stack.js')).stack,
  certificates: async () => (await import('./views/status.js')).certificates,
  alerts: async () => (await import('./views/status.js')).alerts,
  audit: async () => (await import('./views/status.js')).audit,
  identities: async () => (await import('./views/administration.js')).identities,
  webhook: async () => (await import('./views/administration.js')).webhook,
  deploy: async () => (await import('./views/deploy.js')).deploy,
  task: async () => (await import('./views/container.js')).task,
  containers: async () => (await import('./views/container.js')).containers,
  container: async () => (await import('./views/container.js')).container,
  network: async () => (await import('./views/network.js')).network,
  images: async () => (await import('./views/storage.js')).images,
  volumes: async () => (await import('./views/storage.js')).volumes,
  secrets: async () => (await import('./views/storage.js')).secrets,
  configs: async () => (await import('./views/storage.js')).configs,
}));
const SECTIONS = new Map([['node', 'cluster'], ['service', 'services'], ['stack', 'overview'], ['task', 'services'], ['container', 'containers']]);

const main = document.getElementById('view') ?? document.body;
const trouble = h('p', {class: 'bad', role: 'alert'});
let leaving = new AbortController();

/** @param {boolean} takesFocus */
async function navigate(takesFocus) {
  leaving.abort();
  leaving = new AbortController();
  const {signal} = leaving;
  const [name, ...words] = location.hash.split('/').slice(1);
  const chosen = VIEWS.has(name) ? name : 'overview';
  closeMenu();
  followProblems(signal, () => showMenu(SECTIONS.get(chosen) ?? chosen));
  const root = h('div', {'aria-busy': 'true'});
  main.replaceChildren(trouble, root);
  show(trouble);
  try {
    const view = await VIEWS.get(chosen)?.();
    if (!signal.aborted) await view?.(root, signal, words.map(decodeURIComponent));
  } catch (error) {
    const elsewhere = /not a swarm manager/.test(reason(error)) && h('p', {}, h('a', {href: address('containers')}, 'See its containers'));
    root.replaceChildren(h('h1', {}, 'This cannot be shown'), h('p', {class: 'bad'}, reason(error)), elsewhere || '');
    liveUpdates.addEventListener('change', () => navigate(false), {signal});
  }
  root.removeAttribute('aria-busy');
  if (signal.aborted) return;
  document.title = `${root.querySelector('h1')?.textContent} · skep`;
  if (takesFocus && !root.contains(document.activeElement)) main.focus();
}

/** @param {Record<string, string>} proof */
async function logIn(proof) {
  localStorage.setItem('token', (await send('POST', '/session', proof)).token);
}

function askForPassword() {
  const user = h('input', {autocomplete: 'username', autocapitalize: 'none', required: true});
  const password = h('input', {type: 'password', autocomplete: 'current-password', required: true});
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    logIn({user: user.value.trim(), password: password.value}).then(start, error => show(trouble, reason(error)));
  };
  const fields = [h('label', {}, 'Name', user), h('label', {}, 'Password', password)];
  main.replaceChildren(h('form', {class: 'form', onsubmit}, h('h1', {}, 'Log in'), fields, trouble, h('button', {class: 'primary'}, 'Log in')));
  if (sessionStorage.getItem('hasEnded')) show(trouble, 'Your session has ended: it has expired, or your login was changed or removed.');
  sessionStorage.removeItem('hasEnded');
  user.focus();
}

async function start() {
  let refusal = 'Open the link that skep console has printed.';
  if (location.hash.startsWith('#key=')) {
    const key = location.hash.slice('#key='.length);
    history.replaceState(null, '', '/');
    await logIn({key}).catch(error => (refusal = reason(error)));
  }
  Object.assign(session, await send('GET', '/session'));
  if (!session.role) {
    showBrandAlone();
    addEventListener('hashchange', () => location.hash.startsWith('#key=') && location.reload());
    return session.hasUsers ? askForPassword() : show(main, h('h1', {}, 'No session'), h('p', {}, refusal));
  }
  liveUpdates.addEventListener('trouble', event => show(trouble, /** @type {CustomEvent} */ (event).detail));
  addEventListener('hashchange', () => navigate(true));
  pollProblems();
  await navigate(false);
  performance.mark('first view');
  listen();
}

start();
