// Images, volumes, secrets and configs: who uses each, and what can go.

import {Refusal, action, awaitUpdate, edit, get, isAdministrator, path, send, session} from '../api.js';
import {ask, byText, bytes, h, moment, reason, show, table, toned} from '../dom.js';
import {follow} from '../live.js';
import {STACK_LABEL} from '../swarm.js';

/** @import {Item} from '../api.js' */
/** @import {View} from '../main.js' */

/**
 * @typedef {object} Entry
 * @property {string} key
 * @property {string} name
 * @property {string[]} facts
 * @property {string[]} users
 * @property {string[]} urls Each removes one copy.
 * @property {import('../dom.js').Leaf} [change] The button that changes it.
 * @property {string} [loss] Says what a removal loses.
 */

/** Asks for the whole swarm's; a node that is no manager has none. @param {string} url @returns {Promise<Item[]>} */
const ofSwarm = url => get(url).catch(error => (error instanceof Refusal && error.status === 503 ? [] : Promise.reject(error)));

/** Returns the start of the paths that a node answers. @param {string} node @param {Item} info This node's. */
const on = (node, info) => (node === info.Swarm.NodeID ? '' : path`/skep/nodes/${node}`);

/** @param {Item} container @returns {string} */
const userOf = container => container.Labels['com.docker.swarm.service.name'] ?? container.Names[0].slice(1);

/** @param {string} title @param {string[]} head @param {() => Promise<Entry[]>} list @param {string} note @param {() => import('../dom.js').Leaf} [add] @returns {View} */
function listing(title, head, list, note, add) {
  const row = (/** @type {Entry} */ {key, name, facts, users, urls, change, loss = ''}) => {
    const remove = action('Remove', name, async () => {
      if ((await ask(`Remove ${name} for good${urls.length > 1 ? ` from ${urls.length} nodes` : ''}?${loss}`, 'Remove')) === null) return;
      for (const url of urls) await send('DELETE', `/api${url}`);
      return `${name} is removed.`;
    });
    return {key, cells: [name, ...facts, users.length ? [...new Set(users)].join(', ') : [toned('busy', 'unused'), ' ', urls.length ? remove : ''], ...(change === undefined ? [] : [change])]};
  };
  return async (root, signal) => {
    const place = h('div');
    root.append(h('div', {class: 'bar'}, h('h1', {}, title), add?.()), h('p', {class: 'soft'}, note), place);
    await follow(signal, async () => {
      const all = (await list()).sort((a, b) => byText(a.name, b.name) || byText(a.facts[0], b.facts[0]));
      show(place, table(title, ['Name', ...head, 'Used by', ...(add ? ['Action'] : [])], all.map(row)));
    });
  };
}

const OTHER_NODES = 'For other nodes, only use by services is shown. A node refuses to remove anything that a container uses.';

export const images = listing('Images', ['Nodes', 'Size'], async () => {
  const [copies, own, containers, info] = await Promise.all([ofSwarm('/skep/images'), get('/images/json'), get('/containers/json?all=1'), get('/info')]);
  const local = own.map((/** @type {Item} */ one) => ({Id: one.Id, Names: one.RepoTags ?? [], Size: one.Size, Node: info.Name, NodeID: info.Swarm.NodeID, Services: [], isHere: true}));
  return [...Map.groupBy([...local, ...copies], copy => copy.Id)].flatMap(([id, all]) => {
    const names = [...new Set(all.flatMap(copy => copy.Names).filter(name => !/@|<none>/.test(name)))];
    const users = [...all.flatMap(copy => copy.Services), ...containers.filter((/** @type {Item} */ one) => one.ImageID === id).map(userOf)];
    // The steps of builds.
    if (!names.length && !users.length && !all[0].isHere) return [];
    const facts = [[...new Set(all.map(copy => copy.Node))].sort(byText).join(', '), bytes(all[0].Size)];
    const entry = (/** @type {string} */ name) => {
      const holders = all.filter(copy => !name || copy.Names.includes(name));
      const urls = session.isLimited ? [] : [...new Set(holders.map(copy => on(copy.NodeID, info) + path`/images/${name || id}`))];
      return {key: id + name, name: name || id.slice(7, 19), facts, users, urls};
    };
    return (names.length ? names : ['']).map(entry);
  });
}, OTHER_NODES);

