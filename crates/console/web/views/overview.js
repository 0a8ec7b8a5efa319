// The first page: open alerts, each stack, the nodes, and last the doctor's notes.

import {get, isAdministrator, pause, send, session} from '../api.js';
import {address, age, byText, empty, h, link, moment, reason, show, table, toned} from '../dom.js';
import {follow, followLoad} from '../live.js';
import {followProblems, problemCards, problems} from '../problems.js';
import {addressesOf, backupAge, healthBadge, healthOf} from '../stack_health.js';
import {STACK_LABEL, gauges, hostOf, nodeState, replicas} from '../swarm.js';

/** @import {Item} from '../api.js' */

const REQUESTS_PERIOD_MS = 60_000;
const ALERTS_SHOWN_MAX = 5;
const NODES_SHOWN_MAX = 12;
const TONES = ['bad', 'busy', 'good', 'soft'];

/** @type {import('../main.js').View} */
export async function overview(root, signal) {
  const [verdict, stacks, servers] = [h('div', {class: 'list'}), h('div'), h('div')];
  root.append(h('h1', {}, 'Overview'), verdict, h('h2', {}, 'Stacks'), stacks, h('h2', {}, 'Nodes'), servers);
  /** @type {Item[][]} */
  let [services, releases, nodes] = [[], [], []];
  /** @type {Item | undefined} */
  let traffic;
  /** @type {Item | undefined} */
  let delivery;
  const draw = () => {
    const all = describeStacks(services, releases);
    const loose = services.filter(one => !one.Spec.Labels?.[STACK_LABEL]);
    const hint = empty('Nothing is deployed yet.', ['Run ', h('code', {}, 'skep deploy'), ' beside a compose file', session.role === 'change' && [', or ', link('deploy one here', 'deploy')], '.'].flat());
    show(verdict, summary(all, loose, nodes), deliveryWarning(delivery));
    show(stacks, services.length ? h('div', {class: 'cards'}, all.map(one => stackCard(one, traffic)), loose.length > 0 && looseCard(loose)) : hint);
  };
  /** @type {Map<string, Item>} */
  let loads = new Map();
  const drawNodes = () => show(servers, nodeCards(nodes, loads));
  await follow(signal, async () => {
    [services, releases, nodes] = await Promise.all([get('/services?status=true'), get('/skep/releases'), get('/nodes')]);
    draw();
    drawNodes();
  });
  followProblems(signal, draw);
  followLoad(signal, samples => ((loads = samples[samples.length - 1].nodes), drawNodes()));
  (async () => {
    for (; !signal.aborted; await pause(REQUESTS_PERIOD_MS, signal)) {
      // Without a response, the cards have no plots, and the page has no word on the webhook.
      [traffic, delivery] = await Promise.all([get('/skep/requests').catch(() => undefined), isAdministrator() && get('/skep/alerts/settings').catch(() => undefined)]);
      draw();
    }
  })();
  if (!session.isLimited) root.append(h('h2', {}, 'Doctor'), doctor());
}

/** Puts those with problems first. @param {Item[]} services @param {Item[]} releases */
function describeStacks(services, releases) {
  const groups = [...Map.groupBy(services, one => one.Spec.Labels?.[STACK_LABEL] ?? '')].filter(([name]) => name);
  const all = groups.map(([name, members]) => {
    const release = releases.find(one => one.Stack === name);
    return {name, members, release, health: healthOf(members, problems.open?.filter(one => one.Stack === name) ?? [], release?.IsInProgress)};
  });
  return all.sort((a, b) => TONES.indexOf(a.health.tone) - TONES.indexOf(b.health.tone) || byText(a.name, b.name));
}

/** @param {number} count @param {string} noun */
const counted = (count, noun) => `${count} ${noun}${count === 1 ? '' : 's'}`;

/** @param {ReturnType<typeof describeStacks>} stacks @param {Item[]} loose @param {Item[]} nodes */
function summary(stacks, loose, nodes) {
  const line = (/** @type {string} */ tone, /** @type {string} */ text) => h('p', {class: `verdict ${tone}`, role: 'status'}, text);
  const {open, failure} = problems;
  if (!nodes.some(node => node.ManagerStatus?.Leader)) return line('bad', 'The swarm has no leader: this is the last known state');
  if (!open) return failure ? line('busy', `The alerts are not known: ${failure}`) : line('soft', 'Looking for problems…');
  if (open.length) {
    const more = open.length > ALERTS_SHOWN_MAX && h('p', {}, link(`All ${open.length} alerts`, 'alerts'));
    return [line('bad', `${counted(open.length, 'problem')} ${open.length === 1 ? 'needs' : 'need'} attention`), ...problemCards(open.slice(0, ALERTS_SHOWN_MAX), true), more];
  }
  const unsettled = [...stacks.map(one => one.health), healthOf(loose, [], false)].some(({tone}) => tone === 'bad' || tone === 'busy');
  const isAway = nodes.some(node => node.Status.State !== 'ready' && node.Spec.Availability !== 'drain');
  return unsettled || isAway ? line('busy', 'No alerts, but not everything is up') : line('good', 'Everything is all right');
}

/** Says so if a new alert would reach nobody. @param {Item | undefined} settings */
function deliveryWarning(settings) {
  const text = settings?.WebhookError ? `The webhook fails: ${settings.WebhookError}.` : settings?.MutedUntil && `Alerts are muted until ${moment(settings.MutedUntil)}.`;
  return text && h('p', {class: 'busy'}, text, ' ', link('See the settings', 'webhook'));
}

