// One stack: its state, what can be done to it, and its tabs.

import {action, get, path, run, session} from '../api.js';
import {address, ask, byText, empty, h, link, moment, notify, show, table, tabs, toned} from '../dom.js';
import {follow} from '../live.js';
import {followProblems, problemCards, problems} from '../problems.js';
import {addressesOf, healthBadge, healthOf} from '../stack_health.js';
import {imageOf, isJob, isStopped, isUpdating, ports, replicas, routesOf, servicesOfStack, updateState} from '../swarm.js';
import {ALL_SERVICES, logs} from './panes.js';
import {lifecycleActions, scaleAction} from './service_actions.js';
import {composeFile, forks, stackBackups, variables} from './stack_data.js';
import {eventList, followEvents, timeline} from './timeline.js';
import {KINDS, usagePlots} from './usage.js';

/** @import {Item} from '../api.js' */

const TITLES = ['Summary', 'Timeline', 'Logs', 'Releases', 'Variables', 'Backups', 'Forks', 'File'];
const RECENT_EVENTS_MAX = 8;

/** @type {import('../main.js').View} */
export async function stack(root, signal, [name, tab = 'summary', ...times]) {
  const [head, pane] = [h('div'), h('div')];
  const url = path`/skep/stacks/${name}`;
  root.append(head, tabs('Stack', tab, TITLES, 'stack', name), pane);
  // Another team's stack would look like one without services.
  if (session.isLimited) await get(`${url}/variables`);
  /** @type {Item[][]} */
  let [services, newest] = [[], []];
  const draw = () => show(head, heading(name, services, newest.find(one => one.Stack === name)));
  await follow(signal, async () => {
    [services, newest] = await Promise.all([servicesOfStack(name), get('/skep/releases')]);
    draw();
  });
  followProblems(signal, draw);
  if (tab === 'releases') return releases(pane, signal, name);
  if (tab === 'variables') return variables(pane, signal, name);
  const isRemoved = !newest.some(one => one.Stack === name);
  if (!services.length && (isRemoved || !['timeline', 'logs', 'file'].includes(tab))) {
    return show(pane, empty(`Stack ${name} has no services.`, isRemoved ? 'Its history was removed with it.' : 'Its timeline says who removed them.'));
  }
  if (tab === 'timeline') return timeline(pane, signal, name, Number(times[0]));
  if (tab === 'logs') {
    const [from, to, service] = times;
    if (service) pane.append(h('p', {}, `The last lines of each task of ${service === ALL_SERVICES ? name : service}. `, link('All lines of the stack', 'stack', name, 'logs', from, to)));
    return logs(pane, signal, url, [from, to].map(Number), service);
  }
  if (tab === 'backups') return stackBackups(pane, signal, services);
  if (tab === 'forks') return forks(pane, signal, name);
  if (tab === 'file') return composeFile(pane, signal, name);
  return summary(pane, signal, name, services.some(one => routesOf(one).length));
}

/** @param {string} name @param {Item[]} services @param {Item | undefined} release The newest. */
function heading(name, services, release) {
  const alerts = problems.open?.filter(one => one.Stack === name) ?? [];
  const remove = action('Remove', `stack ${name}`, async () => {
    if ((await ask(`Remove stack ${name}? Its volumes stay. Its logs and its timeline are deleted.`, 'Remove')) === null) return;
    await run('remove-stack', {name});
    location.hash = address('overview');
    return `${name} is removed.`;
  });
  const cancel = action('Cancel release', `${release?.Number}`, async () => {
    if ((await ask(`Cancel release ${release?.Number} of ${name}, and roll it back?`, 'Roll back')) === null) return;
    notify(`Rolling ${name} back…`, 'busy');
    await run('cancel-release', {name});
    return `The release of ${name} is cancelled.`;
  });
  const deploy = session.role === 'change' && h('a', {class: 'button primary', href: address('deploy', name), 'aria-label': `Deploy ${name}`}, 'Deploy');
  const buttons = release?.IsInProgress ? [cancel] : [deploy, ...lifecycleActions(name, services), (services.length > 0 || release) && remove];
  return [
    h('div', {class: 'heading'}, h('div', {class: 'title'}, h('h1', {}, `Stack ${name}`), healthBadge(healthOf(services, alerts, release?.IsInProgress))), h('div', {class: 'bar'}, buttons)),
    h('p', {class: 'addresses'}, addressesOf(services, 5)),
    h('div', {class: 'list'}, progress(services, release), problemCards(alerts, false)),
  ];
}

