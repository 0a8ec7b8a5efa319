// node -e SCRIPT KIND COUNT SOURCE TARGET URL: starts COUNT clients, prints a line, and runs until its input ends.
const [kind, count, localAddress, host, address] = process.argv.slice(1);
const url = new URL(address);
const port = Number(url.port) || (url.protocol === 'https:' ? 443 : 80);
const STREAMS_PER_CONNECTION = 250;
const CONNECTING_MAX = 100;
const ignore = () => {};
const first = (emitter, ...events) => new Promise(resolve => events.forEach(event => emitter.on(event, resolve)));

// Calls `start` with a session `count` times.
async function startStreams(start) {
  const options = {host, port, localAddress, servername: url.hostname, rejectUnauthorized: false, ALPNProtocols: ['h2']};
  const createConnection = () => require('tls').connect(options);
  for (let left = count; left > 0; left -= STREAMS_PER_CONNECTION) {
    const session = require('http2').connect(url.origin, {createConnection, maxSessionMemory: 1000});
    await require('events').once(session.on('error', ignore), 'remoteSettings');
    for (let stream = 0; stream < Math.min(left, STREAMS_PER_CONNECTION); stream++) start(session);
  }
}

const request = (session, headers) => session.request({':path': url.pathname, ...headers}).on('error', ignore);

function guess(session) {
  if (session.closed || session.destroyed) return;
  request(session, {authorization: `Basic ${btoa(`ann:${Math.random()}`)}`}).on('close', () => guess(session)).resume();
}

const kinds = {
  stall: () => startStreams(session => request(session, {'accept-encoding': 'zstd'}).pause()),
  guess: () => startStreams(guess),
  async silent() {
    const connect = () => require('net').connect({host, port, localAddress}).on('error', error => {
      if (error.code !== 'ECONNRESET') throw error;
    });
    for (let left = count; left > 0; left -= CONNECTING_MAX) {
      await Promise.all(Array.from({length: Math.min(left, CONNECTING_MAX)}, () => first(connect(), 'connect', 'close')));
    }
  },
};

process.stdin.on('end', () => process.exit(0)).resume();
kinds[kind]().then(() => console.log('started'));
