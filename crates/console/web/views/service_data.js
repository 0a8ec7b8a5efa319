// A service's environment variables and its backups.

import {action, awaitUpdate, edit, get, isAdministrator, path, run, send} from '../api.js';
import {ask, bytes, h, moment, notify, reason, show, table} from '../dom.js';
import {follow} from '../live.js';
import {STACK_LABEL} from '../swarm.js';

/** @import {Item} from '../api.js' */

const nameOf = (/** @type {string} */ pair) => pair.split('=')[0];

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id */
export function environment(pane, signal, id) {
  const url = path`/services/${id}`;
  /** Replaces or removes one variable, and leaves the others as they are stored now. @param {string} name @param {string[]} pairs */
  const store = async (name, pairs) => {
    const response = await edit(url, ({TaskTemplate: {ContainerSpec: container}}) => {
      container.Env = [...(container.Env ?? []).filter((/** @type {string} */ pair) => nameOf(pair) !== name), ...pairs];
    });
    return awaitUpdate(`${name} is ${pairs.length ? 'set' : 'removed'}`, [await get(url)], response);
  };
  const set = async (/** @type {string} */ name) => {
    /** @type {string[]} */
    const pairs = (await get(url)).Spec.TaskTemplate.ContainerSpec.Env ?? [];
    const present = pairs.findLast(pair => nameOf(pair) === name)?.slice(name.length + 1);
    const field = {label: 'Value', value: present, rows: 3, cols: 40, required: false, spellcheck: 'false', autocomplete: 'off'};
    const value = await ask(`${present === undefined ? 'Add' : 'Change'} ${name}`, 'Set', field);
    // A text area turns each line break into a line feed.
    return value === null || value === present?.replace(/\r\n?/g, '\n') ? undefined : store(name, [`${name}=${value}`]);
  };
  const add = async () => {
    const name = await ask('Add a variable', 'Next', {label: 'Name', pattern: '[^= ]+', autocapitalize: 'none'});
    return name === null ? undefined : set(name);
  };
  const remove = async (/** @type {string} */ name) => ((await ask(`Remove ${name}?`, 'Remove')) === null ? undefined : store(name, []));
  return follow(signal, async () => {
    const {Spec: spec} = await get(url);
    /** @type {string[]} */
    const names = [...new Set((spec.TaskTemplate.ContainerSpec.Env ?? []).map(nameOf))];
    const rows = names.map(name => ({key: name, cells: [name, [action('Set', name, () => set(name)), ' ', action('Remove', name, () => remove(name))]]}));
    const note = spec.Labels?.[STACK_LABEL] && ' The next deploy of the stack sets the variables of its file again.';
    show(pane, h('p', {class: 'soft'}, 'A change replaces the tasks.', note), table('Variables', ['Name', 'Action'], rows), h('div', {class: 'bar'}, action('Add', 'a variable', add)));
  });
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id */
export async function backups(pane, signal, id) {
  const url = path`/services/${id}`;
  const [plan, stored] = [h('div'), h('div')];
  pane.append(plan, stored);
  const {Spec: {Name: name, Labels: labels}} = await get(url);
  if (!labels?.['skep.backup']) return show(plan, h('p', {class: 'soft'}, 'This service has no backup plan.'));
  const list = async () => {
    if (!labels['skep.backup-password-secret']) return show(stored, h('p', {class: 'soft'}, 'These backups are tar files: restore one with skep volume restore.'));
    if (!isAdministrator()) return show(stored, h('p', {class: 'soft'}, 'Only an administrator can list and restore backups.'));
    show(stored, h('p', {class: 'soft'}, 'Reading the repository…'));
    /** @type {{Backups: Item[], Warnings: string[]}} */
    const found = await send('POST', '/api/skep/repository/backups', {Repository: {Source: name}});
    const rows = found.Backups.toReversed().map(one => ({
      key: one.ID,
      cells: [moment(one.Time), one.Replica, one.Volumes.join(', '), bytes(one.SizeBytes), action('Restore', `backup ${one.ID.slice(0, 8)}`, () => restore(name, one))],
    }));
    show(stored, found.Warnings.map(text => h('p', {class: 'bad'}, text)), table('Backups', ['Time', 'Replica', 'Volumes', 'Size', 'Action'], rows));
  };
  const refresh = () => list().catch(error => show(stored, h('p', {class: 'bad'}, reason(error))));
  const backUp = async () => {
    notify(`Backing ${name} up…`, 'busy');
    const {Warnings: warnings} = await send('POST', `/api${url}/backup`);
    refresh();
    if (warnings?.length) throw new Error(`${name} is backed up, but: ${warnings.join('; ')}`);
    return `${name} is backed up.`;
  };
  await follow(signal, async () => {
    const {Spec: spec, Skep: status} = await get(url);
    const facts = `${spec.Labels['skep.backup']} to ${spec.Labels['skep.backup-to']} · last success: ${moment(status?.Backup?.SucceededAt ?? '') || 'none'}`;
    show(plan, h('div', {class: 'bar'}, h('p', {}, facts), action('Back up now', name, backUp)));
  });
  refresh();
}

/** @param {string} name @param {Item} backup */
async function restore(name, backup) {
  const question = `Stop ${name}, and restore ${backup.Volumes.join(', ')} as of ${moment(backup.Time)}? The present content is kept in other volumes.`;
  if ((await ask(question, 'Restore')) === null) return undefined;
  notify(`Restoring ${name}… Once the service has stopped, this goes on without the console.`, 'busy');
  const lines = (await run('restore', {name, backup: backup.ID})).split('\n');
  const remarks = lines.filter(line => /^(The previous content|WARNING)/.test(line));
  notify([`${name} is restored.`, ...remarks].join(' '), 'busy');
  return undefined;
}
