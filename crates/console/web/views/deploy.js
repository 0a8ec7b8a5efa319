// Deploys a stack from a compose file, after its differences were shown.

import {get, notifyDone, path, run} from '../api.js';
import {address, h, link, notify, reason, show, table} from '../dom.js';
import {follow} from '../live.js';
import {deployedFiles, replicas, servicesOfStack, updateState} from '../swarm.js';

const FILE_BYTES_MAX = 4 << 20;
const VARIABLE_LINE = /^\s*(?:export\s+)?([\w.-]+)\s*[=:]/gm;
const UNSET_WARNING = /^The "(.+)" variable is not set\./gm;

/** Reads UTF-8, or UTF-16 with its mark, as Windows saves it. @param {File} file */
async function textOf(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`${file.name} has more than 4 MiB: is it a compose file?`);
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = {0xff: 'utf-16le', 0xfe: 'utf-16be'}[bytes[0]] ?? 'utf-8';
  try {
    return new TextDecoder(encoding, {fatal: true}).decode(bytes);
  } catch {
    throw new Error(`${file.name} is not UTF-8: save it as such.`);
  }
}

/** Shows the services of a stack until `signal` ends. @param {HTMLElement} pane @param {AbortSignal} signal @param {string} stack */
function followStack(pane, signal, stack) {
  return follow(signal, async () => {
    const all = await servicesOfStack(stack);
    const rows = all.map(one => ({key: one.ID, cells: [link(one.Spec.Name, 'service', one.ID), replicas(one), updateState(one)]}));
    show(pane, table('Progress', ['Service', 'Running', 'Update'], rows));
  });
}

/**
 * Fails if the running release took a variable from its client that nothing sets now, because the file's default would replace it.
 * @param {{name: string, variables: string, file: string}} given
 */
async function refuseLostVariables({name, variables, file}) {
  const {number, localNames} = await deployedFiles(name);
  if (!localNames.length) return;
  const stored = await get(path`/skep/stacks/${name}/variables`);
  const set = [...variables.matchAll(VARIABLE_LINE)].map(match => match[1]);
  const lost = localNames.filter((/** @type {string} */ one) => file.includes(one) && one !== 'COMPOSE_PROJECT_NAME' && !set.includes(one) && !(one in stored));
  if (lost.length) throw new Error(`Release ${number} took ${lost.join(', ')} from .env or the environment. Add a line NAME=value to the variables for each. Those that only fill in the environment of a service can be stored in the tab Variables instead.`);
}

/** @type {import('../main.js').View} */
export async function deploy(root, signal, [stack = '']) {
  const result = h('div', {role: 'status'});
  /** Counts the changes of the form: only the differences of the last are shown, and can be deployed. */
  let turn = 0;
  const forget = () => (turn++, show(result));
  const name = h('input', {required: true, autocapitalize: 'none', value: stack, oninput: forget});
  const prune = h('input', {type: 'checkbox', onchange: forget});
  const text = h('textarea', {required: true, rows: 12, spellcheck: 'false', autocapitalize: 'none', autocomplete: 'off', placeholder: 'services:', oninput: forget});
  const load = async (/** @type {File | undefined} */ file) => {
    forget();
    if (file) text.value = await textOf(file);
  };
  /** @type {HTMLInputElement} */
  const chosen = h('input', {type: 'file', onchange: () => load(chosen.files?.[0]).catch(fail)});
  const variables = h('textarea', {rows: 3, cols: 50, spellcheck: 'false', autocapitalize: 'none', autocomplete: 'off', placeholder: 'NAME=value', oninput: forget});
  const fail = (/** @type {unknown} */ error) => (signal.aborted ? notify(reason(error), 'bad') : show(result, h('pre', {class: 'bad'}, reason(error))));

  const compare = async () => {
    const own = ++turn;
    show(result, h('p', {}, 'Comparing…'));
    const given = {name: name.value.trim(), prune: prune.checked, variables: variables.value, file: text.value};
    const differences = await run('diff', given);
    await refuseLostVariables(given);
    const apply = async () => {
      show(result, h('p', {}, 'Comparing…'));
      if ((await run('diff', given)) !== differences) throw new Error('Nothing is deployed, because the stack has changed meanwhile. Show the differences again.');
      const progress = h('div');
      const ended = new AbortController();
      show(result, h('p', {}, 'Deploying, until all tasks are running…'), progress);
      // Without the table, the deployment still reports its result.
      followStack(progress, AbortSignal.any([signal, ended.signal]), given.name).catch(() => show(progress));
      const output = await run('deploy', given).finally(() => ended.abort());
      notifyDone(`${given.name} is deployed.`, output);
      if (!signal.aborted) location.hash = address('stack', given.name);
    };
    if (own !== turn) return;
    // A variable that is not set would become empty, which for a password breaks the app or opens it to everyone.
    const unset = [...differences.matchAll(UNSET_WARNING)].map(match => match[1]);
    if (unset.length) throw new Error(`Not set: ${unset.join(', ')}. Add a line NAME=value to the variables for each, or NAME= if it is meant to be empty.`);
    show(result, h('h2', {}, 'Differences'), h('pre', {}, differences), h('button', {class: 'primary', onclick: () => apply().catch(fail)}, 'Deploy'));
  };
  const form = h(
    'form',
    {
      class: 'drop',
      onsubmit: (/** @type {Event} */ event) => (event.preventDefault(), compare().catch(fail)),
      ondragover: (/** @type {Event} */ event) => event.preventDefault(),
      ondrop: (/** @type {DragEvent} */ event) => {
        event.preventDefault();
        chosen.files = event.dataTransfer?.files ?? null;
        load(chosen.files?.[0]).then(() => form.requestSubmit(), fail);
      },
    },
    h('p', {}, 'Drop a compose file here, or write one. It cannot refer to other files: declare secrets and configs as external.'),
    h('div', {class: 'bar'}, h('label', {}, 'Stack', name), h('label', {}, 'Compose file', chosen)),
    h('label', {class: 'wide'}, 'Its text', text),
    h('div', {class: 'bar'}, h('label', {}, 'Variables, as in .env', variables)),
    h('div', {class: 'bar'}, h('label', {}, prune, 'Remove services that the file no longer names')),
    h('button', {}, 'Show differences'),
  );
  root.append(h('div', {class: 'bar'}, h('h1', {}, 'Deploy a stack')), form, result);
  if (!stack) return;
  const {files, obstacle} = await deployedFiles(stack);
  if (obstacle) show(result, h('p', {class: 'busy'}, `The deployed file is not filled in. ${obstacle}`));
  else text.value ||= files[0]?.[1] ?? '';
}
