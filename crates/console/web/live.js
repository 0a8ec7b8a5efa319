// Keeps a view up to date: by the daemon's stream of changes, and by asking for the load.

import {Refusal, get, pause, pieces, request} from './api.js';
import {reason} from './dom.js';

/** @import {Item} from './api.js' */

const RETRY_MS = 1000;
/** The daemon sends a line every 10 s. */
const SILENCE_MAX_MS = 25_000;
const LOAD_PERIOD_MS = 2000;
/** Ten minutes. */
const SAMPLES_MAX = 300;

/** Tells `change`, and `trouble` with a text that is empty when all is well. */
export const liveUpdates = new EventTarget();

/** @param {string} detail */
const tell = detail => liveUpdates.dispatchEvent(new CustomEvent('trouble', {detail}));

/** Follows the changes while the page is seen: a browser allows few connections to one host for all its tabs. */
export async function listen() {
  for (;;) {
    if (document.hidden) await new Promise(seen => document.addEventListener('visibilitychange', seen, {once: true}));
    const stop = new AbortController();
    document.addEventListener('visibilitychange', () => stop.abort(), {signal: stop.signal});
    let silence = setTimeout(() => stop.abort(), SILENCE_MAX_MS);
    try {
      const answer = await request('/api/skep/changes', {signal: stop.signal});
      liveUpdates.dispatchEvent(new Event('change'));
      // Also after an empty line: a manager that has lost its leader has no change to tell.
      for await (const _line of pieces(answer)) {
        clearTimeout(silence);
        silence = setTimeout(() => stop.abort(), SILENCE_MAX_MS);
        liveUpdates.dispatchEvent(new Event('change'));
      }
    } catch (error) {
      if (!document.hidden) tell(`Not connected, so this may be old: ${reason(error)}`);
    }
    clearTimeout(silence);
    stop.abort();
    await new Promise(resolve => setTimeout(resolve, RETRY_MS));
  }
}

/**
 * Draws now and after each change, until `signal`; never twice at a time, and at most half of the time.
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} draw
 */
export async function follow(signal, draw) {
  let isDue = false;
  let wake = () => {};
  liveUpdates.addEventListener('change', () => ((isDue = true), wake()), {signal});
  await draw();
  const keep = async () => {
    while (!signal.aborted) {
      if (!isDue) await new Promise(resolve => (wake = () => resolve(null)));
      isDue = false;
      const began = performance.now();
      const failure = await draw().catch(error => error);
      if (signal.aborted) return;
      const isGone = failure instanceof Refusal && failure.status === 404;
      tell(failure ? `${isGone ? 'Gone' : 'This may be old'}: ${reason(failure)}` : '');
      isDue ||= Boolean(failure) && !isGone;
      await pause(failure ? RETRY_MS : performance.now() - began, signal);
    }
  };
  keep();
}

/**
 * @typedef {object} Sample
 * @property {number} at Seconds since 1970.
 * @property {Map<string, Item>} nodes With `CPU` from 0 to 1.
 * @property {Map<string, {cpu: number, memory: number}>} tasks Processors and bytes.
 * @property {Map<string, {all: number, failed: number}>} requests By service, a second.
 */

/**
 * Hands over the samples so far whenever there is a new one, until `signal`.
 * @param {AbortSignal} signal
 * @param {(samples: Sample[]) => void} take
 */
export async function followLoad(signal, take) {
  /** @type {Sample[]} */
  const samples = [];
  /** @type {Item[] | undefined} */
  let before;
  while (!signal.aborted) {
    const now = document.hidden ? undefined : await get('/skep/load').then(load => load?.Nodes, () => undefined);
    if (now && before && !signal.aborted) {
      samples.push(between(before, now));
      samples.splice(0, samples.length - SAMPLES_MAX);
      take(samples);
    }
    await pause(before || !now ? LOAD_PERIOD_MS : LOAD_PERIOD_MS / 4, signal);
    before = now;
  }
}

/** @param {Item[]} before @param {Item[]} now */
function between(before, now) {
  /** @type {Sample} */
  const sample = {at: Date.now() / 1000, nodes: new Map(), tasks: new Map(), requests: new Map()};
  for (const node of now) {
    const then = before.find(other => other.ID === node.ID);
    if (!then || then.Error || node.Error) continue;
    // A sum that has fallen belongs to a process that was restarted.
    const rate = (/** @type {number} */ sum, earlier = sum) => Math.max(0, sum - earlier) / (node.Seconds - then.Seconds);
    sample.nodes.set(node.ID, {...node, CPU: (node.BusyTicks - then.BusyTicks) / (node.Ticks - then.Ticks) || 0});
    const used = new Map(then.Containers.map((/** @type {Item} */ one) => [one.ID, one.CPUNanoseconds]));
    for (const one of node.Containers) {
      sample.tasks.set(one.TaskID ?? one.ID, {cpu: rate(one.CPUNanoseconds, used.get(one.ID)) / 1e9, memory: one.Memory});
    }
    for (const [service, counts] of Object.entries(node.Requests)) {
      const sum = sample.requests.get(service) ?? {all: 0, failed: 0};
      sum.all += rate(counts.All, then.Requests[service]?.All);
      sum.failed += rate(counts.Failed, then.Requests[service]?.Failed);
      sample.requests.set(service, sum);
    }
  }
  return sample;
}