/** @param {Item[]} services @param {Item | undefined} release */
function progress(services, release) {
  const changing = services.filter(one => isUpdating(one) || (!isJob(one) && one.ServiceStatus.RunningTasks !== one.ServiceStatus.DesiredTasks));
  if (!release?.IsInProgress && !services.some(isUpdating)) return false;
  const lines = changing.map(one => h('p', {'data-key': one.ID}, `${one.Spec.Name} `, replicas(one), isUpdating(one) && ` · ${one.UpdateStatus.Message}`));
  const title = release?.IsInProgress ? `Release ${release.Number} is in progress` : 'An update is in progress';
  return h('div', {class: 'card', role: 'status'}, h('p', {}, h('strong', {}, title)), h('progress', {'aria-label': title}), lines);
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name @param {boolean} hasRoutes */
async function summary(pane, signal, name, hasRoutes) {
  const [members, drawn, recent] = [h('div'), h('div'), h('div')];
  pane.append(members, h('h2', {}, 'Usage'), drawn, h('h2', {}, 'Recently'), recent);
  await follow(signal, async () => {
    const services = (await servicesOfStack(name)).sort((a, b) => byText(a.Spec.Name, b.Spec.Name));
    const rows = services.map(one => ({
      key: one.ID,
      cells: [link(one.Spec.Name, 'service', one.ID), [replicas(one), ' ', isStopped(one) ? toned('soft', 'stopped') : !one.UpdateStatus?.State.endsWith('completed') && updateState(one)], imageOf(one.Spec.TaskTemplate), ports(one), scaleAction(one)],
    }));
    show(members, table('Services', ['Service', 'Running', 'Image', 'Addresses', 'Action'], rows));
  });
  const {processors, memory, disk, starts, requests, responses} = KINDS;
  const showLogs = (/** @type {number} */ from, /** @type {number} */ to) => (location.hash = address('stack', name, 'logs', `${from}`, `${to}`));
  const kinds = [...(hasRoutes ? [requests, responses] : []), processors, memory, disk, starts];
  const {mark} = await usagePlots(drawn, signal, path`/skep/stacks/${name}`, kinds, showLogs);
  followEvents(signal, name, recent, events => {
    mark(events.filter(one => one.Kind === 'release' || (one.Kind === 'alert' && one.IsProblem)).map(one => ({at: Date.parse(one.Time) / 1000, isProblem: one.IsProblem})));
    return [eventList(name, events.slice(-RECENT_EVENTS_MAX)), h('p', {}, events.length > RECENT_EVENTS_MAX && link('The whole timeline', 'stack', name, 'timeline'))];
  });
}

/** @param {HTMLElement} pane @param {AbortSignal} signal @param {string} name */
function releases(pane, signal, name) {
  return follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get(path`/skep/stacks/${name}/releases`);
    if (!all.length) return show(pane, empty('No releases.', 'skep deploy makes them, and skep stack deploy does not.'));
    const current = all.findLast(release => release.Status === 'succeeded');
    const newest = all[all.length - 1];
    const rows = all.toReversed().map(release => releaseRow(name, release, release === current));
    show(pane, h('p', {class: 'bad'}, newest.Cause && `Release ${newest.Number}: ${newest.Cause}`), table('Releases', ['Release', 'Status', 'Created', 'By', 'Commit', 'Images', 'Action'], rows));
  });
}

/** @param {string} name @param {Item} release @param {boolean} isCurrent */
function releaseRow(name, release, isCurrent) {
  const number = String(release.Number);
  const rollBack = action('Roll back', `to release ${number}`, async () => {
    const question = `Roll ${name} back to release ${number}? Variables and secrets get their values of that time, and settings that were changed outside its file are lost. Stopped services start again. Volumes and migrations stay as they are.`;
    const keeps = await ask(question, 'Roll back', {label: 'Keep the present values, such as a rotated password', type: 'checkbox', required: false});
    if (keeps === null) return;
    notify(`Rolling ${name} back…`, 'busy');
    const output = await run('roll-back-stack', {name, release: number, keepsVariables: Boolean(keeps)});
    const warnings = output.split('\n').filter(line => line.startsWith('WARNING'));
    notify([`${name} runs release ${number} again.`, ...warnings].join(' '), warnings.length ? 'busy' : 'good');
    return undefined;
  });
  const hasSucceeded = release.Status === 'succeeded';
  const word = release.IsInProgress ? 'in progress' : release.Status;
  const status = isCurrent ? toned('good', 'current') : toned(hasSucceeded ? 'soft' : release.Status === 'unfinished' ? 'busy' : 'bad', word);
  const images = [...new Set(release.Services.map((/** @type {Item} */ one) => imageOf(one.Spec.TaskTemplate)))].join(', ');
  return {key: number, cells: [number, status, moment(release.CreatedAt), release.Author, release.Commit, images, hasSucceeded && !isCurrent && rollBack]};
}
