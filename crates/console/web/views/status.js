// Certificates, current alerts and the audit log.

import {get, isAdministrator} from '../api.js';
import {empty, h, link, moment, show, table, toned} from '../dom.js';
import {follow} from '../live.js';
import {followProblems, problemCards, problems} from '../problems.js';

/** @import {Item} from '../api.js' */
/** @import {View} from '../main.js' */

const AUDIT_ENTRIES_MAX = 500;

/** @type {View} */
export async function certificates(root, signal) {
  const place = h('div');
  root.append(h('h1', {}, 'Certificates'), place);
  await follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get('/skep/certificates');
    const rows = all.map(one => ({
      key: one.Host,
      cells: [one.Host, toned(one.Error ? 'bad' : one.State === 'valid' ? 'good' : 'busy', one.State), moment(one.ExpiresAt), one.Issuer, one.Services.join(', '), one.Error],
    }));
    show(place, table('Certificates', ['Host', 'State', 'Expires', 'Issuer', 'Services', 'Problem'], rows));
  });
}

/** @type {View} */
export async function alerts(root, signal) {
  const place = h('div', {class: 'list'});
  const note = h('p', {class: 'soft'}, 'The problems that exist now. Past ones are in the timeline of each stack.');
  root.append(h('div', {class: 'bar'}, h('h1', {}, 'Alerts'), isAdministrator() && link('Send them to a webhook', 'webhook')), note, place);
  followProblems(signal, () => {
    const {open, failure} = problems;
    if (!open) return show(place, failure ? h('p', {class: 'bad'}, failure) : h('p', {class: 'soft'}, 'Looking for problems…'));
    show(place, open.length ? problemCards(open, true) : empty('No alerts.'));
  });
}

/** @type {View} */
export async function audit(root, signal) {
  const place = h('div');
  const note = `The last ${AUDIT_ENTRIES_MAX} changes. The log begins with the first skep access create, and skep access log shows all of it.`;
  root.append(h('h1', {}, 'Audit log'), h('p', {class: 'soft'}, note), place);
  await follow(signal, async () => {
    /** @type {Item[]} */
    const all = await get(`/skep/access/log?last=${AUDIT_ENTRIES_MAX}`);
    const rows = all.toReversed().map(one => ({
      key: `${one.At} ${one.Manager}`,
      cells: [moment(one.At), one.Who, one.From, one.Action, one.Subject, toned(one.Result === 'accepted' ? 'soft' : 'bad', one.Result), one.Detail ?? ''],
    }));
    show(place, table('Entries', ['Time', 'Who', 'From', 'Action', 'Subject', 'Result', 'Detail'], rows));
  });
}