/** Describes where a copy of a volume is in trouble or on its way. @param {Item} copy @returns {string} */
function volumeState(copy) {
  if (copy.Standby?.IsFailingOver) return 'failing over';
  if (copy.NodeState === 'down') return 'its node is down';
  if (copy.Copy === 'missing') return copy.NodeState ? 'gone from its node' : 'its node is not in the swarm';
  if (copy.DrainObstacle) return `stays on its drained node: ${copy.DrainObstacle}`;
  if (copy.Move) return `move to ${copy.Move.To}: ${copy.Move.Error || copy.Move.Phase}`;
  if (copy.Standby?.Problems.length) return `standby: ${copy.Standby.Problems.join('; ')}`;
  return copy.LastFailover ? `failed over from ${copy.LastFailover.From} ${age(copy.LastFailover.At)}` : '';
}

/** Says where a volume's standby is, and how old. @param {Item | undefined} standby @returns {string} */
function standbyState(standby) {
  if (!standby) return '';
  if (!standby.Snapshot) return standby.Node ? `${standby.Node}, incomplete` : 'none';
  return `${standby.Node}, ${Math.ceil(standby.Snapshot.AgeSeconds)} s old (every ${Math.ceil(standby.Snapshot.IntervalSeconds)} s)`;
}

/** @param {string} at @returns {string} */
function age(at) {
  const minutes = Math.max(0, Math.round((Date.now() - Date.parse(at)) / 60000));
  const words = new Intl.RelativeTimeFormat('en');
  if (minutes < 120) return words.format(-minutes, 'minute');
  return minutes < 2880 ? words.format(-Math.round(minutes / 60), 'hour') : words.format(-Math.round(minutes / 1440), 'day');
}

export const volumes = listing('Volumes', ['Node', 'Copy', 'Size', 'Last backup', 'Standby', 'State'], async () => {
  const [copies, own, containers, services, info] = await Promise.all([ofSwarm('/skep/volumes?all=1'), get('/volumes'), get('/containers/json?all=1'), ofSwarm('/services'), get('/info')]);
  const exists = (/** @type {Item} */ copy) => copy.Copy !== 'missing' && copy.Copy !== 'new';
  const isHere = (/** @type {Item} */ copy) => copy.NodeID === info.Swarm.NodeID && exists(copy);
  const local = (own.Volumes ?? []).map((/** @type {Item} */ one) => ({
    Name: one.Name, Node: info.Name, NodeID: info.Swarm.NodeID, Services: [],
    ...copies.find(copy => isHere(copy) && copy.Name === one.Name),
  }));
  return [...local, ...copies.filter(copy => !isHere(copy))].map(copy => {
    const mounts = (/** @type {Item[] | undefined} */ all, /** @type {string} */ key) => all?.some(mount => mount[key] === copy.Name);
    // A service that has never run needs the volume too, unless another copy is its current one.
    const named = services.filter(one => copy.Copy !== 'stale' && mounts(one.Spec.TaskTemplate.ContainerSpec.Mounts, 'Source')).map(one => one.Spec.Name);
    const mounted = containers.filter((/** @type {Item} */ one) => isHere(copy) && mounts(one.Mounts, 'Name')).map(userOf);
    const users = [...copy.Services, ...named, ...mounted];
    const backupPlace = copy.RemovedBackupNode ? `, on removed node ${copy.RemovedBackupNode}` : '';
    const lastBackup = copy.BackedUpAt ? age(copy.BackedUpAt) + backupPlace : copy.ID ? 'never' : '';
    const lastUser = !users.length && copy.LastUser ? `last used by ${copy.LastUser}` : '';
    const facts = [copy.Node, copy.Copy === 'unused' ? '' : copy.Copy ?? '', typeof copy.Size === 'number' ? bytes(copy.Size) : '', lastBackup, standbyState(copy.Standby), volumeState(copy) || lastUser];
    const urls = exists(copy) && isAdministrator() ? [on(copy.NodeID, info) + path`/volumes/${copy.Name}`] : [];
    const loss = copy.Copy === 'current' ? ` It is the only current copy of the data of ${copy.LastUser}.` : '';
    return {key: `${copy.NodeID} ${copy.Name} ${exists(copy)}`, name: copy.Name, facts, users, urls, loss};
  });
}, OTHER_NODES);

/** The labels whose value is the name of a secret. Those of routes may end with `@HOST`. */
const SECRET_LABELS = /^skep\.(https-(secret|basic-auth|dns)(@.*)?|backup-(password-)?secret)$/;

