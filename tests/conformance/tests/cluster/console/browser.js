// Tries every view, on a manager of a swarm of four that does not lead.

import assert from 'node:assert/strict';
import {execFileSync, spawn} from 'node:child_process';
import {randomBytes} from 'node:crypto';
import {once} from 'node:events';
import {readFileSync, writeFileSync} from 'node:fs';
import {createServer} from 'node:net';
import {act, becomes, check, drop, finish, go, link, open, origin, page, password, press, row, see, skep, until, use} from './driver.js';

const HOSTILE = '<img src=x onerror=alert(1)>"\'</pre><script>alert(2)</script>';

const STACK = `
services:
  web:
    image: web
    ports: ["8080:80", "shop.test:80/https"]
    x-skep: {https-secret: shop.test}
    environment: {DATABASE_PASSWORD: s3cret}
    command: httpd -f -vv -h /www
    stop_grace_period: 100ms
    deploy: {replicas: 4, update_config: {monitor: 100ms, delay: 1s}, rollback_config: {parallelism: 0, monitor: 100ms}}
  db:
    image: busybox
    command: sh -c 'while echo checkpoint $$((n += 1)) written; do sleep 1; done'
    volumes: ["data:/data"]
    configs: [settings]
    stop_grace_period: 100ms
    deploy: {placement: {constraints: [node.hostname == four]}}
  report:
    image: busybox
    ports: ["8081:80"]
    deploy: {placement: {constraints: [node.labels.disk == ssd]}}
    command: sleep 100000
    stop_grace_period: 100ms
volumes: {data: {}}
configs: {settings: {external: true}}
`;

/** A file with a variable that is not set cannot be deployed, and the differences show no value. */
async function variables() {
  await go('Deploy');
  await page.getByLabel('Stack', {exact: true}).fill('shop');
  await drop(Buffer.from(STACK.replace('s3cret', '$PASSWORD')));
  await see('variable PASSWORD is not set');
  assert.equal(await page.getByRole('button', {name: 'Deploy', exact: true}).count(), 0);
  await page.getByLabel('Variables').fill('PASSWORD=changed');
  await press('Show differences');
  await see('DATABASE_PASSWORD=…');
  assert.doesNotMatch(await page.locator('pre').innerText(), /s3cret|=changed|not set/);
  await go('Services');
}

async function stacks() {
  skep('config create settings -', 'a=1');
  await see('Nothing is deployed yet.');
  await see(/notes? about this server/);
  await check();
  await go('Services');
  await go('Deploy a stack');
  await page.getByLabel('Stack', {exact: true}).fill('shop');
  await drop(Buffer.from('services: {web: {image: [}'));
  await see('compose.yaml');
  await page.locator('pre.bad').waitFor();
  await drop(Buffer.from(`\ufeff${STACK.replaceAll('\n', '\r\n')}`, 'utf16le'));
  await page.locator('pre').getByText('shop_report').waitFor();
  assert.equal(skep('service ls -q'), '');
  await check('deploy');
  await drop(Buffer.from(`services: {once: {image: busybox, command: sh -c 'echo no table; exit 3', deploy: {restart_policy: {condition: none}}}}`));
  await page.locator('pre').getByText('shop_once').waitFor();
  await press('Deploy');
  await page.locator('pre.bad').filter({hasText: /exit code 3.*no table/s}).waitFor();
  skep('service rm shop_once');
  // No node suits the service `report`, so a deployment with it would not succeed.
  await drop(Buffer.from(STACK.replace(/ {2}report:.*(?=\nvolumes)/s, '')));
  await page.locator('pre').getByText('shop_web').waitFor();
  await press('Deploy');
  await see('shop is deployed.');
  skep('stack deploy --detach -c - shop', STACK);
  await go('Services');
  await row('shop_web').getByText('4/4').waitFor();
  await row('shop_report').waitFor();
  assert.equal(await row('shop_web').getByRole('link', {name: 'https://shop.test'}).getAttribute('href'), 'https://shop.test');
  await check('services');
  await variables();
}

