// Stands before pebble on port 14000, and adds what pebble lacks: rate limits and renewal information. Port 14080 is a
// mock of Cloudflare and a DNS hook, which both change Knot's zone. Files in the working directory steer it.
const fs = require('fs');
const https = require('https');
const {execFileSync} = require('child_process');

const read = name => (fs.existsSync(name) ? fs.readFileSync(name, 'utf8') : '');
const log = (name, line) => fs.appendFileSync(name, `${line}\n`);
const collect = stream => new Promise(resolve => {
  const chunks = [];
  stream.on('data', chunk => chunks.push(chunk)).on('end', () => resolve(Buffer.concat(chunks).toString()));
});

const tls = {cert: fs.readFileSync(process.argv[2]), key: fs.readFileSync(process.argv[3])};
https.createServer(tls, async (request, response) => {
  const body = await collect(request);
  if (request.url.startsWith('/renewal-info/')) {
    const id = request.url.split('/').pop();
    log('asked', id);
    const start = Date.now() + (id === read('revoked') ? -7200e3 : 7200e3);
    const suggestedWindow = {start: new Date(start), end: new Date(start + 3600e3)};
    return response.writeHead(200, {'retry-after': 21600}).end(JSON.stringify({suggestedWindow}));
  }
  let added = request.url === '/dir' ? {renewalInfo: `https://${request.headers.host}/renewal-info`} : null;
  if (request.url === '/order-plz') {
    const {identifiers, replaces} = JSON.parse(Buffer.from(JSON.parse(body).payload, 'base64url'));
    log('orders', `${identifiers[0].value} ${replaces ?? ''}`);
    if (read('throttle')) {
      const problem = {type: 'urn:ietf:params:acme:error:rateLimited', detail: read('throttle')};
      return response.writeHead(429, {'retry-after': 3600}).end(JSON.stringify(problem));
    }
    added = {replaces};
  }
  const {method, url: path, headers} = request;
  const options = {host: '127.0.0.1', port: 14001, method, path, headers, rejectUnauthorized: false, agent: false};
  https.request(options, async answer => {
    const text = await collect(answer);
    // While the file `slow` names a status, an order does not get past it, and every other poll fails.
    if (read('slow') && /^\/(my|finalize)-order\//.test(path)) {
      const shown = read('slow');
      if (shown === 'unavailable') return response.writeHead(503).end();
      if (JSON.parse(text).status === {pending: 'ready', processing: 'valid'}[shown]) {
        log(shown, path);
        if (read(shown).split('\n').length % 2) return response.writeHead(503).end();
        added = {status: shown, certificate: undefined};
      }
    }
    delete answer.headers['content-length'];
    response.writeHead(answer.statusCode, answer.headers);
    response.end(added ? JSON.stringify({...JSON.parse(text), ...added}) : text);
  }).on('error', () => response.writeHead(502).end()).end(body);
}).listen(14000);

function changeZone(...words) {
  for (const command of [['zone-begin', 'test'], words, ['zone-commit', 'test']]) {
    execFileSync('/usr/sbin/knotc', ['-c', 'knot.conf', '--', ...command]);
  }
}
// Like a real provider, these publish a record some time after they have accepted it.
const addTxt = (name, text) => setTimeout(() => changeZone('zone-set', 'test', name, '1', 'TXT', text), 1500);
const removeTxt = (name, text) => changeZone('zone-unset', 'test', name, 'TXT', text);

const records = new Map();
require('http').createServer(async (request, response) => {
  const body = JSON.parse((await collect(request)) || '{}');
  const {pathname, searchParams} = new URL(request.url, 'http://mock');
  const call = `${request.method} ${pathname}`;
  if (pathname.startsWith('/hook/')) {
    if (request.headers.authorization !== `Basic ${btoa('user:hook-password')}`) return response.writeHead(401).end();
    ({'POST /hook/present': addTxt, 'POST /hook/cleanup': removeTxt})[call](body.fqdn, body.value);
    return call === 'POST /hook/present' && read('stall') ? undefined : response.end();
  }
  const reply = result => response.end(JSON.stringify({success: true, errors: [], result}));
  if (request.headers.authorization !== 'Bearer cloudflare-token') {
    const errors = [{code: 9109, message: `Invalid access token ${request.headers.authorization}`}];
    return response.writeHead(403).end(JSON.stringify({success: false, errors}));
  }
  if (call === 'GET /zones') return reply(searchParams.get('name') === 'test' ? [{id: 'z1'}] : []);
  if (call === 'GET /zones/z1/dns_records') {
    return reply([...records.values()].filter(record => record.name === searchParams.get('name')));
  }
  if (call === 'POST /zones/z1/dns_records') {
    const record = {...body, id: require('crypto').randomUUID()};
    records.set(`DELETE ${pathname}/${record.id}`, record);
    if (record.type === 'TXT') addTxt(`${record.name}.`, record.content);
    else changeZone('zone-set', 'test', `${record.name}.`, '60', record.type, record.content);
    return reply(record);
  }
  const {id, name, type, content} = records.get(call);
  records.delete(call);
  changeZone('zone-unset', 'test', `${name}.`, type, content);
  reply({id});
}).listen(14080);
