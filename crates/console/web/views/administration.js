// The identities, and where alerts are sent.

import {action, get, path, send} from '../api.js';
import {ask, empty, h, moment, notify, reason, show, table, toned} from '../dom.js';
import {follow} from '../live.js';

/** @import {Item} from '../api.js' */
/** @import {View} from '../main.js' */

const HOUR_S = 3600;
const PASSWORD_BYTES = 16;

/** @param {() => Promise<unknown>} work */
const submitting = work => (/** @type {Event} */ event) => {
  event.preventDefault();
  work().catch(error => notify(reason(error), 'bad'));
};

/** @type {View} */
export async function identities(root, signal) {
  const list = h('div');
  const note = 'An identity has a role, and may be limited to some stacks. For the command line or CI, create one with skep access create.';
  root.append(h('h1', {}, 'Identities'), h('p', {class: 'soft'}, note), list, h('h2', {}, 'A new login for this console'), loginForm());
  await follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get('/skep/access/identities');
    const rows = all.map(one => {
      const remove = action('Remove', one.Name, async () => {
        if ((await ask(`Remove ${one.Name}? Its sessions end at once. What it has deployed keeps running.`, 'Remove')) === null) return;
        await send('DELETE', path`/api/skep/access/identities/${one.Name}`);
        return `${one.Name} is removed.`;
      });
      return {key: one.Name, cells: [one.Name, one.Role, one.Stacks?.join(', ') || 'all', one.Hosts?.join(', '), one.HasExpired ? toned('bad', 'expired') : moment(one.ExpiresAt), remove]};
    });
    show(list, rows.length ? table('Identities', ['Name', 'Role', 'Stacks', 'Hosts', 'Expires', 'Action'], rows) : empty('No identities.', 'Only root on a manager can use the swarm.'));
  });
}

function loginForm() {
  const name = h('input', {required: true, autocapitalize: 'none', autocomplete: 'off'});
  const role = h('select', {}, ['view', 'deploy', 'admin'].map(word => h('option', {}, word)));
  const [stacks, hosts] = ['shop, blog', 'shop.example.com'].map(placeholder => h('input', {placeholder, autocapitalize: 'none'}));
  const days = h('input', {type: 'number', required: true, min: 1, value: 90});
  const result = h('div', {role: 'status'});
  const words = (/** @type {HTMLInputElement} */ input) => input.value.split(/[\s,]+/).filter(Boolean);
  const create = async () => {
    const password = Array.from(crypto.getRandomValues(new Uint8Array(PASSWORD_BYTES)), byte => byte.toString(16).padStart(2, '0')).join('');
    const request = {Name: name.value.trim(), Role: role.value, Stacks: words(stacks), Hosts: words(hosts), LifetimeSeconds: Math.round(days.valueAsNumber * 24 * HOUR_S), Password: password};
    const {Warnings: warnings} = await send('POST', '/api/skep/access/identities', request);
    show(result, h('p', {}, `The password of ${request.Name}, which is shown only once:`), h('pre', {}, password), (warnings ?? []).map((/** @type {string} */ text) => h('p', {class: 'busy'}, text)));
  };
  const fields = [h('label', {}, 'Name', name), h('label', {}, 'Role', role), h('label', {}, 'Its stacks', stacks), h('label', {}, 'Host names that it may route', hosts), h('label', {}, 'Days until it expires', days)];
  return h('form', {class: 'form card', onsubmit: submitting(create)}, fields, h('button', {class: 'primary'}, 'Create'), result);
}

/** @type {View} */
export async function webhook(root, signal) {
  const place = h('div');
  root.append(h('h1', {}, 'Webhook'), h('p', {class: 'soft'}, 'The swarm reports each problem when it begins and when it ends. Only the host of a URL is shown, because its path is a token.'), place);
  const store = (/** @type {Item} */ change) => send('POST', '/api/skep/alerts/settings', change);
  /** @param {string} title @param {string} value @param {string} error @param {(text: string) => Item} change */
  const row = (title, value, error, change) => {
    const set = action('Set', title, async () => {
      const text = await ask(`Set ${title}`, 'Set', {label: title === 'Name' ? 'Name' : 'URL', autocomplete: 'off', autocapitalize: 'none'});
      return text === null ? undefined : (await store(change(text)), `${title} is set.`);
    });
    const remove = action('Remove', title, async () => ((await ask(`Remove ${title}?`, 'Remove')) === null ? undefined : (await store(change('')), `${title} is removed.`)));
    return {key: title, cells: [title, [value || toned('soft', 'not set'), error && h('p', {class: 'bad'}, error)], [set, ' ', value && title !== 'Name' && remove]]};
  };
  await follow(signal, async () => {
    const settings = await get('/skep/alerts/settings');
    const rows = [
      row('Webhook', settings.Webhook && `${settings.Webhook} (${settings.Format})`, settings.WebhookError, Webhook => ({Webhook})),
      ...(settings.Stacks ?? []).map((/** @type {Item} */ one) => row(`Webhook of ${one.Stack}`, one.Webhook, one.Error, Webhook => ({Stack: {Name: one.Stack, Webhook}}))),
      row('Heartbeat', settings.Heartbeat, settings.HeartbeatError, Heartbeat => ({Heartbeat})),
      row('Link', settings.Link, '', Link => ({Link})),
      row('Name', settings.Name, '', Name => ({Name})),
    ];
    const test = action('Send a test', 'message', async () => {
      notify('Sending…', 'busy');
      await send('POST', '/api/skep/alerts/test');
      return 'The receiver has accepted the test.';
    });
    const mute = action('Mute', 'alerts', async () => {
      const hours = await ask('Mute alerts', 'Mute', {label: 'Hours', type: 'number', min: 1, value: 2});
      return hours === null ? undefined : (await store({MuteSeconds: Number(hours) * HOUR_S}), 'Alerts are muted.');
    });
    const unmute = action('Unmute', 'alerts', async () => (await store({MuteSeconds: 0}), 'Alerts are sent again.'));
    const state = [settings.MutedUntil && `Muted until ${moment(settings.MutedUntil)}.`, settings.Queued > 0 && `${settings.Queued} notifications wait for the receiver.`];
    show(place, h('p', {class: 'busy'}, state.filter(Boolean).join(' ')), table('Settings', ['Setting', 'Value', 'Action'], rows), h('div', {class: 'bar'}, (settings.Webhook || settings.Heartbeat) && [test, settings.MutedUntil ? unmute : mute]));
  });
}