async function nodes() {
  await go('Cluster');
  await see('5 of 6 tasks running');
  await row('shop_report.1').getByText('no suitable node').waitFor();
  await see(/^\d+ %$/);
  await check('cluster');
  for (const [verb, role] of [['Promote', 'manager'], ['Demote', 'worker']]) {
    await act(`${verb} four`);
    await becomes('node inspect --format {{.Spec.Role}} four', role);
  }
  await act('Drain three');
  await page.getByRole('region', {name: 'Node three'}).getByRole('listitem').waitFor({state: 'detached'});
  await act('Activate three');
  await becomes('node inspect --format {{.Spec.Availability}} three', 'active');
}

async function network() {
  await go('Network');
  await page.getByLabel('Service').selectOption({label: 'shop_report'});
  await press('Trace');
  await see('fails: no task takes connections');
  const squatter = createServer().listen(8082);
  await once(squatter, 'listening');
  skep('service update -d --publish-add 8082:80 shop_db');
  await page.getByLabel('Service').selectOption({label: 'shop_db'});
  await until(async () => {
    await press('Trace');
    await page.getByRole('region', {name: 'Node two'}).getByText(/^fails: .*8082/).first().waitFor({timeout: 3000});
  });
  await check('network');
  squatter.close();
}

async function service() {
  await go('Services');
  await go('shop_report');
  await page.locator('p.bad').filter({hasText: 'disk'}).first().waitFor();
  await go('Cluster');
  await act('Label one', 'disk=ssd');
  await page.getByRole('region', {name: 'Node one'}).getByText('shop_report.1', {exact: true}).waitFor();
  await go('Services');
  await go('shop_web');
  const load = spawn('curl', ['-sk', '--rate', '20/s', '--resolve', 'shop.test:443:127.0.0.1', 'https://shop.test/?[1-2000]'], {stdio: 'ignore'});
  await act('Scale shop_web', '3');
  await see('3/3');
  await see('shop_web is scaled to 3');
  await act('Update shop_web', 'web:2');
  await page.getByRole('progressbar').waitFor();
  await see('update completed');
  await see(/HTTPS requests per second: [1-9]/);
  await see(/Memory: [\d.]+ [KM]iB/);
  await check('service');
  load.kill();
  await act('Roll back shop_web');
  await see('rollback completed');
  assert.equal(skep('exec shop_web.1 cat /www/index.html'), 'first');
  await go('Logs');
  await see('response:200');
  assert.match(await page.getByRole('log').locator('.replica').first().innerText(), /^[1-4]@[a-z]+$/);
  const searched = page.waitForResponse(/logs.*grep=\(%3Fi\).*history=1/);
  await page.getByLabel('Search').fill('RESPONSE:200');
  await page.keyboard.press('Enter');
  await searched;
  await see('response:200');
  await go('Tasks');
  await see(/Memory: [\d.]+ [KM]iB/);
  await page.locator('.plot .u-over').first().click();
  await see('end of the log');
  assert.notEqual(await page.getByLabel('From').inputValue(), '');
  await go('Events');
  await see('replicas.new=3');
  await check();
  await go('Settings');
  await see('DATABASE_PASSWORD=(hidden)');
  await press('Show hidden values');
  await see('DATABASE_PASSWORD=s3cret');
  await check();
}