/** @param {Item} service @param {RegExp} keys @param {string} name */
function namesSecret({Spec: {Labels: labels = {}}}, keys, name) {
  return Object.entries(labels).some(([key, own]) => keys.test(key) && [own.replace(/^\/+/, ''), `${labels['com.docker.stack.namespace']}_${own}`].includes(name));
}

/** Lists the releases that the stacks of `services` can be rolled back to. @param {Item[]} services @returns {Promise<Item[]>} */
async function succeededReleases(services) {
  const stacks = new Set(services.map(one => one.Spec.Labels?.[STACK_LABEL]).filter(Boolean));
  const lists = await Promise.all([...stacks].map(async stack => {
    /** @type {Item[]} */
    const releases = await get(path`/skep/stacks/${stack}/releases`).catch(error => (error instanceof Refusal && error.status < 500 ? [] : Promise.reject(error)));
    return releases.filter(release => release.Status === 'succeeded').map(release => ({...release, title: `release ${release.Number} of ${stack}`}));
  }));
  return lists.flat();
}

/** @param {'Secret' | 'Config'} kind */
async function given(kind) {
  const url = `/${kind.toLowerCase()}s`;
  /** @type {Item[][]} */
  const [all, services] = await Promise.all([get(url), get('/services')]);
  const releases = await succeededReleases(services);
  return all.map(({ID: id, Spec: {Name: name}, UpdatedAt: at}) => {
    const mounts = (/** @type {Item | undefined} */ spec) =>
      spec?.TaskTemplate.ContainerSpec[`${kind}s`]?.some((/** @type {Item} */ file) => file[`${kind}ID`] === id || file[`${kind}Name`] === name);
    const isNamed = (/** @type {Item} */ one) => kind === 'Secret' && namesSecret(one, SECRET_LABELS, name);
    const users = services.flatMap(one => (mounts(one.Spec) || isNamed(one) ? [one.Spec.Name] : mounts(one.PreviousSpec) ? [`${one.Spec.Name} (previous)`] : []));
    const needing = releases.filter(release => release.Services.some((/** @type {Item} */ one) => mounts(one.Spec))).map(release => release.title);
    const loss = needing.length ? ` A rollback to ${needing.join(' or ')} may need it.` : '';
    const change = kind === 'Secret' ? !name.startsWith('skep.') && action('Change', name, () => changeSecret(id, name)) : undefined;
    return {key: id, name, change, facts: [moment(at)], users: kind === 'Secret' && name.startsWith('skep.https') ? ['the HTTPS proxy'] : users, urls: [`${url}/${id}`], loss};
  });
}

/** Asks for a secret's content, and returns it in Base64. @param {string} question */
async function askForContent(question) {
  const text = await ask(question, 'Save', {label: 'Content', rows: 4, cols: 40, spellcheck: 'false', autocomplete: 'off'});
  return text && btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(''));
}

/** @param {string} id @param {string} name */
async function changeSecret(id, name) {
  /** @type {Item[]} */
  const services = await get('/services');
  const warning = `${name} is the password of a backup repository. Add the new one with restic key add first, or its backups cannot be read or made.`;
  if (services.some(one => namesSecret(one, /^skep\.backup-password-secret$/, name)) && (await ask(warning, 'Continue')) === null) return undefined;
  const data = await askForContent(`Change ${name}, and restart the services that use it`);
  if (!data) return undefined;
  await edit(path`/secrets/${id}`, spec => (spec.Data = data));
  const mounts = (/** @type {Item} */ file) => file.SecretID === id || file.SecretName === name;
  return awaitUpdate(`${name} is changed`, services.filter(one => one.Spec.TaskTemplate.ContainerSpec.Secrets?.some(mounts))).catch(error => {
    throw new Error(`${reason(error)} ${name} keeps the new content, which the next deploy or rollback of a stack uses: change it again if it is wrong.`);
  });
}

async function createSecret() {
  const name = await ask('Create a secret', 'Next', {label: 'Name', autocapitalize: 'none'});
  const data = name && (await askForContent(`Create ${name}`));
  if (!data) return undefined;
  await send('POST', '/api/secrets/create', {Name: name, Data: data});
  return `${name} is created.`;
}

export const secrets = listing('Secrets', ['Changed'], () => given('Secret'), 'Their content is never shown.', () => action('Create', 'a secret', createSecret));
export const configs = listing('Configs', ['Changed'], () => given('Config'), 'skep config inspect --pretty shows their content.');
