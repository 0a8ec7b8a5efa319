// node client.js CHECK ADDRESS: runs one check through the proxy at ADDRESS.
const assert = require('assert');
const {once} = require('events');
const [check, host] = process.argv.slice(2);
const tls = {host, port: 443, servername: 'app.test', rejectUnauthorized: false};

// Sends an HTTP/1.1 request as it is written, and returns the whole response.
async function exchange(line, headers = '', body = '') {
  const socket = require('tls').connect(tls);
  socket.write(`${line} HTTP/1.1\r\nHost: app.test\r\nConnection: close\r\n${headers}\r\n${body}`);
  return `${Buffer.concat(await socket.toArray())}`;
}

// Returns a connection whose response has begun with `expected`, and the text so far.
async function open(path, headers, expected) {
  const socket = require('tls').connect(tls);
  socket.write(`GET ${path} HTTP/1.1\r\nHost: app.test\r\n${headers}\r\n`);
  return [socket, await receive(socket, expected)];
}

const upgrade = protocol => open('/', `Connection: Upgrade\r\nUpgrade: ${protocol}\r\n`, '\r\n\r\n');

function receive(socket, expected) {
  let text = '';
  return new Promise((resolve, reject) => {
    const collect = data => (text += data).includes(expected) && resolve(text);
    socket.on('data', collect).on('error', reject).on('close', () => reject(Error(`no ${expected} in ${text}`)));
  });
}

const session = () => require('http2').connect(`https://${host}`, tls);

function call(session, method) {
  const head = {':method': 'POST', ':authority': 'app.test', ':path': `/grpc/${method}`};
  return session.request({...head, 'content-type': 'application/grpc'}).end();
}

// Tells the test that the connections are open, and waits until it closes this program's input.
async function awaitTest() {
  console.log('ready');
  await once(process.stdin.resume(), 'end');
}

const checks = {
  async http() {
    const [socket, head] = await upgrade('tcp');
    assert.match(head, /^HTTP\/1.1 101[^]*Sec-WebSocket-Accept: x/);
    socket.write('ping');
    await receive(socket, 'ping');
    assert.match((await upgrade('h2c'))[1], /^HTTP\/1.1 200/);

    const seen = await exchange('GET /headers', 'X-API-key: 1\r\nProxy-Authorization: Basic eDp5\r\n');
    assert.match(seen, /"X-API-key","1"/);
    assert.match(seen, /"via","1.1 skep"/i);
    assert.doesNotMatch(seen, /proxy-authorization|"te"|skep-hops|skep".*skep"/i);
    assert.match(await exchange('GET /', 'X: 1\r\n'.repeat(510)), /^HTTP\/1.1 200/);
    assert.match(await exchange('GET /', 'X: 1\r\n'.repeat(511)), /^HTTP\/1.1 431/);

    assert.match(await exchange('GET /raw/many'), /^HTTP\/1.1 200[^]*(X: 1\r\n){300}/);
    assert.match(await exchange('GET /raw/folded'), /X: one two\r\n/);
    assert.match(await exchange('GET /raw/space'), /X: one\r\n/);
    assert.match(await exchange('GET /raw/gzip'), /^HTTP\/1.1 502/);
    assert.match(await exchange('POST /hang', 'Transfer-Encoding: gzip, chunked\r\n', '0\r\n\r\n'), /^HTTP\/1.1 501/);
    assert.match(await exchange('POST /hang', 'Transfer-Encoding: chunked\r\n', 'xyz\r\n'), /^HTTP\/1.1 400/);

    const trailed = session().request({':authority': 'app.test', ':path': '/trailer'}).resume();
    assert.equal((await once(trailed, 'trailers'))[0].checksum, '7');
  },

  async grpc() {
    const unread = Array.from({length: 6}, () => call(session(), 'Flood'));
    const sessions = Array.from({length: 3}, session);
    const idle = sessions.flatMap(session => Array.from({length: 180}, () => call(session, 'Idle')));
    await Promise.all([...unread, ...idle].map(stream => once(stream, 'response')));
    for (let count = 0; count < 20; count++) assert.equal(`${await call(session(), 'Unary').toArray()}`, 'reply');
  },

  async update() {
    const [socket] = await upgrade('websocket');
    const [events] = await open('/events', '', 'hello');
    await once(call(session(), 'Idle').on('error', () => {}), 'response');
    const [slow] = await open('/slow', '', 'begun');
    const ends = [receive(socket, 'goodbye'), receive(events, 'goodbye'), receive(slow, 'finished')];
    await Promise.all([...ends, awaitTest()]);
  },

  async survive() {
    const [socket] = await upgrade('websocket');
    const size = 50 << 20;
    const upload = exchange('POST /late-reader', `Content-Length: ${size}\r\n`, 'x'.repeat(size));
    await awaitTest();
    socket.write('ping');
    await receive(socket, 'ping');
    assert.match(await upload, new RegExp(`^HTTP/1.1 200[^]*${size}$`));
  },
};

setTimeout(() => assert.fail('the check timed out'), check === 'survive' ? 200000 : 100000);
checks[check]().then(() => process.exit(0));
