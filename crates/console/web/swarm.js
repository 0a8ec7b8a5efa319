// Words for the swarm's objects that several views share.

import {get, path} from './api.js';
import {byText, h, link, moment, table, toned} from './dom.js';

/** @import {Item} from './api.js' */

export const STACK_LABEL = 'com.docker.stack.namespace';

/** Lists tasks. @param {Record<string, string[]>} filters @returns {Promise<Item[]>} */
export const tasksWith = filters => get(path`/tasks?filters=${JSON.stringify(filters)}`);

/** @param {Item[]} items */
export const byId = items => new Map(items.map(item => [item.ID, item]));

/** @param {Item | undefined} node @returns {string} */
export const hostOf = node => node?.Description.Hostname ?? '';

/** @param {Item} task @param {Item | undefined} service @param {Item | undefined} node */
export const taskName = (task, service, node) => `${service?.Spec.Name ?? task.ServiceID}.${task.Slot ?? hostOf(node)}`;

/** @param {Item} task */
export function taskTone(task) {
  const state = task.Status.State;
  if (['failed', 'rejected'].includes(state) || (['pending', 'running'].includes(state) && task.Status.Err)) return 'bad';
  if (['shutdown', 'complete', 'orphaned'].includes(state)) return 'soft';
  return state === 'running' && ['running', 'complete'].includes(task.DesiredState) ? 'good' : 'busy';
}

/** @param {Item} task @returns {string} */
export const taskState = task => (task.Status.State === 'running' && taskTone(task) === 'busy' ? 'stopping' : task.Status.State);

/** Returns an image's name without its digest. @param {Item} template @returns {string} */
export const imageOf = template => template.ContainerSpec.Image.split('@')[0];

/** @param {Item} service */
export function replicas(service) {
  const {RunningTasks: running, DesiredTasks: desired, CompletedTasks: completed} = service.ServiceStatus;
  if (service.JobStatus || service.Skep?.Schedule) return toned('soft', `${running} running, ${completed ?? 0} completed`);
  if (!running && !desired) return toned('soft', '0/0');
  return toned(running === desired ? 'good' : running ? 'busy' : 'bad', `${running}/${desired}`);
}

/** @param {Item} service */
export function updateState(service) {
  const state = service.UpdateStatus?.State ?? '';
  return toned(state.endsWith('paused') ? 'bad' : state.endsWith('completed') ? 'soft' : 'busy', state.replace('_', ' '));
}

/** @param {string} name @param {Item[]} tasks @param {Map<string, Item>} services @param {Map<string, Item>} nodes */
export function taskTable(name, tasks, services, nodes) {
  const named = tasks.map(task => ({task, name: taskName(task, services.get(task.ServiceID), nodes.get(task.NodeID))}));
  named.sort((a, b) => byText(a.name, b.name) || Date.parse(b.task.CreatedAt) - Date.parse(a.task.CreatedAt));
  const rows = named.map(({task, name}) => ({
    key: task.ID,
    cells: [
      link(name, 'task', task.ID),
      hostOf(nodes.get(task.NodeID)),
      toned(taskTone(task), taskState(task)),
      moment(task.Status.Timestamp),
      imageOf(task.Spec),
      task.Status.Err,
    ],
  }));
  return table(name, ['Task', 'Node', 'State', 'Since', 'Image', 'Reason'], rows);
}

/** @param {Item} service */
export function ports(service) {
  const published = (service.Endpoint?.Ports ?? []).map((/** @type {Item} */ port) => `${port.PublishMode?.endsWith('loopback') ? '127.0.0.1:' : ''}${port.PublishedPort ?? '*'}:${port.TargetPort}/${port.Protocol}`);
  /** @type {string[]} */
  const routes = (service.Spec.Labels?.['skep.https'] ?? '').split(',').filter((/** @type {string} */ route) => route.trim());
  const all = [...published, ...routes.map(routeLink)];
  return all.length > 0 && h('span', {}, all.flatMap((one, at) => (at ? [', ', one] : [one])));
}

/** Links to the address of a route. Its port is the task's, and no part of that address. @param {string} route `HOST[/PATH]:PORT` */
function routeLink(route) {
  const url = `https://${route.trim().replace(/:\d+$/, '')}`;
  return h('a', {href: url, target: '_blank', rel: 'noreferrer'}, url);
}
