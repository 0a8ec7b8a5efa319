// This node's containers, and one container or task, on whichever node it runs.

import {action, get, path, pause, send, session} from '../api.js';
import {byText, bytes, h, link, moment, reason, show, table, tabs, toned} from '../dom.js';
import {follow} from '../live.js';
import {byId, hostOf, imageOf, taskName, taskState, taskTable, taskTone, tasksWith} from '../swarm.js';
import {files, terminal} from './inside.js';
import {eventTable, logs, settings} from './panes.js';
import {plots} from './plots.js';

/** @import {Item} from '../api.js' */

const STATS_PERIOD_MS = 2000;
const SAMPLES_MAX = 300;

const titles = () => ['Logs', 'Load', ...(session.role === 'change' ? ['Terminal', 'Files'] : []), 'Events', 'Settings'];

/** @type {import('../main.js').View} */
export async function containers(root, signal) {
  const list = h('div');
  root.append(h('h1', {}, `Containers on ${(await get('/info')).Name}`), list);
  await follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get('/containers/json?all=1');
    all.sort((a, b) => byText(a.Names[0], b.Names[0]));
    const rows = all.map(one => ({
      key: one.Id,
      cells: [link(one.Names[0].slice(1), 'container', one.Id), toned(one.State === 'running' ? 'good' : 'soft', one.Status), one.Image.split('@')[0], moment(one.Created * 1000)],
    }));
    show(list, h('p'), table('Containers', ['Name', 'Status', 'Image', 'Created'], rows));
  });
}

/** @type {import('../main.js').View} */
export async function container(root, signal, [id, tab = 'logs']) {
  const [head, pane] = [h('div'), h('div')];
  root.append(head, tabs('Container', tab, titles(), 'container', id), pane);
  await follow(signal, async () => {
    const one = await get(path`/containers/${id}/json`);
    const name = one.Name.slice(1);
    const button = (/** @type {string} */ verb) =>
      action(verb, name, async () => void (await send('POST', path`/api/containers/${id}/${verb.toLowerCase()}`).catch(unlessSoAlready)));
    const isTask = 'com.docker.swarm.task.id' in (one.Config.Labels ?? {});
    const buttons = !isTask && (one.State.Running ? ['Restart', 'Stop'] : ['Start']).map(button);
    const state = toned(one.State.Running ? 'good' : 'soft', one.State.Status);
    show(head, h('div', {class: 'bar'}, h('h1', {}, name), buttons), h('p', {}, state, ` · ${one.Config.Image}`));
  });
  if (tab === 'events') return follow(signal, async () => show(pane, eventTable(await get(path`/containers/${id}/events`))));
  return inside(pane, signal, id, tab);
}

/** @param {{status?: number}} error */
function unlessSoAlready(error) {
  if (error.status !== 304) throw error;
}

/** @type {import('../main.js').View} */
export async function task(root, signal, [id, tab = 'logs']) {
  const [head, pane] = [h('div'), h('div')];
  root.append(head, tabs('Task', tab, titles(), 'task', id), pane);
  let isOpen = false;
  await follow(signal, async () => {
    const one = await get(path`/tasks/${id}`);
    const [service, nodes] = await Promise.all([get(path`/services/${one.ServiceID}`), get('/nodes').then(byId)]);
    const node = nodes.get(one.NodeID);
    const facts = [toned(taskTone(one), taskState(one)), node && ` on ${hostOf(node)}`, ` · ${imageOf(one.Spec)} · `, link(service.Spec.Name, 'service', service.ID)];
    show(head, h('h1', {}, taskName(one, service, node)), h('p', {}, facts), h('p', {class: 'bad'}, one.Status.Err));
    const own = one.Status.ContainerStatus?.ContainerID;
    if (tab === 'events') {
      // Its node may be down, or of a version without this request.
      const told = own && (await get(path`/containers/${own}/events`).then(eventTable, error => h('p', {class: 'soft'}, `No events: ${reason(error)}`)));
      const slot = (await tasksWith({service: [service.ID]})).filter(other => other.Slot === one.Slot && (one.Slot || other.NodeID === one.NodeID));
      return show(pane, told, h('h2', {}, 'Tasks of this slot'), taskTable('Tasks of this slot', slot, byId([service]), nodes));
    }
    if (isOpen) return;
    if (!own) return tab === 'settings' ? settings(pane, path`/tasks/${id}`) : show(pane, h('p', {}, 'This task has no container.'));
    show(pane);
    await inside(pane, signal, own, tab);
    isOpen = true;
  });
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id @param {string} tab */
async function inside(pane, signal, id, tab) {
  if (tab === 'load') return load(pane, signal, id);
  if (tab === 'terminal') return terminal(pane, signal, id);
  if (tab === 'files') return files(pane, id);
  if (tab === 'settings') return settings(pane, path`/containers/${id}/json`);
  return logs(pane, signal, path`/containers/${id}`);
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} id */
async function load(pane, signal, id) {
  const kinds = [{title: 'Processors', format: (/** @type {number} */ value) => value.toFixed(2)}, {title: 'Memory', format: bytes}];
  const draw = await plots(pane.appendChild(h('div', {class: 'cards'})), signal, kinds);
  /** @type {{at: number, used: number, memory: number}[]} */
  const all = [];
  const keep = async () => {
    while (!signal.aborted) {
      const stats = await get(path`/containers/${id}/stats?stream=false&one-shot=true`).catch(() => null);
      if (stats?.memory_stats.usage && !signal.aborted) {
        const {usage, stats: detail} = stats.memory_stats;
        const memory = usage - (detail?.total_inactive_file ?? detail?.inactive_file ?? 0);
        all.push({at: Date.parse(stats.read) / 1000, used: stats.cpu_stats.cpu_usage.total_usage / 1e9, memory});
        all.splice(0, all.length - SAMPLES_MAX);
        const later = all.slice(1);
        const processors = later.map((now, at) => Math.max(0, now.used - all[at].used) / (now.at - all[at].at));
        if (later.length) draw(later.map(now => now.at), [[processors], [later.map(now => now.memory)]]);
      }
      await pause(all.length === 1 ? STATS_PERIOD_MS / 4 : STATS_PERIOD_MS, signal);
    }
  };
  keep();
}
