// One stack: its addresses and its releases.

import {action, get, path, run} from '../api.js';
import {ask, byText, h, link, moment, notify, show, table, toned} from '../dom.js';
import {follow} from '../live.js';
import {STACK_LABEL, imageOf, ports, replicas} from '../swarm.js';

/** @import {Item} from '../api.js' */

/** @type {import('../main.js').View} */
export async function stack(root, signal, [name]) {
  const [members, history] = [h('div'), h('div')];
  root.append(h('h1', {}, `Stack ${name}`), h('h2', {}, 'Services'), members, h('h2', {}, 'Releases'), history);
  const filters = JSON.stringify({label: [`${STACK_LABEL}=${name}`]});
  await follow(signal, async () => {
    /** @type {Item[][]} */
    const [services, releases] = await Promise.all([get(path`/services?status=true&filters=${filters}`), get(path`/skep/stacks/${name}/releases`)]);
    services.sort((a, b) => byText(a.Spec.Name, b.Spec.Name));
    const rows = services.map(one => ({key: one.ID, cells: [link(one.Spec.Name, 'service', one.ID), replicas(one), ports(one)]}));
    show(members, table('Services', ['Service', 'Running/wanted', 'Addresses'], rows));
    const current = releases.findLast(release => release.Status === 'succeeded');
    const head = ['Release', 'Status', 'Created', 'By', 'Commit', 'Images', 'Action'];
    const hint = !releases.length && h('p', {class: 'soft'}, 'skep deploy makes releases.');
    const newest = releases.at(-1);
    const cause = newest?.Cause && h('p', {class: 'bad'}, `Release ${newest.Number}: ${newest.Cause}`);
    show(history, table('Releases', head, releases.toReversed().map(release => releaseRow(name, release, release === current))), cause || hint);
  });
}

/** @param {string} name @param {Item} release @param {boolean} isCurrent */
function releaseRow(name, release, isCurrent) {
  const number = String(release.Number);
  const rollBack = action('Roll back', `to release ${number}`, async () => {
    if ((await ask(`Roll ${name} back to release ${number}? Settings that were changed outside its file are lost. Volumes and migrations stay as they are.`, 'Roll back')) === null) return;
    notify(`Rolling ${name} back…`, 'busy');
    await run('roll-back-stack', {name, release: number});
    return `${name} runs release ${number} again.`;
  });
  const hasSucceeded = release.Status === 'succeeded';
  const word = release.IsInProgress ? 'in progress' : release.Status;
  const status = isCurrent ? toned('good', 'current') : toned(hasSucceeded ? 'soft' : release.Status === 'unfinished' ? 'busy' : 'bad', word);
  const images = [...new Set(release.Services.map((/** @type {Item} */ one) => imageOf(one.Spec.TaskTemplate)))].join(', ');
  return {key: number, cells: [number, status, moment(release.CreatedAt), release.Author, release.Commit, images, hasSucceeded && !isCurrent && rollBack]};
}
