// What has happened to a stack, newest first.

import {get, path, pause} from '../api.js';
import {address, empty, h, link, moment, reason, show} from '../dom.js';
import {ALL_SERVICES} from './panes.js';

/** @import {Item} from '../api.js' */
/** @import {Child} from '../dom.js' */

/** Alerts and changes reach the timeline without a change of the swarm's state, so it is polled. */
const PERIOD_MS = 3000;
const EVENTS_SHOWN_MAX = 500;
/** An alert is sent up to a minute after its cause. */
const [BEFORE_S, AFTER_S] = [180, 120];
/** The clocks of the nodes may differ by this much. */
const MARGIN_S = 3;
const DAYS = new Intl.DateTimeFormat([], {weekday: 'long', day: 'numeric', month: 'long'});
const TIMES = new Intl.DateTimeFormat([], {timeStyle: 'medium'});

/**
 * Fills `place` with what `draw` makes of the events, until `signal`. Returns a function that draws them again.
 * @param {AbortSignal} signal @param {string} name @param {HTMLElement} place @param {(events: Item[]) => Child[]} draw
 */
export function followEvents(signal, name, place, draw) {
  /** @type {Item[] | undefined} */
  let events;
  let warning = '';
  const redraw = () => show(place, h('p', {class: 'bad'}, warning), ...(events && (events.length || !warning) ? draw(events) : []));
  (async () => {
    for (; !signal.aborted; await pause(PERIOD_MS, signal)) {
      if (document.hidden) continue;
      try {
        const found = await get(path`/skep/stacks/${name}/events`);
        events = found.Events;
        warning = found.Warnings.length ? `Events may be missing: ${found.Warnings.join('; ')}` : '';
      } catch (error) {
        warning = `The timeline cannot be read: ${reason(error)}`;
      }
      if (!signal.aborted) redraw();
    }
  })();
  return redraw;
}

/**
 * A busy log has more lines than the page holds. So that of a problem ends with it, and that of another event begins with it.
 * @param {string} name @param {number} at In Unix seconds. @param {boolean} isProblem @param {string} [service] The only one to show.
 */
function logsAround(name, at, isProblem, service = ALL_SERVICES) {
  const second = Math.floor(at);
  const span = isProblem ? [second - BEFORE_S, second + MARGIN_S, service] : [second - MARGIN_S, second + AFTER_S];
  return ['stack', name, 'logs', ...span.map(String)];
}

/** @param {string} name @param {Item[]} events Oldest first. @param {number} [chosen] A time whose events stand out. */
export function eventList(name, events, chosen = NaN) {
  if (!events.length) return empty('Nothing has happened yet.', 'Releases, crashes, alerts, reboots, backups and changes stay here for 14 days.');
  const entry = (/** @type {Item} */ one) => {
    const at = Date.parse(one.Time);
    const isChosen = at / 1000 >= chosen - BEFORE_S && at / 1000 <= chosen + AFTER_S;
    return h(
      'li',
      {class: `${one.IsProblem ? 'hurts' : ''} ${isChosen ? 'chosen' : ''}`, 'data-key': `${one.Time} ${one.Message}`},
      h('time', {datetime: one.Time}, TIMES.format(at)),
      h('span', {class: `kind ${one.IsProblem ? 'bad' : 'soft'}`}, one.Kind),
      h('span', {class: 'what'}, one.Message),
      h('a', {href: address(...logsAround(name, at / 1000, one.IsProblem, one.Kind === 'crash' ? one.Service : undefined)), 'aria-label': `Logs of ${moment(at)}`}, 'Logs'),
    );
  };
  const days = [...Map.groupBy(events.toReversed(), one => DAYS.format(Date.parse(one.Time)))];
  return h('div', {class: 'timeline'}, days.map(([day, ofDay]) => h('div', {'data-key': day}, h('p', {class: 'day'}, day), h('ol', {}, ofDay.map(entry)))));
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name @param {number} chosen The time of an alert, or NaN. */
export function timeline(pane, signal, name, chosen) {
  const onlyProblems = h('input', {type: 'checkbox', onchange: () => redraw()});
  const place = h('div');
  const ofAlert = chosen > 0 && link(`Logs before the alert of ${moment(chosen * 1000)}`, ...logsAround(name, chosen, true));
  pane.append(h('div', {class: 'bar apart'}, h('label', {}, onlyProblems, 'Only problems'), ofAlert), place);
  const redraw = followEvents(signal, name, place, all => {
    const events = all.filter(one => one.IsProblem || !onlyProblems.checked);
    const list = events.length || !all.length ? eventList(name, events.slice(-EVENTS_SHOWN_MAX), chosen) : empty('No problems in the last 14 days.');
    return [list, h('p', {class: 'soft'}, events.length > EVENTS_SHOWN_MAX && `skep stack events ${name} has the earlier ones.`)];
  });
}
