// Stages a bad release, an out-of-memory kill and a reboot, and afterwards finds each cause from the first page.

import assert from 'node:assert/strict';
import {spawn} from 'node:child_process';
import {writeFileSync} from 'node:fs';
import {becomes, check, finish, go, origin, page, pictures, see, skep, until} from './driver.js';

const CLICKS_MAX = 3;
const QUICK = 'stop_grace_period: 100ms, init: true';
const SHOP = `
name: shop
services:
  web:
    image: web
    ports: ["shop.test:80/https"]
    x-skep: {https-secret: shop.test}
    command: httpd -f -h /www
    stop_grace_period: 100ms
    deploy: {replicas: 3, update_config: {monitor: 100ms}}
  db:
    image: busybox
    command: sh -c 'echo ready for connections; exec sleep 100000'
    volumes: ["data:/data"]
    x-skep: {backup: '@daily', backup-to: /var/lib}
    stop_grace_period: 100ms
    deploy: {placement: {constraints: [node.hostname == two]}, update_config: {monitor: 100ms}}
  worker:
    image: busybox
    command: sh -c 'until test -e /go; do sleep 0.2; done; echo resizing huge.png; exec tail /dev/zero'
    stop_grace_period: 100ms
    deploy: {placement: {constraints: [node.hostname == one]}, resources: {limits: {memory: 16M}}, update_config: {monitor: 100ms}}
volumes: {data: {}}
`;

function deploy(text) {
  writeFileSync('compose.yaml', text);
  return skep('deploy -f compose.yaml');
}

const events = () => skep('stack events --since 1h shop');

async function stage() {
  deploy(SHOP);
  for (const name of ['blog', 'wiki']) {
    deploy(`{name: ${name}, services: {app: {image: web, command: httpd -f -h /www, ports: ['${name === 'blog' ? 8080 : 8081}:80'], ${QUICK}, deploy: {update_config: {monitor: 100ms}}}}}`);
  }
  const load = spawn('curl', ['-sk', '--rate', '5/s', '--resolve', 'shop.test:443:127.0.0.1', 'https://shop.test/?[1-2000]'], {stdio: 'ignore'});
  process.on('exit', () => load.kill());
  skep('service backup shop_db');
  const mailer = `  mailer: {image: busybox, command: "sh -c 'echo SMTP_HOST is not set; exit 3'", deploy: {restart_policy: {max_attempts: 1, delay: 100ms}}}\n`;
  assert.throws(() => deploy(SHOP.replace('volumes: {data', `${mailer}volumes: {data`)), /The stack runs release 1/);
  await see('stack shop failed to deploy');
  await check('problem');
  await until(() => assert.match(events(), /alert +stack shop failed to deploy/));
  deploy(SHOP.replace('replicas: 3', 'replicas: 4'));
  skep('exec shop_worker.1 touch /go');
  await until(() => assert.match(events(), /shop_worker.1 ended on one .*memory/));
  console.log('reboot the second node');
  await until(() => assert.match(events(), /node two started again after a reboot/));
  await becomes('service ls --filter name=shop_db --format {{.Replicas}}', '1/1');
  console.log('restart this daemon');
}

/** Follows links from the first page, and must then see `cause`. Each is a name, or a function that finds it. */
async function find(cause, ...links) {
  assert(links.length <= CLICKS_MAX);
  await page.goto(`${origin}/#/overview`);
  for (const name of links) await (typeof name === 'string' ? go(name) : name().click());
  await see(cause);
}

/** Takes the README's picture. The nodes share their processors with this browser, whose checks have kept them busy. */
async function pictureAtRest() {
  await until(async () => assert.doesNotMatch(await page.locator('main').innerText(), /Processor\s*([3-9]\d|100) %/));
  await page.screenshot({path: `${pictures}/overview.png`});
}

async function nextMorning() {
  await see(/may be old/);
  await page.getByText(/may be old/).waitFor({state: 'detached'});
  await see('Everything is all right');
  await until(async () => {
    await page.reload();
    await page.getByText(/[1-9]\d* requests in 24 hours/).waitFor({timeout: 3000});
  });
  await see('Everything is all right');
  await see(/^\d+ %$/);
  await check();
  if (pictures.endsWith('docs/pictures')) await pictureAtRest();
  const logsOf = text => () => page.getByRole('listitem').filter({hasText: text}).first().getByRole('link');
  await find('SMTP_HOST is not set', 'shop', 'Timeline', logsOf('release 2 was rolled back'));
  assert.match(await page.getByRole('log').innerText(), /shop_mailer\.1@(one|two)\s*SMTP_HOST/);
  await check('logs');
  await find(/shop_worker.1 ended on one .*memory/, 'shop', 'Timeline');
  await find('resizing huge.png', 'shop', 'Timeline', logsOf('shop_worker.1 ended'));
  await find('node two started again after a reboot', 'shop', 'Timeline');
  await see('shop_db was backed up');
  await check('timeline');
  await go('Summary');
  await see(/Memory: [\d.]+ [KM]iB/);
  await check('stack');
}

async function manyStacks() {
  for (let number = 0; number < 97; number++) skep(`service create -d --name s${number}_app --label com.docker.stack.namespace=s${number} --replicas 0 busybox`);
  await go('Overview');
  const times = [];
  for (let round = 0; round < 5; round++) {
    await see(/notes? about this server/);
    await page.reload();
    await until(async () => assert.equal(await page.locator('.stack').count(), 100));
    times.push(Math.round(await page.evaluate(() => performance.getEntriesByName('first view')[0].startTime)));
  }
  console.log(`measured: the first page with 100 stacks after ${times.join(', ')} ms`);
}

await finish([stage, nextMorning, manyStacks]);
