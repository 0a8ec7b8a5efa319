// Requests to the console, and through it to the daemon.

import {h, notify, reason} from './dom.js';

/** An object of the Docker Engine API. @typedef {Record<string, any>} Item */

export const session = {role: '', identityRole: '', isLimited: false, user: '', hasUsers: false};

/** Whether the login may change the whole swarm, and not only some stacks. */
export const isAdministrator = () => session.role === 'change' && !session.isLimited;

export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Builds a path in which each value is one segment or parameter.
 * @param {TemplateStringsArray} parts
 * @param {unknown[]} values
 */
export const path = (parts, ...values) => String.raw(parts, ...values.map(value => encodeURIComponent(String(value))));

/** @param {string} url @param {RequestInit} options */
export async function request(url, options = {}) {
  const headers = {Authorization: `Bearer ${localStorage.getItem('token')}`, ...options.headers};
  const answer = await fetch(url, {...options, headers});
  if (answer.ok) return answer;
  if (answer.status === 401) {
    sessionStorage.setItem('hasEnded', 'yes');
    location.reload();
  }
  const said = await answer.json().catch(() => ({message: answer.statusText}));
  throw new Refusal(answer.status, said.message?.replace(/^rpc error: code = \w+ desc = /, ''));
}

/** @param {string} method @param {string} url @param {unknown} [body] @returns {Promise<any>} */
export async function send(method, url, body) {
  const text = await (await request(url, {method, body: body === undefined ? null : JSON.stringify(body)})).text();
  return text ? JSON.parse(text) : null;
}

/** @param {string} url */
export const get = url => send('GET', `/api${url}`);

/** Runs one of the console's commands. @param {string} verb @param {Item} given @returns {Promise<string>} */
export async function run(verb, given) {
  const done = await send('POST', `/run/${verb}`, given);
  if (!done.ok) throw new Error((done.errors || done.output).trim());
  return (done.errors + done.output).trim();
}

/**
 * Waits until services have replaced their tasks after a change, and fails if one did not.
 * @param {string} change What was stored, such as `TOKEN is set`.
 * @param {Item[]} services
 * @param {Item | null} [response] The daemon's response to the change. Its warnings stay until the user closes them.
 */
export async function awaitUpdate(change, services, response) {
  const warnings = response?.Warnings ?? [];
  // A job gets the change with its next run, which may take any time.
  for (const {ID: id, Spec: {Name: name}} of services.filter(one => !one.JobStatus)) {
    notify([`Waiting for the tasks of ${name}…`, ...warnings].join(' '), 'busy');
    await run('wait', {name: id}).catch(error => {
      throw new Error([`${name} may not have the change: ${reason(error)}`, ...warnings].join(' '));
    });
  }
  if (!warnings.length) return `${change}.`;
  notify([`${change}.`, ...warnings].join(' '), 'bad');
  return undefined;
}

/**
 * Reports that a command is done. Its warnings stay until the user closes them.
 * @param {string} text
 * @param {string} output
 */
export function notifyDone(text, output) {
  const warnings = output.split('\n').filter(line => /^(image|volume) .* (worker|node) |^service .* (volume|settings) |^WARNING: /.test(line));
  notify([text, ...warnings].join(' '), warnings.length ? 'bad' : 'good');
}

/**
 * Changes the present spec of a node or service, again if another wrote meanwhile.
 * @param {string} url
 * @param {(spec: Item) => unknown} change
 */
export async function edit(url, change, more = '') {
  for (let left = 5; ; left--) {
    const object = await get(url);
    change(object.Spec);
    try {
      return await send('POST', `/api${url}/update?version=${object.Version.Index}${more}`, object.Spec);
    } catch (error) {
      if (!left || !reason(error).includes('out of sequence')) throw error;
    }
  }
}

/**
 * Makes a button for the role `change`. `work` returns what to tell of its success.
 * @param {string} text
 * @param {string} object Completes the name for a screen reader.
 * @param {() => Promise<string | undefined>} work
 */
export function action(text, object, work) {
  const onclick = (/** @type {MouseEvent} */ event) => {
    // A double click must not run a job or a backup twice.
    if (event.detail > 1) return;
    work().then(done => done && notify(done), error => notify(reason(error), 'bad'));
  };
  return session.role === 'change' && h('button', {'data-key': text, 'aria-label': `${text} ${object}`, onclick}, text);
}

/** @param {Response} answer */
export async function* pieces(answer) {
  const reader = answer.body?.getReader();
  while (reader) {
    const {done, value} = await reader.read();
    if (done) return;
    yield value;
  }
}

/** Waits, but not beyond `signal`. @param {number} ms @param {AbortSignal} signal */
export function pause(ms, signal) {
  const over = AbortSignal.any([signal, AbortSignal.timeout(ms)]);
  return new Promise(resolve => (over.aborted ? resolve(null) : over.addEventListener('abort', resolve, {once: true})));
}
