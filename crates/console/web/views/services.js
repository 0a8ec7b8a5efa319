// Services by stack, and one service.

import {action, edit, get, notifyDone, path, run, send, session} from '../api.js';
import {address, ask, byText, h, link, show, table, tabs} from '../dom.js';
import {follow, followLoad} from '../live.js';
import {STACK_LABEL, byId, imageOf, isStopped, isUpdating, ports, replicas, taskTable, taskTone, tasksWith, updateState} from '../swarm.js';
import {lifecycleActions, scaleAction} from './service_actions.js';
import {backups, environment} from './service_data.js';
import {eventTable, eventsOfService, logs, settings} from './panes.js';
import {KINDS, usagePlots} from './usage.js';

/** @import {Item} from '../api.js' */

/** @type {import('../main.js').View} */
export async function services(root, signal) {
  const list = h('div');
  root.append(h('div', {class: 'bar'}, h('h1', {}, 'Services'), session.role === 'change' && link('Deploy a stack', 'deploy')), list);
  await follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get('/services?status=true');
    all.sort((a, b) => byText(a.Spec.Name, b.Spec.Name));
    const stacks = [...Map.groupBy(all, one => one.Spec.Labels?.[STACK_LABEL] ?? '')].sort(([a], [b]) => byText(a, b));
    show(list, stacks.length ? stacks.map(([name, members]) => stack(name, members)) : table('Services', [], []));
  });
}

/** @param {string} name @param {Item[]} members */
function stack(name, members) {
  const rows = members.map(one => ({
    key: one.ID,
    cells: [link(one.Spec.Name, 'service', one.ID), replicas(one), imageOf(one.Spec.TaskTemplate), ports(one), updateState(one)],
  }));
  const title = name ? `Stack ${name}` : 'In no stack';
  return h('section', {'data-key': title}, h('h2', {}, name ? link(title, 'stack', name) : title), table(title, ['Service', 'Running', 'Image', 'Ports', 'Update'], rows));
}

/** @type {import('../main.js').View} */
export async function service(root, signal, [name, tab = 'tasks', ...span]) {
  const [head, pane] = [h('div'), h('div')];
  const {ID: id, Spec: spec} = await get(path`/services/${name}`);
  const titles = ['Tasks', 'Logs', 'Events', 'Environment', ...(spec.Labels?.['skep.backup'] ? ['Backups'] : []), 'Settings'];
  root.append(head, tabs('Service', tab, titles, 'service', id), pane);
  await follow(signal, async () => {
    const [one] = await get(path`/services?status=true&filters=${JSON.stringify({id: [id]})}`);
    show(head, one ? heading(one) : [h('h1', {}, spec.Name), h('p', {}, 'This service was removed.')]);
  });
  if (tab === 'logs') return logs(pane, signal, path`/services/${id}`, span.map(Number));
  if (tab === 'events') return follow(signal, async () => show(pane, eventTable(await eventsOfService(id))));
  if (tab === 'environment') return environment(pane, signal, id);
  if (tab === 'backups') return backups(pane, signal, id);
  if (tab === 'settings') return settings(pane, path`/services/${id}`);
  return tasks(pane, signal, id, spec);
}

