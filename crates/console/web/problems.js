// The open alerts, which the menu and several views show.

import {get} from './api.js';
import {address, h, reason} from './dom.js';

/** @import {Item} from './api.js' */

/** Each request asks all nodes, so alerts do not follow every change. */
const PERIOD_MS = 10_000;

/** `open` is `undefined` until the first response, and while `failure` says why there is none. */
export const problems = {open: /** @type {Item[] | undefined} */ (undefined), failure: ''};
const updates = new EventTarget();

/** @param {Item} alert */
const isUnexpected = alert => !alert.IsExpected;

export async function pollProblems() {
  for (;;) {
    if (document.hidden) await new Promise(seen => document.addEventListener('visibilitychange', seen, {once: true}));
    Object.assign(problems, await get('/skep/alerts').then(all => ({open: all.filter(isUnexpected), failure: ''}), error => ({open: undefined, failure: reason(error)})));
    updates.dispatchEvent(new Event('update'));
    await new Promise(resolve => setTimeout(resolve, PERIOD_MS));
  }
}

/** Draws now and whenever the alerts were fetched. @param {AbortSignal} signal @param {() => void} draw */
export function followProblems(signal, draw) {
  updates.addEventListener('update', draw, {signal});
  draw();
}

/** @param {string} service */
export const isInCrashLoop = service => Boolean(problems.open?.some(one => one.Kind === 'crash-loop' && one.Subject === `service ${service}`));

/** @param {Item[]} alerts @param {boolean} linksToStack */
export function problemCards(alerts, linksToStack) {
  return alerts.map(one => h(
    'article',
    {class: 'card problem', 'data-key': `${one.Kind} ${one.Subject}`},
    h('p', {}, h('strong', {}, one.Title)),
    h('p', {}, one.Cause),
    h('p', {class: 'next'}, linksToStack && one.Stack && h('a', {href: address('stack', one.Stack, 'timeline')}, `See what happened to ${one.Stack}`), h('code', {}, one.Command)),
  ));
}
