// The panes that stacks, services and containers share: logs, events and settings.

import {get, path, pause, pieces, request, session} from '../api.js';
import {h, moment, reason, show, table, toned} from '../dom.js';
import {follow} from '../live.js';
import {byId, hostOf, servicesOfStack} from '../swarm.js';

/** @import {Item} from '../api.js' */

/** In place of a service's name, which cannot begin with a hyphen. */
export const ALL_SERVICES = '-';
const LINES_FIRST = 500;
const LINES_MAX = 5000;
const LINE_LENGTH_MAX = 16_384;
const FRAME_HEAD = 8;
const ERROR_STREAM = 3;
const EVENTS_MAX = 200;
const HOUR_S = 3600;
// eslint-disable-next-line no-control-regex -- Colours are for terminals.
const ESCAPES = /\x1b\[[0-9;?]*[a-zA-Z]|\r/g;

/**
 * Yields a log's lines in batches. Without a terminal they come in frames, whose first byte no timestamp has.
 * @param {Response} answer @param {(text: string) => void} warn Gets the daemon's report of missing lines.
 */
async function* lines(answer, warn) {
  const decoder = new TextDecoder();
  let [waiting, text] = [new Uint8Array(), ''];
  /** @type {boolean | undefined} */
  let isFramed;
  for await (const piece of pieces(answer)) {
    const all = new Uint8Array(waiting.length + piece.length);
    all.set(waiting);
    all.set(piece, waiting.length);
    isFramed ??= all[0] <= ERROR_STREAM;
    let at = isFramed ? 0 : all.length;
    if (!isFramed) text += decoder.decode(all, {stream: true});
    while (at + FRAME_HEAD <= all.length) {
      const end = at + FRAME_HEAD + new DataView(all.buffer).getUint32(at + 4);
      if (end > all.length) break;
      const content = all.subarray(at + FRAME_HEAD, end);
      if (all[at] === ERROR_STREAM) warn(new TextDecoder().decode(content));
      else text += decoder.decode(content, {stream: true});
      at = end;
    }
    waiting = all.slice(at);
    const whole = text.split('\n');
    text = (whole.pop() ?? '').slice(0, LINE_LENGTH_MAX);
    yield whole;
  }
  if (text) yield [text];
}

/** Splits a text at its first space. @param {string} text */
function splitWord(text) {
  const blank = text.indexOf(' ');
  return [text.slice(0, blank), text.slice(blank + 1)];
}

/**
 * Names the replica that wrote a line, as `2@host`, or in a stack's log as `shop_web.2@host`.
 * @param {string} details @param {Map<string, Item>} nodes @param {Map<string, Item>} [services]
 */
function replicaOf(details, nodes, services) {
  const values = new Map(details.split(',').map(pair => /** @type {[string, string]} */ (pair.split('='))));
  const [slot = '', node = '', id = ''] = ['skep.slot', 'com.docker.swarm.node.id', 'com.docker.swarm.service.id'].map(key => values.get(key));
  const host = hostOf(nodes.get(node)) || node;
  const service = services && (services.get(id)?.Spec.Name ?? values.get('skep.removed-service') ?? id.slice(0, 12));
  const name = [service, slot !== node && slot].filter(Boolean).join('.');
  return name ? `${name}@${host}` : host;
}

/** Writes a time as the value of a `datetime-local` input. @param {number} seconds */
function localTime(seconds) {
  const offsetMs = new Date(seconds * 1000).getTimezoneOffset() * 60_000;
  return new Date(seconds * 1000 - offsetMs).toISOString().slice(0, 'YYYY-MM-DDTHH:MM:SS'.length);
}

/**
 * @param {HTMLElement} pane
 * @param {AbortSignal} signal
 * @param {string} url Of a stack, service or container.
 * @param {number[]} first The first and last time to show at first, in Unix seconds.
 * @param {string} [crashed] The only service of a stack to show, or `ALL_SERVICES`. Only the end of each task's lines is shown then.
 */
export async function logs(pane, signal, url, first = [], crashed) {
  const nodes = url.startsWith('/containers/') ? undefined : byId(await get('/nodes'));
  /** @type {Map<string, Item> | undefined} */
  let services;
  if (url.startsWith('/skep/stacks/')) {
    const known = (services = new Map());
    await follow(signal, async () => (await servicesOfStack(decodeURIComponent(url.split('/')[3]))).forEach(one => known.set(one.ID, one)));
  }
  const box = h('div', {class: 'log', role: 'log', 'aria-live': 'off', 'aria-label': 'Log', tabindex: 0});
  const state = h('span', {class: 'soft', role: 'status'});
  const sift = (/** @type {Element} */ row) => row.toggleAttribute('hidden', !row.lastChild?.textContent?.toLowerCase().includes(search.value.toLowerCase()));
  // Typing filters the lines on the page. Enter searches all that the nodes have of a service.
  const search = h('input', {type: 'search', oninput: () => [...box.children].forEach(sift), onchange: () => nodes && read()});
  const gaps = h('p', {role: 'status'});
  const [since, until] = [0, 1].map(at => h('input', {type: 'datetime-local', step: 1, value: first[at] ? localTime(first[at]) : '', onchange: () => read()}));
  const fields = [h('label', {}, 'Search', search), h('label', {}, 'From', since), h('label', {}, 'To', until)];
  pane.append(h('div', {class: 'bar'}, fields, state), gaps, box);

  const add = (/** @type {string[]} */ batch) => {
    const isAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 40;
    for (const line of batch.slice(-LINES_MAX)) {
      const [time, rest] = splitWord(line);
      const [details, text] = nodes ? splitWord(rest) : ['', rest];
      const replica = nodes && h('span', {class: 'replica'}, replicaOf(details, nodes, services));
      const row = h('div', {}, h('time', {}, moment(time)), replica, h('span', {}, text.slice(0, LINE_LENGTH_MAX).replace(ESCAPES, '')));
      sift(box.appendChild(row));
    }
    while (box.childElementCount > LINES_MAX) box.firstElementChild?.remove();
    if (isAtEnd) box.scrollTop = box.scrollHeight;
  };
  let reading = new AbortController();
  async function read() {
    reading.abort();
    const thisReading = (reading = new AbortController());
    const own = AbortSignal.any([signal, reading.signal]);
    const [from, to] = [since, until].map(input => (input.value ? new Date(input.value).getTime() / 1000 : ''));
    const span = path`&since=${from}&until=${to}&tail=${crashed ? LINES_FIRST : to ? 'all' : from || (nodes && search.value) ? LINES_MAX : LINES_FIRST}&follow=${to ? 0 : 1}`;
    const grep = search.value && `(?i)${search.value.replace(/[\\.+*?()|[\]{}^$]/g, '\\$&')}`;
    const ofService = nodes ? path`&details=1&slots=1&grep=${grep}&history=${from || to || grep ? 1 : 0}` : '';
    while (!own.aborted) {
      try {
        const answer = await request(`/api${url}/logs?stdout=1&stderr=1&timestamps=1${span}${ofService}${crashed && crashed !== ALL_SERVICES ? path`&service=${crashed}` : ''}`, {signal: own});
        box.replaceChildren();
        show(gaps, '');
        show(state, to ? '' : 'live');
        let count = 0;
        const keepsFirst = to && !crashed;
        for await (const batch of lines(answer, text => show(gaps, toned('bad', text)))) {
          add(keepsFirst ? batch.slice(0, LINES_MAX - count) : batch);
          count += batch.length;
          if (count < LINES_MAX) continue;
          if (!keepsFirst) {
            show(state, `only the last ${LINES_MAX} lines: choose a shorter time, or search`);
            continue;
          }
          // The field has whole seconds.
          const next = Math.max(Number(from) + 1, Date.parse(splitWord(batch[LINES_MAX - (count - batch.length) - 1])[0]) / 1000);
          show(state, `only the first ${LINES_MAX} lines `, h('button', {onclick: () => ((since.value = localTime(next)), read())}, 'Later lines'));
          return thisReading.abort();
        }
        return show(state, count ? 'end of the log' : 'end of the log: no lines');
      } catch (error) {
        if (!own.aborted) show(state, `${reason(error)}; trying again`);
        await pause(2000, own);
      }
    }
  }
  read();
}

/** @param {string} id @returns {Promise<Item[]>} */
export async function eventsOfService(id) {
  // The daemon's clock: with the browser's, the answer might wait for a time that has not come there.
  const now = Date.parse((await get('/info')).SystemTime) / 1000;
  const text = await (await request(path`/api/events?since=${now - 24 * HOUR_S}&until=${now}&filters=${JSON.stringify({service: [id]})}`)).text();
  return text.split('\n').filter(Boolean).map(line => JSON.parse(line));
}

/** @param {Item[]} all Oldest first. */
export function eventTable(all) {
  const rows = all.slice(-EVENTS_MAX).reverse().map(event => {
    const details = Object.entries(event.Actor.Attributes).filter(([key]) => !key.startsWith('com.docker.'));
    return {key: `${event.timeNano} ${event.Action}`, cells: [moment(event.timeNano / 1e6), event.Action, details.map(pair => pair.join('=')).join(', ')]};
  });
  return table('Events', ['Time', 'Event', 'Details'], rows);
}

/** @param {HTMLElement} pane @param {string} url */
export async function settings(pane, url, hides = true) {
  const object = await (await request(`/api${url}`, {headers: hides ? {'Skep-Hide': '1'} : {}})).json();
  const button = h('button', {onclick: () => settings(pane, url, !hides)}, hides ? 'Show hidden values' : 'Hide values');
  show(pane, h('div', {class: 'bar'}, session.role === 'change' && button), h('pre', {}, JSON.stringify(object, null, 2)));
}
