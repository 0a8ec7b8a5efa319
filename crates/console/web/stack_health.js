// What the first page and a stack's page say about a stack as a whole.

import {age, h, moment, toned} from './dom.js';
import {problems} from './problems.js';
import {externalLink, isJob, isStopped, isUpdating, urlsOf} from './swarm.js';

/** @import {Item} from './api.js' */

/**
 * @param {Item[]} services
 * @param {Item[]} alerts Those of the stack.
 * @param {boolean} isDeploying
 * @returns {{tone: 'good' | 'busy' | 'bad' | 'soft', text: string}}
 */
export function healthOf(services, alerts, isDeploying) {
  const servers = services.filter(one => !isJob(one));
  const short = servers.filter(({ServiceStatus: has}) => has.RunningTasks + (has.FinishedReplicas ?? 0) < has.DesiredTasks);
  if (isDeploying) return {tone: 'busy', text: 'deploying'};
  if (alerts.some(one => one.Kind === 'crash-loop')) return {tone: 'bad', text: 'crash loop'};
  if (short.some(one => !one.ServiceStatus.RunningTasks && !isUpdating(one))) return {tone: 'bad', text: short.length < servers.length ? 'partly down' : 'down'};
  if (alerts.length) return {tone: 'bad', text: 'needs attention'};
  if (servers.some(isUpdating)) return {tone: 'busy', text: 'updating'};
  if (short.length) return {tone: 'busy', text: 'lacks replicas'};
  if (servers.some(isStopped)) return {tone: 'soft', text: servers.every(isStopped) ? 'stopped' : 'partly stopped'};
  if (problems.failure) return {tone: 'soft', text: 'unknown'};
  return servers.some(one => one.ServiceStatus.RunningTasks) ? {tone: 'good', text: 'healthy'} : {tone: 'soft', text: 'idle'};
}

/** @param {ReturnType<typeof healthOf>} health */
export const healthBadge = ({tone, text}) => h('span', {class: `state ${tone}`}, text);

/** Links to the stack's first routes, or else names its published ports. @param {Item[]} services @param {number} most */
export function addressesOf(services, most) {
  const routes = [...new Set(services.flatMap(urlsOf))];
  if (routes.length) return [...routes.slice(0, most).map(externalLink), routes.length > most && toned('soft', `${routes.length - most} more`)];
  const published = services.flatMap(one => one.Endpoint?.Ports ?? []).map(port => port.PublishedPort).filter(Boolean);
  return [toned('soft', published.length ? `Port ${published.join(', ')}` : 'No public address')];
}

/** Names the age of the oldest among the services' last backups. @param {Item[]} services */
export function backupAge(services) {
  const planned = services.filter(one => one.Spec.Labels?.['skep.backup']);
  if (!planned.length) return toned('soft', 'not planned');
  const oldest = Math.min(...planned.map(one => Date.parse(one.Skep?.Backup?.SucceededAt)));
  return oldest > 0 ? h('span', {title: moment(oldest)}, age(oldest)) : toned('busy', 'none yet');
}
