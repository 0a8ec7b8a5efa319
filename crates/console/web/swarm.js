// Words for the swarm's objects that several views share.

import {get, path} from './api.js';
import {byText, h, link, moment, table, toned} from './dom.js';

/** @import {Item} from './api.js' */

export const STACK_LABEL = 'com.docker.stack.namespace';

/** Lists tasks. @param {Record<string, string[]>} filters @returns {Promise<Item[]>} */
export const tasksWith = filters => get(path`/tasks?filters=${JSON.stringify(filters)}`);

/** @param {string} name @returns {Promise<Item[]>} */
export const servicesOfStack = name => get(path`/services?status=true&filters=${JSON.stringify({label: [`${STACK_LABEL}=${name}`]})}`);

/**
 * Fetches the compose files of the running release, or else of the newest. `obstacle` says why the console cannot deploy them.
 * @param {string} name
 */
export async function deployedFiles(name) {
  /** @type {Item[]} */
  const releases = await get(path`/skep/stacks/${name}/releases`);
  const release = releases.findLast(one => one.Status === 'succeeded') ?? releases.at(-1);
  /** @type {[string, string][]} */
  const files = Object.entries(release?.ComposeFiles ?? {});
  const needsProject = files.length > 1 || files.some(([, text]) => /(^|[\s{,])(build|env_file|include|file):|[\s"'[]\.\.?[/:]/.test(text));
  return {number: release?.Number, files, localNames: release?.Variables?.LocalNames ?? [], obstacle: needsProject && 'It needs other files of its project: change it there, and run skep deploy.'};
}

/** @param {Item} service */
export const isJob = service => Boolean(service.JobStatus || service.Skep?.Schedule);

/** @param {Item} service */
export const isStopped = service => Boolean(service.Spec.Labels?.['skep.stopped-replicas']) && !service.Spec.Mode.Replicated?.Replicas;

/** @param {Item} service */
export const isUpdating = service => ['updating', 'rollback_started'].includes(service.UpdateStatus?.State);

/** @param {Item} node @returns {{tone: 'good' | 'busy' | 'bad', text: string}} */
export function nodeState(node) {
  const {Availability: availability} = node.Spec;
  const isUnreachable = node.ManagerStatus?.Reachability === 'unreachable';
  const isCutOff = node.TunnelProblems?.some((/** @type {Item} */ problem) => problem.BlocksTraffic);
  const text = [node.Status.State, isUnreachable && 'unreachable', isCutOff && 'broken tunnel', availability !== 'active' && availability].filter(Boolean).join(', ');
  return {tone: node.Status.State !== 'ready' || isUnreachable || isCutOff ? 'bad' : availability === 'active' ? 'good' : 'busy', text};
}

/** @param {Item | undefined} load */
export function gauges(load) {
  const gauge = (/** @type {string} */ name, /** @type {number} */ share) => [
    h('span', {}, name),
    h('meter', {value: share || 0, high: 0.9, 'aria-label': name}),
    h('span', {}, Number.isFinite(share) ? `${Math.round(share * 100)} %` : '–'),
  ];
  return h('div', {class: 'gauges'}, gauge('Processor', load?.CPU), gauge('Memory', load?.Memory / load?.MemoryLimit), gauge('Disk', load?.Disk / load?.DiskLimit));
}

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
  if (isJob(service)) return toned('soft', `${running} running, ${completed ?? 0} completed`);
  if (!running && desired && service.ServiceStatus.FinishedReplicas >= desired) return toned('soft', 'completed');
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
  const all = [...published, ...urlsOf(service).map(externalLink)];
  return all.length > 0 && h('span', {}, all.flatMap((one, at) => (at ? [', ', one] : [one])));
}

/** @param {Item} service @returns {string[]} */
export const routesOf = service => (service.Spec.Labels?.['skep.https'] ?? '').split(',').map((/** @type {string} */ route) => route.trim()).filter(Boolean);

/** Lists the addresses of the routes. A route's port is the task's, and no part of its address. @param {Item} service */
export function urlsOf(service) {
  const labels = service.Spec.Labels ?? {};
  return routesOf(service).map(route => route.replace(/:\d+$/, '')).map(place => {
    const plain = [`@${place}`, `@${place.split('/')[0]}`, ''].map(scope => labels[`skep.https-plain${scope}`]).find(Boolean);
    return `${plain === 'only' ? 'http' : 'https'}://${place}`;
  });
}

/** @param {string} url */
export const externalLink = url => h('a', {href: url, target: '_blank', rel: 'noreferrer'}, url);
