// The nodes with their tasks, and what moves now.

import {action, edit, get, isAdministrator, path, session} from '../api.js';
import {address, ask, byText, h, show, toned} from '../dom.js';
import {follow, followLoad} from '../live.js';
import {followProblems, isInCrashLoop} from '../problems.js';
import {healthBadge} from '../stack_health.js';
import {byId, gauges, hostOf, nodeState, taskName, taskState, taskTable, taskTone, tasksWith} from '../swarm.js';

/** @import {Item} from '../api.js' */

/** With more tasks on a node, those of one service and state are one entry. */
const TASKS_NAMED_MAX = 40;
const MOVING_SHOWN_MAX = 50;

/** @type {import('../main.js').View} */
export async function cluster(root, signal) {
  const state = h('div');
  root.append(h('h1', {}, 'Cluster'), state);
  /** @type {Map<string, Item>} */
  let loads = new Map();
  let draw = () => {};
  await follow(signal, async () => {
    const wanted = tasksWith({'desired-state': ['ready', 'running', 'complete']});
    const [nodes, services, all] = await Promise.all([get('/nodes'), get('/services'), wanted]);
    const tasks = all.filter(task => taskTone(task) !== 'soft');
    draw = () => show(state, picture(nodes, byId(services), tasks, loads));
    draw();
  });
  followLoad(signal, samples => {
    loads = samples[samples.length - 1].nodes;
    draw();
  });
  followProblems(signal, () => draw());
}

/** @param {Item[]} nodes @param {Map<string, Item>} services @param {Item[]} tasks @param {Map<string, Item>} loads */
function picture(nodes, services, tasks, loads) {
  nodes.sort((a, b) => byText(hostOf(a), hostOf(b)));
  const ofNodes = Map.groupBy(tasks, task => task.NodeID);
  const moving = tasks.filter(task => taskTone(task) !== 'good');
  const ready = nodes.filter(node => node.Status.State === 'ready').length;
  const isLed = nodes.some(node => node.ManagerStatus?.Leader);
  const summary = `${ready} of ${nodes.length} nodes ready, ${services.size} services, ${tasks.length - moving.length} of ${tasks.length} tasks running`;
  return [
    h('p', {class: 'soft'}, summary, !isLed && toned('bad', '. The swarm has no leader: this is the last known state.')),
    h('div', {class: 'cards'}, nodes.map(node => card(node, ofNodes.get(node.ID) ?? [], services, loads.get(node.ID)))),
    h('h2', {}, 'Moving or waiting'),
    taskTable('Tasks that are moving or waiting', moving.slice(0, MOVING_SHOWN_MAX), services, byId(nodes)),
    h('p', {class: 'soft'}, moving.length > MOVING_SHOWN_MAX && `And ${moving.length - MOVING_SHOWN_MAX} more.`),
  ];
}

/** @param {Item} node @param {Item[]} tasks @param {Map<string, Item>} services @param {Item | undefined} load */
function card(node, tasks, services, load) {
  const {Labels: labels, Role: role} = node.Spec;
  /** @type {Item[]} */
  const tunnelProblems = node.TunnelProblems ?? [];
  const state = nodeState(node);
  const facts = [node.ManagerStatus?.Leader ? 'leader' : role, node.Status.Addr, node.Description.Engine?.EngineVersion];
  return h(
    'section',
    {class: state.tone === 'bad' ? 'card hurts' : 'card', 'data-key': node.ID, 'aria-label': `Node ${hostOf(node)}`},
    h('div', {class: 'title'}, h('strong', {}, hostOf(node)), healthBadge(state)),
    h('p', {class: 'soft'}, [...facts, ...Object.entries(labels ?? {}).map(pair => pair.join('='))].join(' · ')),
    tunnelProblems.map(problem => h('p', {class: problem.BlocksTraffic ? 'bad' : 'busy'}, problem.Description)),
    gauges(load),
    !session.isLimited && h('p', {}, h('a', {href: address('node', node.ID), 'aria-label': `Past usage of ${hostOf(node)}`}, 'Past usage')),
    h('ul', {class: 'tasks'}, entries(node, tasks, services)),
    isAdministrator() && h('div', {class: 'bar'}, actions(node)),
  );
}

/** @param {Item} node @param {Item[]} tasks @param {Map<string, Item>} services */
function entries(node, tasks, services) {
  const groups = Map.groupBy(tasks, task => (tasks.length > TASKS_NAMED_MAX ? `${task.ServiceID} ${taskState(task)}` : task.ID));
  const all = [...groups].map(([key, [task, ...more]]) => {
    const service = services.get(task.ServiceID);
    const name = more.length ? `${service?.Spec.Name} × ${more.length + 1}` : taskName(task, service, node);
    const href = more.length ? address('service', task.ServiceID) : address('task', task.ID);
    if (isInCrashLoop(service?.Spec.Name) && taskTone(task) !== 'good') return {key, href, tone: 'bad', text: `${name} crash loop`};
    return {key, href, tone: taskTone(task), text: taskTone(task) === 'good' ? name : `${name} ${taskState(task)}`};
  });
  all.sort((a, b) => byText(a.text, b.text));
  return all.map(({key, href, tone, text}) => h('li', {'data-key': key}, h('a', {href, class: tone}, text)));
}

/** @param {Item} node */
function actions(node) {
  const name = hostOf(node);
  const set = (/** @type {string} */ verb, /** @type {string} */ effect, /** @type {Item} */ fields) =>
    action(verb, name, async () => {
      if ((await ask(`${verb} ${name}? ${effect}`, verb)) === null) return;
      await edit(path`/nodes/${node.ID}`, spec => Object.assign(spec, fields));
      return `${name} is changed.`;
    });
  const label = action('Label', name, async () => {
    const pair = await ask(`Label ${name}`, 'Set', {label: 'KEY=VALUE, or KEY alone to remove it', pattern: '[^=]+(=.*)?'});
    if (pair === null) return;
    const [key, ...value] = pair.split('=');
    await edit(path`/nodes/${node.ID}`, spec => (spec.Labels = {...spec.Labels, [key]: value.length ? value.join('=') : undefined}));
    return `${name} is changed.`;
  });
  return [
    node.Spec.Availability === 'active'
      ? set('Drain', 'Its tasks and their volumes move to other nodes.', {Availability: 'drain'})
      : set('Activate', 'It gets tasks again.', {Availability: 'active'}),
    node.Spec.Role === 'worker'
      ? set('Promote', 'It becomes a Raft voter and receives all secrets.', {Role: 'manager'})
      : set('Demote', 'It is no longer a Raft voter.', {Role: 'worker'}),
    label,
  ];
}