async function task() {
  await go('Cluster');
  await go('Past usage of two');
  // The requests appear once their minute has ended.
  for (const figure of [/Disk: [\d.]+ [MG]iB/, /Response time: [\d.]+ ms/]) {
    await until(async () => {
      await press('24 hours');
      await page.getByText(figure).waitFor({timeout: 2000});
    });
  }
  await check();
  await go('Cluster');
  await go('shop_db.1');
  await see('checkpoint 12 written');
  const count = await page.getByRole('log').locator('div').count();
  await see(`checkpoint ${count + 2} written`);
  await check('task');
  await page.getByLabel('Search').fill('POINT 12 ');
  assert.equal(await page.getByRole('log').locator('div:visible').count(), 1);
  await page.getByLabel('To', {exact: true}).fill('2001-01-01T00:00');
  await see('end of the log');
  assert.equal(await page.getByRole('log').locator('div').count(), 0);

  await go('Terminal');
  await see('/ #');
  await page.keyboard.type('ls /; echo $((6 * 7))$(stty size | grep -vc "^\\(0\\|24 80\\)"); sleep 4321\n');
  await see(/^421\s*$/);
  await check('terminal');
  await page.keyboard.press('Shift+Tab');
  assert.equal(await page.evaluate(() => document.activeElement.textContent), 'Settings');
  await go('Files');
  // Nothing stays of a terminal that was left.
  await until(() => assert.doesNotMatch(skep('top shop_db.1'), /sleep 4321| sh$/m));
  const [name, buffer] = [`${HOSTILE.replaceAll('/', '')} ${'é'.repeat(50)}`, randomBytes(3_000_001)];
  await page.getByLabel('Files').setInputFiles({name, buffer, mimeType: 'application/octet-stream'});
  await press('Upload into the container');
  await see('is now in /tmp');
  for (const [path, isRight] of [[`/tmp/${name}`, got => got.equals(buffer)], ['/tmp', got => got.includes(buffer) && got.length % 512 === 0]]) {
    await page.getByLabel('File or directory').fill(path);
    const [download] = await Promise.all([page.waitForEvent('download'), press('Download from the container')]);
    assert(isRight(readFileSync(await download.path())), path);
  }
  await check();
  await go('Load');
  await see(/Memory: [\d.]+ [KM]iB/);
  await go('Events');
  await row('running').waitFor();
  await row('exec_start').first().waitFor();
  await check();
  await go('Settings');
  await see('"Mounts"');
}

async function storage() {
  skep('secret create old-key -', 'x');
  skep('config create old-settings -', 'x');
  skep('volume create old-data');
  skep('import - old-image', execFileSync('tar', ['-c', 'check.sh']));
  for (const [view, used, user, unused] of [
    ['Images', 'web:latest', 'shop_web', 'old-image:latest'],
    ['Volumes', 'shop_data', 'shop_db', 'old-data'],
    ['Secrets', 'shop.test', 'shop_web', 'old-key'],
    ['Configs', /^settings/, 'shop_db', 'old-settings'],
  ]) {
    await go(view);
    await row(unused).waitFor();
    await row(used).filter({hasText: user}).waitFor();
    await check(view.toLowerCase());
    await act(`Remove ${unused}`);
    await row(unused).waitFor({state: 'detached'});
  }
  for (const [view, name] of [['Images', 'far-image:latest'], ['Volumes', 'far-data']]) {
    await go(view);
    await row(name).filter({hasText: 'four'}).waitFor();
    await act(`Remove ${name}`);
    await row(name).waitFor({state: 'detached'});
  }
}

/** Everything that takes free text gets markup. Names of objects have a narrow alphabet; the rest of them has not. */
async function hostile() {
  await go('Cluster');
  await act('Label four', `${HOSTILE.replaceAll('=', '')}=${HOSTILE}`);
  await see(HOSTILE);
  const marked = ['--label', `com.docker.stack.namespace=${HOSTILE}`, '-e', `A=${HOSTILE}`, '--stop-grace-period', '100ms'];
  skep(['service', 'create', '-d', '--name', 'odd', ...marked, '--restart-condition', 'none', 'busybox', HOSTILE]);
  await go('Services');
  await see(`Stack ${HOSTILE}`);
  await check();
  await go('odd');
  await row('odd.1').filter({hasText: '<img src=x'}).waitFor();
  await act('Update odd', HOSTILE);
  await page.locator('#notices .bad').waitFor();
  await check();
  await act('Remove odd');
  await becomes('service ls -q --filter name=odd', '');

  skep(['run', '-d', '--name', 'lone', '--stop-timeout', '0', '-t', '--label', `k=${HOSTILE}`, 'web', 'sh', '-c', 'echo "$0"; sleep 100000', HOSTILE]);
  await go('Containers');
  await check('containers');
  await go('lone');
  await page.getByRole('log').getByText(HOSTILE).waitFor();
  await press('Stop lone');
  await press('Start lone');
  await press('Restart lone');
  for (const [tab, text] of [['Events', `k=${HOSTILE}`], ['Settings', '<script>alert(2)']]) {
    await go(tab);
    await see(text);
    await check();
  }
  await page.goto(`${origin}/#/task/${encodeURIComponent(HOSTILE)}`);
  await see('This cannot be shown');
  await check();
}

