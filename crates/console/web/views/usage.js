// The past usage of a service, stack or node, as plots with a choice of their span.

import {get, path, pause} from '../api.js';
import {bytes, h, reason, show} from '../dom.js';
import {hostOf} from '../swarm.js';
import {plots} from './plots.js';

/** @import {Item} from '../api.js' */
/** @import {Mark} from './plots.js' */

const HOUR_S = 3600;
const REFRESH_MS = 60_000;
/** A new app should not have empty plots for two minutes. */
const FIRST_PERIOD_POLL_MS = 5000;
const SPANS = new Map([['1 hour', HOUR_S], ['24 hours', 24 * HOUR_S], ['14 days', 14 * 24 * HOUR_S]]);

/**
 * A plot, whose `lines` take a period of the API and its length in seconds.
 * @typedef {{title: string, format: (value: number) => string, second?: string, lines: (period: Item, step: number) => number[]}} Kind
 */

/** @param {number} value */
const rounded = value => `${value < 100 ? Number(value.toPrecision(2)) : Math.round(value)}`;

/** @type {Record<string, Kind>} */
export const KINDS = {
  processors: {title: 'Processors', format: rounded, lines: period => [period.Processors]},
  memory: {title: 'Memory', format: bytes, lines: period => [period.MemoryBytes]},
  disk: {title: 'Disk', format: bytes, lines: period => [period.DiskBytes]},
  starts: {title: 'Task starts', format: rounded, lines: period => [period.TaskStarts]},
  requests: {title: 'HTTPS requests per second', format: rounded, second: 'failed', lines: (period, step) => [period.Requests / step, period.Errors / step]},
  responses: {title: 'Response time', format: value => `${rounded(value)} ms`, lines: period => [period.Requests ? period.ResponseSeconds * 1000 : NaN]},
};

/**
 * Plots the usage at `url`. `addLive` takes newer periods, each of one second, for the last hour's plots.
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal
 * @param {string} url Of a service, stack or node.
 * @param {Kind[]} kinds
 * @param {(from: number, to: number) => void} [choose] Gets the period of a click, in Unix seconds.
 */
export async function usagePlots(parent, signal, url, kinds, choose) {
  const [choices, gaps, cards] = [h('div', {class: 'bar', role: 'group', 'aria-label': 'Span of the plots'}), h('p', {class: 'bad', role: 'status'}), h('div', {class: 'cards'})];
  parent.append(choices, gaps, cards);
  const legend = url.startsWith('/skep/stacks/') ? 'Dashed lines mark releases, and red ones problems. ' : '';
  const hint = choose && h('span', {class: 'soft'}, `${legend}Click a plot for the logs of that moment.`);
  let span = HOUR_S;
  /** @type {Item} */
  let past = {StepSeconds: 60, Periods: []};
  /** @type {Item[]} */
  let live = [];
  /** @type {Mark[]} */
  let marks = [];
  const chooseAround = (/** @type {number} */ at) => {
    const from = at - (at % past.StepSeconds);
    choose?.(Math.round(from), Math.round(from) + 2 * past.StepSeconds);
  };
  const drawAll = await plots(cards, signal, kinds, choose && chooseAround, () => marks);

  function draw() {
    const step = past.StepSeconds;
    /** @type {{at: number, period?: Item, step: number}[]} */
    const points = [];
    for (const period of past.Periods) {
      const last = points.at(-1);
      if (last && period.Start > last.at + step) points.push({at: last.at + step, step});
      points.push({at: period.Start, period, step});
    }
    const end = (points.at(-1)?.at ?? 0) + step;
    // The longer spans are drawn whole, however young the service is.
    if ((span > HOUR_S || (points.length === 1 && !live.length)) && points[0]?.at > end - span) points.unshift({at: end - span, step});
    if (span === HOUR_S && points.length && live[0]?.Start > end + step) points.push({at: end, step});
    if (span === HOUR_S) points.push(...live.filter(period => period.Start >= end).map(period => ({at: period.Start, period, step: 1})));
    // A mark is often newer than the last period.
    const latest = marks.at(-1)?.at ?? 0;
    if (points.length && latest > points[points.length - 1].at) points.push({at: latest + 1, step});
    const line = (/** @type {Kind} */ kind, /** @type {number} */ index) =>
      points.map(point => (point.period ? kind.lines(point.period, point.step)[index] : NaN)).map(value => (Number.isFinite(value) ? value : null));
    drawAll(points.map(point => point.at), kinds.map(kind => (kind.second ? [line(kind, 0), line(kind, 1)] : [line(kind, 0)])));
  }
  async function load() {
    const asked = span;
    const button = (/** @type {[string, number]} */ [title, seconds]) =>
      h('button', {'aria-pressed': `${seconds === span}`, onclick: () => ((span = seconds), load())}, title);
    show(choices, [...SPANS].map(button), hint);
    try {
      const now = Date.parse((await get('/info')).SystemTime) / 1000;
      const found = await get(url + path`/usage?since=${Math.floor(now - asked)}`);
      if (asked !== span) return;
      past = found;
      show(gaps, found.Warnings.length > 0 && `The plots are incomplete: ${found.Warnings.join('; ')}`);
      draw();
    } catch (error) {
      show(gaps, `The past cannot be shown: ${reason(error)}`);
    }
  }
  (async () => {
    for (; !signal.aborted; await pause(past.Periods.length ? REFRESH_MS : FIRST_PERIOD_POLL_MS, signal)) await load();
  })();
  return {
    addLive: (/** @type {Item[]} */ periods) => ((live = periods), draw()),
    mark: (/** @type {Mark[]} */ all) => ((marks = all), draw()),
  };
}

/** @type {import('../main.js').View} */
export async function node(root, signal, [id]) {
  root.append(h('h1', {}, `Node ${hostOf(await get(path`/nodes/${id}`))}`));
  const {processors, memory, disk, starts, requests, responses} = KINDS;
  await usagePlots(root, signal, path`/nodes/${id}`, [processors, memory, disk, starts, requests, responses]);
}
