// The navigation: a sidebar, which a narrow screen shows on request.

import {isAdministrator, send, session} from './api.js';
import {address, h, show} from './dom.js';
import {problems} from './problems.js';

/** @type {[string, string[]][]} */
const GROUPS = [
  ['Apps', ['Overview', 'Alerts', 'Services', 'Deploy']],
  ['Servers', ['Cluster', 'Containers', 'Network']],
  ['Data', ['Images', 'Volumes', 'Secrets', 'Configs', 'Certificates']],
  ['Administration', ['Identities', 'Webhook', 'Audit']],
];
const top = document.getElementById('top') ?? document.body;

/** @param {string} title */
function isAllowed(title) {
  if (['Identities', 'Webhook', 'Audit'].includes(title)) return isAdministrator();
  return title === 'Deploy' ? session.role === 'change' : title !== 'Network' || !session.isLimited;
}

const brand = () => h('a', {class: 'brand', href: address('overview')}, h('img', {src: '/icon.svg', alt: '', width: 22, height: 22}), 'skep');

export const showBrandAlone = () => show(top, h('div', {class: 'strip'}, brand()));

/** @param {string} present The name of the view. */
export function showMenu(present) {
  const count = problems.open?.length ?? 0;
  const badge = () => count > 0 && h('span', {class: 'badge', 'aria-hidden': 'true'}, count);
  const entry = (/** @type {string} */ title) =>
    h('a', {href: address(title.toLowerCase()), 'aria-current': title.toLowerCase() === present && 'page'}, title, title === 'Alerts' && badge());
  const groups = GROUPS.filter(([, titles]) => titles.some(isAllowed)).map(([name, titles]) =>
    h('div', {role: 'group', 'aria-label': name}, h('span', {class: 'group', 'aria-hidden': 'true'}, name), titles.filter(isAllowed).map(entry)));
  const toggle = () => (top.classList.toggle('open'), showMenu(present));
  const logOut = () => send('DELETE', '/session').finally(() => location.reload());
  const who = h('div', {class: 'who'}, h('span', {class: 'soft'}, `${session.user} (${session.identityRole ?? session.role})`), h('button', {onclick: logOut}, 'Log out'));
  show(
    top,
    h('div', {class: 'strip'}, brand(), h('button', {class: 'opener', onclick: toggle, 'aria-expanded': `${top.classList.contains('open')}`}, 'Menu', badge())),
    h('nav', {'aria-label': 'Main'}, groups),
    session.hasUsers && who,
  );
}

export const closeMenu = () => top.classList.remove('open');
