// The buttons that a service's page and its stack's page share.

import {action, awaitUpdate, edit, get, notifyDone, path, run} from '../api.js';
import {ask, notify} from '../dom.js';
import {isInCrashLoop} from '../problems.js';
import {STACK_LABEL, isJob, isStopped} from '../swarm.js';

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

/**
 * Returns the IDs of `services` in steps, each joined by commas. A service follows those that it depends on in its release.
 * @param {Item[]} services
 */
async function startSteps(services) {
  const stack = services[0].Spec.Labels?.[STACK_LABEL];
  /** @type {Item[]} */
  const releases = stack && services.length > 1 ? await get(path`/skep/stacks/${stack}/releases`) : [];
  const release = releases.findLast(one => one.Status === 'succeeded') ?? releases.at(-1);
  /** By the key and by the name of a service. A release lists it after its dependencies. @type {Map<string, number>} */
  const depths = new Map();
  for (const one of release?.Services ?? []) {
    const depth = Math.max(0, ...(one.DependsOn ?? []).map((/** @type {Item} */ needed) => (depths.get(needed.Service) ?? 0) + 1));
    depths.set(one.Key, depth).set(one.Spec.Name, depth);
  }
  const steps = [...Map.groupBy(services, one => depths.get(one.Spec.Name) ?? 0)].sort(([a], [b]) => a - b);
  return steps.map(([, step]) => step.map(one => one.ID).join());
}

/** Says so if a release of the stack is in progress, whose migration may need these services. @param {Item[]} services */
async function releaseWarning(services) {
  const stack = services[0].Spec.Labels?.[STACK_LABEL];
  /** @type {Item[]} */
  const newest = stack ? await get('/skep/releases') : [];
  const release = newest.find(one => one.Stack === stack && one.IsInProgress);
  return release && `Release ${release.Number} of ${stack} is in progress, and may fail without it.`;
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
    const question = [await releaseWarning(services), effect].filter(Boolean).join(' ');
    if (question && (await ask(`${verb} ${name}? ${question}`, verb)) === null) return;
    notify(`${doing} ${name}…`, 'busy');
    const names = await startSteps(chosen);
    const output = await run(verb.toLowerCase(), {names: verb === 'Stop' ? names.toReversed() : names});
    const others = verb === 'Start' ? running.filter(one => isInCrashLoop(one.Spec.Name) || one.ServiceStatus?.RunningTasks < one.ServiceStatus?.DesiredTasks - (one.ServiceStatus?.FinishedReplicas ?? 0)) : [];
    notifyDone(`${name} is ${done}.`, [output, ...others.map(one => `WARNING: ${one.Spec.Name} lacks replicas.`)].join('\n'));
    return undefined;
  });
  return [
    button('Start', ['Starting', 'started'], startable),
    button('Restart', ['Restarting', 'restarted'], running, 'Its tasks are replaced as in an update, each service after those that it depends on.'),
    button('Stop', ['Stopping', 'stopped'], stoppable, `It serves no requests until it is started. Its volumes stay.${staying.join('')}`),
  ];
}
