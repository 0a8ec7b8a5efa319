// Opens the console in Chromium, and has the steps that the scripts share.
// Arguments: the program, the folder for pictures, the users' password.

import axe from 'axe-core';
import assert from 'node:assert/strict';
import {execFileSync, spawn} from 'node:child_process';
import {once} from 'node:events';
import {chromium} from 'playwright-core';

export const [program, pictures, password] = process.argv.slice(2);
const DEADLINE_MS = 60_000;
const DESKTOP = {width: 1280, height: 800};

export const skep = (words, input) => execFileSync(program, Array.isArray(words) ? words : words.split(' '), {input, encoding: 'utf8', stdio: 'pipe'}).trim();

export async function until(look) {
  for (const end = Date.now() + DEADLINE_MS; ; await new Promise(resolve => setTimeout(resolve, 100))) {
    try {
      return await look();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
  }
}
export const becomes = (words, text) => until(() => assert.equal(skep(words), text));

const server = spawn(program, ['console', '--until-eof']);
export const link = String(await once(server.stdout, 'data')).trim();
export const origin = new URL(link).origin;
const browser = await chromium.launch({executablePath: '/usr/bin/chromium', args: ['--disable-gpu', '--disable-quic']});
const faults = [];
const failedRequests = [];

export async function open(url) {
  const context = await browser.newContext({viewport: DESKTOP, ignoreHTTPSErrors: true, locale: 'en-GB'});
  context.setDefaultTimeout(DEADLINE_MS);
  const page = await context.newPage();
  page.on('pageerror', error => faults.push(error.stack));
  page.on('dialog', dialog => faults.push(`a script ran: ${dialog.message()}`));
  page.on('console', line => line.type() === 'error' && !line.text().startsWith('Failed to load') && faults.push(line.text()));
  page.on('request', request => new URL(request.url()).origin === new URL(url).origin || faults.push(`asked ${request.url()}`));
  page.on('requestfailed', request => failedRequests.push(`${request.url()}: ${request.failure().errorText}`));
  await page.goto(url);
  return page;
}

export let page = await open(link);
/** Makes the other functions work on another page. */
export const use = other => (page = other);
export const see = text => page.getByText(text).first().waitFor();
export const go = name => page.getByRole('link', {name, exact: true}).first().click();
export const press = name => page.getByRole('button', {name, exact: true}).click();
export const row = text => page.getByRole('row').filter({hasText: text});

/** Presses a button and answers its question, by keyboard alone. */
export async function act(name, answer) {
  await page.getByRole('button', {name, exact: true}).press('Enter');
  await page.getByRole('dialog').waitFor();
  await (answer === undefined ? page.keyboard.press('Shift+Tab') : page.keyboard.type(answer));
  await page.keyboard.press('Enter');
}

/** Checks the view in both schemes, the dark one on a phone, and may take its picture. */
export async function check(picture) {
  await page.locator('[aria-busy]').waitFor({state: 'detached'});
  await page.evaluate(axe.source);
  for (const [colorScheme, size] of [['dark', {width: 360, height: 760}], ['light', DESKTOP]]) {
    await page.emulateMedia({colorScheme});
    await page.setViewportSize(size);
    await until(async () => assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${page.url()} is too wide`));
    const {violations} = await page.evaluate(() => window.axe.run({exclude: '.xterm-rows'}, {resultTypes: ['violations'], preload: false}));
    faults.push(...violations.map(found => `${page.url()}: ${found.id}: ${found.nodes[0].html} ${found.nodes[0].failureSummary}`));
    await page.evaluate(() => (document.getElementById('notices').replaceChildren(), scrollTo(0, 0)));
    if (picture && colorScheme === 'light') await page.screenshot({path: `${pictures}/${picture}.png`, caret: 'initial'});
    if (picture === 'timeline' && colorScheme === 'dark') await page.screenshot({path: `${pictures}/phone.png`, caret: 'initial'});
  }
  assert.equal(await page.locator('main img, main script').count(), 0);
}

export async function drop(text) {
  const dataTransfer = await page.evaluateHandle(bytes => {
    const transfer = new DataTransfer();
    transfer.items.add(new File([new Uint8Array(bytes)], 'compose.yaml'));
    return transfer;
  }, [...text]);
  await page.dispatchEvent('.drop', 'drop', {dataTransfer});
}

/** Runs the parts, says "done" or what has failed, and exits. */
export async function finish(parts) {
  try {
    for (const part of parts) await part();
    assert.deepEqual(faults, []);
    console.log('done');
  } catch (error) {
    console.log(error, faults, failedRequests.slice(-5), page.url(), (await page.locator('body').innerText()).slice(0, 3000));
  } finally {
    await browser.close();
    server.kill();
    process.exit();
  }
}