async function manyTasks() {
  skep('service create -d --name many --replicas 1000 --constraint node.labels.none==1 busybox');
  await go('Cluster');
  await see('And 950 more.');
  const times = [];
  for (let round = 0; round < 5; round++) {
    await page.reload();
    await see('And 950 more.');
    times.push(Math.round(await page.evaluate(() => performance.getEntriesByName('first view')[0].startTime)));
  }
  console.log(`measured: the first view of 1,000 tasks after ${times.join(', ')} ms`);
  await go('Services');
  await go('many');
  await row('many.1000').waitFor();
  await act('Remove many');
  await becomes('service ls -q --filter name=many', '');
}

async function logins() {
  const first = page;
  use(await open(link));
  await see('this link was used already');
  use(await open('https://127.0.0.1:8443/'));
  await page.getByLabel('Name').fill('look');
  await page.getByLabel('Password').fill('wrong');
  await press('Log in');
  await see('the name or the password is wrong');
  await check('login');
  await page.getByLabel('Password').fill(password);
  await press('Log in');
  await go('shop');
  for (const tab of ['Timeline', 'Logs', 'Releases', 'Variables', 'Backups', 'Forks', 'File']) {
    await go(tab);
    await check();
    assert.doesNotMatch(await page.locator('main').innerText(), /s3cret|read-only|cannot be/, tab);
  }
  await see('DATABASE_PASSWORD=(hidden)');
  await go('Cluster');
  await go('shop_db.1');
  await see('checkpoint');
  await go('shop_db');
  await see('14 days');
  assert.deepEqual(await page.getByRole('button').allTextContents(), ['Log out', '1 hour', '24 hours', '14 days']);
  await press('Log out');
  await page.getByLabel('Password').waitFor();
  use(first);
  await page.bringToFront();
}

