// Certificates, current alerts and the audit log.

import {get, pause} from '../api.js';
import {h, moment, reason, show, table, toned} from '../dom.js';
import {follow} from '../live.js';

/** @import {Item} from '../api.js' */
/** @import {View} from '../main.js' */

const AUDIT_ENTRIES_MAX = 500;
/** Each request measures the disks of all nodes, so alerts do not follow every change. */
const ALERTS_PERIOD_MS = 10_000;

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
  const place = h('div');
  root.append(h('h1', {}, 'Alerts'), h('p', {class: 'soft'}, 'The current problems. skep alert config sends them to a webhook.'), place);
  const draw = async () => {
    /** @type {Item[]} */
    const all = await get('/skep/alerts');
    const rows = all.map(one => ({key: `${one.Kind} ${one.Subject}`, cells: [toned('bad', one.Title), one.Cause, h('code', {}, one.Command), moment(one.ReportedAt)]}));
    show(place, table('Alerts', ['Problem', 'Cause', 'Next', 'Reported'], rows));
  };
  await draw();
  const keep = async () => {
    for (await pause(ALERTS_PERIOD_MS, signal); !signal.aborted; await pause(ALERTS_PERIOD_MS, signal)) {
      await draw().catch(error => show(place, h('p', {class: 'bad'}, reason(error))));
    }
  };
  keep();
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
