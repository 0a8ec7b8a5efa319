// The buttons that a service's page and its stack's page share.

import {action, awaitUpdate, edit, get, notifyDone, path, run} from '../api.js';
import {ask, notify} from '../dom.js';
import {isJob, isStopped} from '../swarm.js';

/** @import {Item} from '../api.js' */

/** @param {Item} service */
export function scaleAction(service) {
  const {Name: name, Mode: mode, Labels: labels} = service.Spec;
  if (!mode.Replicated || labels?.['skep.autoscale-min'] || labels?.['skep.autoscale-max']) return false;
  return action('Scale', name, async () => {
    const count = await ask(`Scale ${name}`, 'Scale', {label: 'Replicas', type: 'number', min: 0, value: mode.Replicated.Replicas});
    if (count === null) return;
    const writes = service.Spec.TaskTemplate.ContainerSpec.Mounts?.some((/** @type {Item} */ mount) => mount.Type === 'volume' && !mount.ReadOnly && !mount.Source?.includes('{{'));
    const risk = `${name} writes to a volume. Several replicas on one volume corrupt a database, and those on other nodes have other data. Scale it anyway?`;
    if (writes && mode.Replicated.Replicas <= 1 && Number(count) > 1 && (await ask(risk, 'Scale')) === null) return;
    const response = await edit(path`/services/${service.ID}`, spec => (spec.Mode.Replicated.Replicas = Number(count)));
    return awaitUpdate(`${name} is scaled to ${count}`, [service], response);
  });
}

/** Sorts services so that each follows those that it depends on, as its stack's release lists them. @param {Item[]} services */
async function inStartOrder(services) {
  const stack = services[0].Spec.Labels?.['com.docker.stack.namespace'];
  /** @type {Item[]} */
  const releases = stack && services.length > 1 ? await get(path`/skep/stacks/${stack}/releases`) : [];
  const release = releases.findLast(one => one.Status === 'succeeded') ?? releases.at(-1);
  const names = release?.Services.map((/** @type {Item} */ one) => one.Spec.Name) ?? [];
  return services.toSorted((a, b) => names.indexOf(a.Spec.Name) - names.indexOf(b.Spec.Name));
}

/**
 * Returns those of Start, Restart and Stop that apply to some of the `services`. Jobs are left alone.
 * @param {string} name Of the service or stack.
 * @param {Item[]} services
 */
export function lifecycleActions(name, services) {
  const servers = services.filter(one => !isJob(one));
  const startable = servers.filter(one => isStopped(one) && !one.Spec.Labels['skep.unfinished-restore']);
  const running = servers.filter(one => !isStopped(one));
  const stoppable = running.filter(one => one.Spec.Mode.Replicated);
  const staying = running.filter(one => !stoppable.includes(one)).map(one => ` ${one.Spec.Name} is global and keeps running.`);
  staying.push(...services.filter(one => one.Skep?.Schedule).map(one => ` The job ${one.Spec.Name} keeps its schedule.`));
  /** @param {string} verb @param {string[]} words The action while it lasts, and once it is done. @param {Item[]} chosen @param {string} [effect] */
  const button = (verb, [doing, done], chosen, effect) => chosen.length > 0 && action(verb, name, async () => {
    if (effect && (await ask(`${verb} ${name}? ${effect}`, verb)) === null) return;
    notify(`${doing} ${name}…`, 'busy');
    const output = await run(verb.toLowerCase(), {names: (await inStartOrder(chosen)).map(one => one.ID)});
    notifyDone(`${name} is ${done}.`, output);
    return undefined;
  });
  return [
    button('Start', ['Starting', 'started'], startable),
    button('Restart', ['Restarting', 'restarted'], running, 'Its tasks are replaced as in an update, one service after the other.'),
    button('Stop', ['Stopping', 'stopped'], stoppable, `It serves no requests until it is started. Its volumes stay.${staying.join('')}`),
  ];
}