/** @param {ReturnType<typeof describeStacks>[0]} stack @param {Item | undefined} traffic */
function stackCard({name, members, release, health}, traffic) {
  const counts = traffic?.Stacks[name];
  return h(
    'section',
    {class: health.tone === 'bad' ? 'card stack hurts' : 'card stack', 'data-key': name, 'aria-label': `Stack ${name}`},
    h('div', {class: 'title'}, h('h3', {}, link(name, 'stack', name)), healthBadge(health)),
    h('p', {class: 'addresses'}, addressesOf(members, 2)),
    Array.isArray(counts?.Requests) && requestPlot(counts.Requests, counts.Errors),
    h('dl', {}, fact('Release', describeRelease(release)), fact('Services', members.length), fact('Backup', backupAge(members))),
  );
}

/** @param {string} name @param {import('../dom.js').Child} value */
const fact = (name, value) => h('div', {}, h('dt', {}, name), h('dd', {}, value));

/** @param {Item | undefined} release */
function describeRelease(release) {
  if (!release) return toned('soft', 'none');
  if (release.IsInProgress) return toned('busy', `${release.Number} in progress`);
  if (release.Status === 'succeeded') return `${release.Number}, ${age(release.CreatedAt)}`;
  return [release.Status === 'rolled back' && release.Current > 0 && `${release.Current}; `, toned('bad', `${release.Number} ${release.Status}`)];
}

/** Draws a bar for each quarter of an hour, with its errors in red. @param {number[]} requests @param {number[]} errors */
function requestPlot(requests, errors) {
  const HEIGHT = 20;
  const most = Math.max(1, ...requests);
  const svg = (/** @type {string} */ tag, /** @type {Record<string, string>} */ attributes) => {
    const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
    Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
    return element;
  };
  const bars = (/** @type {number[]} */ counts, /** @type {string} */ kind) =>
    svg('path', {class: kind, d: counts.map((count, at) => (count ? `M${at + 0.5} ${HEIGHT}v${-Math.max(1.5, (count / most) * HEIGHT).toFixed(1)}` : '')).join('')});
  const plot = svg('svg', {viewBox: `0 0 ${requests.length} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true'});
  plot.append(bars(requests, 'requests'), bars(errors, 'errors'));
  const [all, failed] = [requests, errors].map(counts => counts.reduce((sum, count) => sum + count, 0));
  const caption = [`${all.toLocaleString()} requests in 24 hours, `, failed ? toned('bad', `${failed.toLocaleString()} failed`) : 'none failed'];
  return h('figure', {class: 'spark'}, plot, h('figcaption', {class: 'soft'}, caption));
}

/** @param {Item[]} services Those in no stack. */
function looseCard(services) {
  const SHOWN_MAX = 4;
  const entries = services.toSorted((a, b) => byText(a.Spec.Name, b.Spec.Name)).slice(0, SHOWN_MAX).map(one => h('p', {}, link(one.Spec.Name, 'service', one.ID), ' ', replicas(one)));
  const more = services.length > SHOWN_MAX && h('p', {}, link(`All ${services.length}`, 'services'));
  return h('section', {class: 'card stack', 'aria-label': 'Services in no stack'}, h('div', {class: 'title'}, h('h3', {}, 'In no stack'), healthBadge(healthOf(services, [], false))), entries, more);
}

/** @param {Item[]} nodes @param {Map<string, Item>} loads */
function nodeCards(nodes, loads) {
  const sorted = nodes.toSorted((a, b) => TONES.indexOf(nodeState(a).tone) - TONES.indexOf(nodeState(b).tone) || byText(hostOf(a), hostOf(b)));
  const card = (/** @type {Item} */ node) => h(
    'section',
    {class: nodeState(node).tone === 'bad' ? 'card hurts' : 'card', 'data-key': node.ID, 'aria-label': `Node ${hostOf(node)}`},
    h('div', {class: 'title'}, h('h3', {}, h('a', {href: session.isLimited ? address('cluster') : address('node', node.ID)}, hostOf(node))), healthBadge(nodeState(node))),
    gauges(loads.get(node.ID)),
  );
  const more = nodes.length > NODES_SHOWN_MAX && h('p', {}, link(`All ${nodes.length} nodes`, 'cluster'));
  return [h('div', {class: 'cards small'}, sorted.slice(0, NODES_SHOWN_MAX).map(card)), more];
}

/** The findings are folded away, unless one is a problem. */
function doctor() {
  const [title, place] = [h('summary', {}, 'Examining…'), h('div')];
  const box = h('details', {class: 'card'}, title, place);
  const examine = async () => {
    const again = h('div', {class: 'bar'}, h('button', {onclick: examine}, 'Examine again'));
    try {
      // The command fails when it finds a problem.
      const done = await send('POST', '/run/doctor', {});
      if (!done.output) throw new Error(done.errors);
      /** @type {Item[]} */
      const all = JSON.parse(done.output).filter((/** @type {Item} */ found) => found.Level !== 'ok');
      const rows = all.map((found, at) => ({
        key: `${at}`,
        cells: [toned(found.Level === 'problem' ? 'bad' : 'busy', found.Level), found.Subject, `${found.Found}. ${found.Cost}`, found.Remedy],
      }));
      box.open ||= all.some(found => found.Level === 'problem');
      show(title, `${counted(all.length, 'note')} about this server`);
      show(place, table('Findings', ['Level', 'Subject', 'Found', 'Remedy'], rows), again);
    } catch (error) {
      show(title, 'This server cannot be examined');
      show(place, h('p', {class: 'bad'}, reason(error)), again);
    }
  };
  examine();
  return box;
}