/** A stack with releases, a job and a repository, operated only through the console. */
async function operations() {
  const password = skep('access create dev --role deploy --stack notes --stack wiki --console');
  skep('secret create repository-password -', 'a long password');
  const here = 'stop_grace_period: 100ms, deploy: {placement: {constraints: [node.hostname == two]}';
  const plan = "x-skep: {backup: '@daily', backup-to: /var/lib, backup-password-secret: repository-password}";
  for (const version of ['first', 'second']) {
    const app = `{image: busybox, command: sleep 1000, environment: {VERSION: ${version}}, volumes: [data:/data], ${plan}, ${here}}}`;
    writeFileSync('notes.yaml', `{name: notes, services: {app: ${app}, job: {image: busybox, command: 'true', ${here}, mode: replicated-job}}}, volumes: {data: {}}}`);
    skep('deploy -f notes.yaml');
  }
  await go('Services');
  await go('Stack notes');
  await go('Releases');
  await row('current').waitFor();
  await check('releases');
  await act('Roll back to release 1', '');
  await see('notes runs release 1 again');
  await becomes(['exec', 'notes_app.1', 'sh', '-c', 'echo $VERSION'], 'first');
  await go('Summary');
  await go('notes_job');
  await page.getByRole('button', {name: 'Run now notes_job'}).dblclick();
  await until(() => assert.match(skep('access log'), /service run +notes_job +accepted/));

  await go('Services');
  await go('notes_app');
  await go('Environment');
  await press('Set VERSION');
  assert.equal(await page.getByLabel('Value').inputValue(), 'first');
  await page.getByLabel('Value').fill(' third\nline ');
  await page.getByRole('dialog').getByRole('button', {name: 'Set'}).click();
  await see('VERSION is set');
  assert.equal(skep(['exec', 'notes_app.1', 'sh', '-c', 'echo "[$VERSION]"']), '[ third\nline ]');
  await check();
  skep(['exec', 'notes_app.1', 'sh', '-c', 'echo kept >/data/note']);
  assert.equal(skep('access log').match(/service run +notes_job/g).length, 1);
  await go('Backups');
  await press('Back up now notes_app');
  const restore = await page.getByRole('button', {name: /^Restore backup/}).getAttribute('aria-label');
  await check('backups');
  skep('exec notes_app.1 rm /data/note');
  await act(restore);
  await see('is in progress or was interrupted');
  assert.equal(await page.getByRole('button', {name: 'Start notes_app'}).count(), 0);
  await page.reload();
  await becomes('exec notes_app.1 cat /data/note', 'kept');
  assert.match(skep('access log'), /service restore +notes_app +accepted/);

  await go('Secrets');
  await row('repository-password').getByText('notes_app').waitFor();
  await act('Create a secret', 'notes_key');
  await page.getByLabel('Content').fill('old');
  await press('Save');
  await press('Change notes_key');
  await page.getByLabel('Content').fill('süß\n');
  await press('Save');
  await see('notes_key is changed');
  skep('service update -d --secret-add notes_key notes_app');
  await becomes('exec notes_app.1 cat /run/secrets/notes_key', 'süß');
  skep(['service', 'create', '-q', '--name', 'picky', '--secret', 'notes_key', '--update-failure-action', 'rollback', '--constraint', 'node.hostname==two',
    '--stop-grace-period', '100ms', 'busybox', 'sh', '-c', 'grep -q s /run/secrets/notes_key && exec sleep 1000']);
  await press('Change notes_key');
  await page.getByLabel('Content').fill('typo');
  await press('Save');
  await see(/picky may not have the change.*notes_key keeps the new content/s);
  await press('Close');
  skep('service rm picky');
  skep('service create -d --name once --mode replicated-job --restart-condition none busybox false');
  for (const [view, text] of [['Certificates', 'shop.test'], ['Alerts', 'once'], ['Audit', 'notes_key']]) {
    await go(view);
    await page.locator('main').getByText(text).first().waitFor();
    await check(view.toLowerCase());
  }

  const first = page;
  use(await open('https://127.0.0.1:8443/'));
  await page.getByLabel('Name').fill('dev');
  await page.getByLabel('Password').fill(password);
  await press('Log in');
  await see('dev (deploy)');
  for (const view of ['Cluster', 'Services', 'Containers', 'Volumes']) {
    await go(view);
    await see('notes_app');
    assert.doesNotMatch(await page.locator('main').innerText(), /shop_/);
  }
  await asATeam();
  skep('access rm dev');
  await see('Your session has ended');
  await page.close();
  use(first);
  await page.bringToFront();
  skep('service rm once');
  skep('stack rm notes');
}

