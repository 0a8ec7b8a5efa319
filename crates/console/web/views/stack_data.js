// A stack's variables, backups, forks and compose file.

import {action, get, notifyDone, path, run, send, session} from '../api.js';
import {address, ask, byText, empty, h, link, moment, notify, show, table, toned} from '../dom.js';
import {follow} from '../live.js';
import {deployedFiles, imageOf, isJob, routesOf, servicesOfStack} from '../swarm.js';
import {backups} from './service_data.js';

/** @import {Item} from '../api.js' */

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name */
export function variables(pane, signal, name) {
  const change = async (/** @type {string} */ verb, /** @type {Item} */ given, /** @type {string} */ done) => {
    notify(`Deploying ${name}…`, 'busy');
    const output = await run(verb, {name, ...given});
    // The warnings say if no service uses the new value.
    notifyDone(`${done} ${output.split('\n').at(-1)}`, output);
    return undefined;
  };
  const set = async (/** @type {string} */ key) => {
    const value = await ask(`Set ${key}`, 'Set', {label: 'Value', rows: 3, cols: 40, required: false, spellcheck: 'false', autocomplete: 'off'});
    return value === null ? undefined : change('set-variable', {key, value}, `${key} is set.`);
  };
  const add = async () => {
    const key = await ask('Add a variable', 'Next', {label: 'Name', pattern: '[A-Za-z_][A-Za-z0-9_]*', autocapitalize: 'none'});
    return key === null ? undefined : set(key);
  };
  const remove = async (/** @type {string} */ key) => ((await ask(`Remove ${key}?`, 'Remove')) === null ? undefined : change('remove-variable', {key}, `${key} is removed.`));
  return follow(signal, async () => {
    /** @type {[string, Item][]} */
    const all = Object.entries(await get(path`/skep/stacks/${name}/variables`));
    const services = (await servicesOfStack(name)).filter(one => !isJob(one));
    const status = (/** @type {string} */ key, /** @type {number} */ version) => {
      const used = services.map(one => Number(one.Spec.TaskTemplate.ContainerSpec.Labels?.[`skep.variable.${key}`])).filter(Boolean);
      const other = used.find(running => running !== version);
      return other ? toned('busy', `staged: version ${other} runs`) : toned('soft', used.length ? 'deployed' : 'in no running service');
    };
    const rows = all.filter(([, one]) => one.Version).map(([key, one]) => ({
      key,
      cells: [h('code', {}, key), one.Version, status(key, one.Version), moment(one.UpdatedAt), [action('Set', key, () => set(key)), ' ', action('Remove', key, () => remove(key))]],
    }));
    const note = 'The compose file uses them as ${NAME}. A change is deployed as a release, and no value can be read back.';
    const list = rows.length ? [h('p', {class: 'soft'}, note), table('Variables', ['Name', 'Version', 'Status', 'Changed', 'Action'], rows)] : empty('No variables.', note);
    show(pane, list, h('div', {class: 'bar'}, action('Add', 'a variable', add)));
  });
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {Item[]} services */
export async function stackBackups(pane, signal, services) {
  const planned = services.filter(one => one.Spec.Labels?.['skep.backup']).sort((a, b) => byText(a.Spec.Name, b.Spec.Name));
  if (!planned.length) return show(pane, empty('Nothing is backed up.', 'Give a service with volumes backup and backup-to under x-skep.'));
  await Promise.all(planned.map(one => backups(pane.appendChild(h('section', {}, h('h2', {}, one.Spec.Name))), signal, one.ID)));
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name */
export function forks(pane, signal, name) {
  const row = (/** @type {Item} */ fork) => {
    const wake = action('Wake', fork.Name, async () => (await send('POST', path`/api/skep/stacks/${fork.Name}/fork/wake`), `${fork.Name} is waking.`));
    const remove = action('Remove', fork.Name, async () => {
      if ((await ask(`Remove fork ${fork.Name}, with its copy of the data?`, 'Remove')) === null) return;
      await run('remove-stack', {name: fork.Name});
      return `${fork.Name} is removed.`;
    });
    const state = toned(fork.State === 'awake' ? 'good' : 'soft', fork.State);
    return {key: fork.ID, cells: [link(fork.Name, 'stack', fork.Name), fork.Purpose || 'preview', state, moment(fork.DataAt), moment(fork.ExpiresAt), [fork.State === 'asleep' && wake, ' ', remove]]};
  };
  return follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get('/skep/forks');
    const own = all.find(fork => fork.Name === name);
    const rows = all.filter(fork => fork.Source === name).map(row);
    if (own) return show(pane, h('p', {}, 'This stack is a fork of ', link(own.Source, 'stack', own.Source), `, and expires on ${moment(own.ExpiresAt)}.`));
    const hint = ['A fork is a copy of the stack with its data: ', h('code', {}, `skep deploy -p NAME --from ${name}`)];
    show(pane, rows.length ? table('Forks', ['Fork', 'Purpose', 'State', 'Data from', 'Expires', 'Action'], rows) : empty('No forks.', hint));
  });
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name */
export function composeFile(pane, signal, name) {
  return follow(signal, async () => {
    const {number, files, obstacle} = await deployedFiles(name);
    if (files.length) {
      const editing = obstacle ? toned('soft', obstacle) : h('a', {class: 'button', href: address('deploy', name)}, 'Edit and deploy');
      return show(pane, h('div', {class: 'bar apart'}, h('p', {}, `As it was written for release ${number}. Later changes by stack deploy or service update are not in it.`), editing), files.map(([title, text]) => [h('h2', {}, title), h('pre', {}, text)]));
    }
    const why = session.role === 'change' ? 'The running release has no file on record.' : 'The file may hold passwords, so your role does not see it.';
    show(pane, h('p', {class: 'soft'}, `${why} This outline is made from the services, without the values of their variables.`), h('pre', {}, outline(name, await servicesOfStack(name))));
  });
}

/** @param {string} stack @param {Item[]} services */
function outline(stack, services) {
  const short = (/** @type {string} */ name) => (name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name);
  const lines = ['services:'];
  for (const service of services.sort((a, b) => byText(a.Spec.Name, b.Spec.Name))) {
    const {Name: name, Mode: mode, TaskTemplate: task} = service.Spec;
    const list = (/** @type {string} */ key, /** @type {string[]} */ items) => (items.length ? [`    ${key}:`, ...items.map(item => `      - ${item}`)] : []);
    /** @type {Item[][]} */
    const [mounts, published, secrets] = [task.ContainerSpec.Mounts ?? [], service.Endpoint?.Ports ?? [], task.ContainerSpec.Secrets ?? []];
    lines.push(
      `  ${short(name)}:`,
      `    image: ${imageOf(task)}`,
      ...list('ports', [...published.map(port => `${port.PublishedPort ?? ''}:${port.TargetPort}/${port.Protocol}`), ...routesOf(service).map(route => `${route}/https`)]),
      ...list('environment', (task.ContainerSpec.Env ?? []).map((/** @type {string} */ pair) => `${pair.split('=')[0]}=(hidden)`)),
      ...list('volumes', mounts.map(mount => `${short(mount.Source ?? '')}:${mount.Target}`)),
      ...list('secrets', secrets.map(secret => short(secret.SecretName))),
      `    deploy: {${mode.Replicated ? `replicas: ${mode.Replicated.Replicas}` : `mode: ${mode.Global ? 'global' : 'job'}`}}`,
    );
  }
  return lines.join('\n');
}