/** @param {Item} one */
function heading(one) {
  const [name, url] = [one.Spec.Name, path`/services/${one.ID}`];
  const update = action('Update', name, async () => {
    const image = await ask(`Update ${name}`, 'Update', {label: 'Image', value: imageOf(one.Spec.TaskTemplate)});
    if (image === null) return;
    notifyDone(`The update of ${name} has begun.`, await run('update', {name: one.ID, image}));
    return undefined;
  });
  const rollBack = action('Roll back', name, async () => {
    if ((await ask(`Roll ${name} back to its previous settings, with ${imageOf(one.PreviousSpec.TaskTemplate)}?`, 'Roll back')) === null) return;
    // After another change, "previous" would mean something else than was shown.
    const now = await get(url);
    if (JSON.stringify(now.PreviousSpec) !== JSON.stringify(one.PreviousSpec)) throw new Error(`${name} was changed in the meantime.`);
    await edit(url, () => {}, '&rollback=previous');
    return `The rollback of ${name} has begun.`;
  });
  const remove = action('Remove', name, async () => {
    if ((await ask(`Remove service ${name}? Its volumes stay.`, 'Remove')) === null) return;
    await send('DELETE', `/api${url}`);
    location.hash = address('services');
    return `${name} is removed.`;
  });
  const runNow = action('Run now', name, async () => {
    await send('POST', `/api${url}/run`);
    return `A run of ${name} has begun.`;
  });
  const stack = one.Spec.Labels?.[STACK_LABEL];
  const restoredBackup = one.Spec.Labels?.['skep.unfinished-restore'];
  const next = one.Skep?.Schedule?.Next;
  return [
    h('div', {class: 'bar'}, h('h1', {}, name), scaleAction(one), one.JobStatus && runNow, update, one.PreviousSpec && rollBack, lifecycleActions(name, [one]), remove),
    h('p', {}, replicas(one), ' · ', [isStopped(one) && 'stopped', stack && link(`Stack ${stack}`, 'stack', stack), imageOf(one.Spec.TaskTemplate), ports(one), next && `next run ${next}`].filter(Boolean).flatMap(part => [part, ' · ']), !session.isLimited && link('Trace', 'network', one.ID)),
    !!restoredBackup && h('p', {class: 'busy'}, `The restore of backup ${restoredBackup} is in progress or was interrupted. The service cannot start until a restore has finished.`),
    h('p', {role: 'status'}, one.UpdateStatus && [updateState(one), ` · ${one.UpdateStatus.Message}`]),
  ];
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id @param {Item} spec */
async function tasks(pane, signal, id, spec) {
  const [why, drawn, list] = [h('div'), h('div'), h('div')];
  pane.append(why, drawn, h('h2', {}, 'Tasks'), list);
  /** Also of those that are gone: the plots show the past. @type {Set<string>} */
  const own = new Set();
  await follow(signal, async () => {
    const [one, all, nodes, said] = await Promise.all([get(path`/services/${id}`), tasksWith({service: [id]}), get('/nodes'), get(path`/services/${id}/why`)]);
    all.forEach(task => own.add(task.ID));
    const wanted = all.filter(task => ['ready', 'running'].includes(task.DesiredState));
    const done = wanted.filter(task => taskTone(task) === 'good' && Date.parse(task.CreatedAt) >= Date.parse(one.UpdateStatus?.StartedAt));
    const progress = isUpdating(one) && h('progress', {max: wanted.length, value: done.length, 'aria-label': 'Tasks replaced'});
    const reasons = [...said.Causes.map((/** @type {string} */ text) => ['bad', text]), ...said.Waiting.map((/** @type {string} */ text) => ['soft', text])];
    show(why, progress, reasons.slice(0, 8).map(([tone, text]) => h('p', {class: tone}, text)));
    show(list, taskTable('Tasks', all, byId([one]), byId(nodes)));
  });
  const {processors, memory, disk, starts, requests, responses} = KINDS;
  const kinds = [processors, memory, ...(spec.TaskTemplate.ContainerSpec.Mounts?.some((/** @type {Item} */ mount) => mount.Type === 'volume') ? [disk] : []), starts, ...(spec.Labels?.['skep.https'] ? [requests, responses] : [])];
  const showLogs = (/** @type {number} */ from, /** @type {number} */ to) => (location.hash = address('service', id, 'logs', `${from}`, `${to}`));
  const {addLive} = await usagePlots(drawn, signal, path`/services/${id}`, kinds, showLogs);
  followLoad(signal, samples => addLive(samples.map(sample => {
    const sum = (/** @type {'cpu' | 'memory'} */ key) => [...own].reduce((sum, task) => sum + (sample.tasks.get(task)?.[key] ?? 0), 0);
    const {all = 0, failed = 0} = sample.requests.get(spec.Name) ?? {};
    return {Start: sample.at, Processors: sum('cpu'), MemoryBytes: sum('memory'), Requests: all, Errors: failed};
  })));
}
