// The path of a service's packets on every node, and the networks.

import {get, path} from '../api.js';
import {address, byText, h, link, show, table, toned} from '../dom.js';
import {follow} from '../live.js';

/** @import {Item} from '../api.js' */
/** @typedef {[boolean, string]} Hop Whether it works, and its name. */

const TASKS_SHOWN_MAX = 12;

/** @type {import('../main.js').View} */
export async function network(root, signal, [id]) {
  const [traced, list] = [h('div', {class: 'list'}), h('div')];
  /** @type {Item[]} */
  const services = await get('/services');
  services.sort((a, b) => byText(a.Spec.Name, b.Spec.Name));
  const options = services.map(one => h('option', {value: one.ID, selected: one.ID === id}, one.Spec.Name));
  const chosen = h('select', {required: true}, options);
  const trace = async () => {
    const answer = await get(path`/skep/networks/trace?all=1&service=${id}`);
    answer.Nodes.sort((/** @type {Item} */ a, /** @type {Item} */ b) => byText(a.Hostname, b.Hostname));
    show(traced, h('h2', {}, `Paths to ${answer.Name}`), answer.Nodes.map(onNode));
  };
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (chosen.value === id) dispatchEvent(new Event('hashchange'));
    else location.hash = address('network', chosen.value);
  };
  const form = h('form', {class: 'bar', onsubmit}, h('label', {}, 'Service', chosen), h('button', {}, 'Trace'));
  root.append(h('h1', {}, 'Network'), form, traced, h('h2', {}, 'Networks'), list);
  await follow(signal, async () => show(list, networks(...(await Promise.all([get('/networks'), get('/services')])))));
  if (id) await trace();
}

/** @param {Item[]} all @param {Item[]} services */
function networks(all, services) {
  const uses = (/** @type {Item} */ one) => [
    ...(one.Spec.TaskTemplate.Networks ?? []).map((/** @type {Item} */ attachment) => attachment.Target),
    ...(one.Endpoint?.VirtualIPs ?? []).map((/** @type {Item} */ attachment) => attachment.NetworkID),
  ];
  const rows = all.sort((a, b) => byText(a.Name, b.Name)).map(one => ({
    key: one.Id,
    cells: [
      one.Name,
      one.Driver,
      (one.IPAM?.Config ?? []).map((/** @type {Item} */ range) => range.Subnet).join(', '),
      services.filter(service => uses(service).includes(one.Id)).flatMap(service => [link(service.Spec.Name, 'network', service.ID), ' ']),
    ],
  }));
  return table('Networks', ['Name', 'Driver', 'Ranges', 'Services'], rows);
}

/** @param {Item} node */
function onNode(node) {
  /** @type {Hop[][]} */
  const paths = node.Error
    ? [[[false, node.Error]]]
    : [
        ...node.Ports.flatMap((/** @type {Item} */ port) => pathsOf(port, `port ${port.PublishedPort}/${port.Protocol}`, node.Balancer)),
        ...node.Networks.flatMap((/** @type {Item} */ net) => pathsOf(net, `${net.Name} ${net.VirtualIP ?? ''}`, net.VirtualIP ? node.Balancer : 'DNS')),
      ];
  const hop = (/** @type {Hop} */ [works, name]) => h('li', {}, toned(works ? 'good' : 'bad', works ? name : `fails: ${name}`));
  const hurts = paths.flat().some(([works]) => !works);
  return h(
    'section',
    {class: hurts ? 'card hurts' : 'card', 'aria-label': `Node ${node.Hostname}`},
    h('h3', {}, node.Hostname),
    paths.length ? paths.map(hops => h('ol', {class: 'path'}, hops.map(hop))) : h('p', {class: 'soft'}, 'This node has none of its networks or published ports.'),
  );
}

/** Lists a path for each problem and each task. @param {Item} way @param {string} start @param {string} balancer @returns {Hop[][]} */
function pathsOf(way, start, balancer) {
  const isLost = (/** @type {Item} */ task) => task.Way.Kind === 'nowhere';
  const toTask = (/** @type {Item} */ task) => [
    [true, balancer],
    isLost(task) ? [false, 'this node does not know where it is'] : [true, task.Way.Kind === 'here' ? `link ${task.Way.Link}` : `tunnel to ${task.Way.Node}`],
    ...(isLost(task) ? [] : [[true, `${task.Name || task.ID}, ${task.Connections} connections${task.Draining ? ', draining' : ''}`]]),
  ];
  /** @type {Item[]} */
  const tasks = way.Tasks.toSorted((/** @type {Item} */ a, /** @type {Item} */ b) => Number(isLost(b)) - Number(isLost(a)));
  const rests = [
    ...way.Problems.map((/** @type {string} */ problem) => [[false, problem]]),
    ...(tasks.length ? tasks.slice(0, TASKS_SHOWN_MAX).map(toTask) : [[[true, balancer], [false, 'no task takes connections']]]),
    ...(tasks.length > TASKS_SHOWN_MAX ? [[[true, `${tasks.length - TASKS_SHOWN_MAX} more tasks`]]] : []),
  ];
  return rests.map(rest => [[true, start], ...rest]);
}