/** A limited identity deploys and operates its own stack, and cannot make the console read this host. */
async function asATeam() {
  await go('Deploy');
  await page.getByLabel('Stack', {exact: true}).fill('wiki');
  const file = more => Buffer.from(`services: {app: {image: busybox, command: sleep 1000, stop_grace_period: 100ms, deploy: {update_config: {monitor: 100ms}}, ${more}}}`);
  for (const [more, refusal] of [
    ['env_file: /etc/os-release', 'the console has only the compose file'],
    ['volumes: [/etc:/data]', 'mounts a path at /data'],
    ['environment: {A: $PATH}', 'PATH'],
  ]) {
    await drop(file(more));
    await page.locator('pre.bad').filter({hasText: refusal}).waitFor();
  }
  await page.getByLabel('Variables, as in .env').fill('MOOD=calm');
  await drop(file('labels: {mood: "${MOOD:-none}"}, environment: {A: first, B: "${GREETING:-none}"}'));
  await press('Deploy');
  await see('wiki is deployed.');
  await go('File');
  await go('Edit and deploy');
  await until(async () => assert.match(await page.getByLabel('Its text').inputValue(), /A: first/));
  await page.getByLabel('Its text').fill((await page.getByLabel('Its text').inputValue()).replace('first', 'second'));
  await press('Show differences');
  await see('Release 1 took MOOD from .env');
  await page.getByLabel('Variables, as in .env').fill('MOOD=calm');
  await press('Show differences');
  await press('Deploy');
  await go('Variables');
  await act('Add a variable', 'GREETING');
  await page.getByLabel('Value').fill('hello');
  await page.getByRole('dialog').getByRole('button', {name: 'Set'}).click();
  await see('GREETING is set.');
  assert.equal(skep(['exec', 'wiki_app.1', 'sh', '-c', 'echo $A $B']), 'second hello');
  await act('Restart wiki');
  await see('wiki is restarted.');
  await act('Stop wiki');
  await see('wiki is stopped.');
  await press('Start wiki');
  await see('wiki is started.');
  await go('Timeline');
  await see('dev changed the variables of wiki: set GREETING');
  await act('Remove stack wiki');
  await page.getByRole('region', {name: 'Stack notes'}).waitFor();
  assert.doesNotMatch(await page.locator('main').innerText(), /shop|once/);
}

async function administration() {
  await go('Identities');
  await page.getByLabel('Name', {exact: true}).fill('guest');
  await page.getByLabel('Its stacks').fill('shop');
  await press('Create');
  await see(/^[0-9a-f]{32}$/);
  await row('guest').getByText('shop').waitFor();
  await check('identities');
  await act('Remove guest');
  await becomes('access ls -q', '');
  await go('Webhook');
  await act('Set Webhook', 'http://127.0.0.1:9/hook/t0ken');
  await row('http://127.0.0.1:9').waitFor();
  await press('Send a test message');
  await page.locator('#notices .bad').waitFor();
  assert.doesNotMatch(await page.locator('body').innerText(), /t0ken/);
  await check('webhook');
  await act('Remove Webhook');
  await see('Webhook is removed.');
}

async function onAWorker() {
  const first = page;
  use(await open(`https://${skep('node inspect --format {{.Status.Addr}} four')}:8443/`));
  await page.getByLabel('Name').fill('look');
  await page.getByLabel('Password').fill(password);
  await press('Log in');
  await go('See its containers');
  await row('shop_db.1').getByRole('link').first().click();
  await see('checkpoint');
  // The image's name depends on whether the node had the same image already, or got a copy for the task.
  for (const [view, name] of [['Images', 'MiB'], ['Volumes', 'shop_data']]) {
    await go(view);
    await row(name).getByRole('cell', {name: /\bshop_db(,|$)/}).first().waitFor();
  }
  await page.close();
  use(first);
  await page.bringToFront();
}

async function killedDaemons() {
  await go('Cluster');
  await see('4 of 4 nodes ready');
  const leader = await page.locator('.card').filter({hasText: 'leader'}).getAttribute('aria-label');
  assert.notEqual(leader, 'Node two');
  console.log('kill this daemon');
  await see(/may be old/);
  console.log('start this daemon');
  await page.getByText(/may be old/).waitFor({state: 'detached'});
  await see('4 of 4 nodes ready');
  console.log('kill the leader');
  await see('3 of 4 nodes ready');
  await page.getByRole('region', {name: leader}).getByText('down').waitFor();
  await page.locator('.card').filter({hasText: 'leader'}).waitFor();
  await go('Overview');
  await go('shop');
  await act('Remove stack shop');
  await see('Nothing is deployed yet.');
}

await finish([stacks, nodes, network, service, task, storage, hostile, manyTasks, logins, operations, administration, onAWorker, killedDaemons]);
