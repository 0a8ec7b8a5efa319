// The app behind the routes: HTTP/1.1 on 8000, HTTP/2 on 8001, HTTPS on 8443, and an authentication service on 9091.
const fs = require('fs');
process.on('SIGTERM', () => process.exit(0));

// A browser that runs this page has passed a password, a cookie, compression and a WebSocket.
const page = `<!doctype html><body><!-- ${'padding '.repeat(500)} --><script>
  const tasks = new Set();
  for (let count = 0; count < 8; count++) {
    const request = new XMLHttpRequest();
    request.open('GET', location.origin + '/' + count, false);
    request.send();
    tasks.add(JSON.parse(request.responseText).task);
  }
  const socket = new WebSocket('wss://' + location.host + '/socket');
  socket.onmessage = ({data}) => fetch(location.origin + '/report?tasks=' + tasks.size + '&socket=' + data);
</script>`;

let huge;

// Responds with what it has received.
function echo(request, response) {
  if (request.url === '/hang') return;
  if (request.url === '/crash') return request.socket.destroy();
  if (request.url === '/directory') return response.writeHead(301, {Location: '/directory/'}).end();
  if (request.headers['if-none-match'] === '"1"') return response.writeHead(304, {ETag: '"1"'}).end();
  if (request.url === '/huge') {
    huge ??= require('crypto').randomBytes(8e6);
    return response.writeHead(200, {'Content-Type': 'text/plain'}).end(huge);
  }
  if (request.url === '/page') return response.writeHead(200, {'Content-Type': 'text/html'}).end(page);
  let body = '';
  request.on('data', data => body += data).on('end', () => {
    const {method, url, httpVersion, headers} = request;
    const padding = url.includes('large') ? 'x'.repeat(50000) : '';
    response.writeHead(200, {'Content-Type': 'application/json', 'X-Powered-By': 'node', ETag: '"1"'});
    response.end(JSON.stringify({task: process.env.TASK, method, url, httpVersion, headers, body, padding}));
  });
}

function greetOverWebSocket(request, socket) {
  const key = `${request.headers['sec-websocket-key']}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`;
  const accept = require('crypto').createHash('sha1').update(key).digest('base64');
  const head = `Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ${accept}`;
  socket.on('error', () => {}).write(`HTTP/1.1 101 Switching Protocols\r\n${head}\r\n\r\n`);
  socket.write(Buffer.concat([Buffer.from([0x81, 5]), Buffer.from('hello')]));
}

// Like Authelia, it prefers X-Original-URL, and lets /public pass without a session.
function authenticate({url: own, headers}, response) {
  const url = headers['x-original-url'];
  const parts = `${headers['x-forwarded-proto']}://${headers['x-forwarded-host']}${headers['x-forwarded-uri']}`;
  if (url !== parts || !own.startsWith('/api/authz')) return response.writeHead(400).end();
  if (new URL(url).pathname === '/public') return response.end();
  if (headers.cookie === 'session=ann') {
    return response.writeHead(200, {'Remote-User': 'ann', 'Set-Cookie': 'renewed=1', 'X-Other': '1'}).end('ok');
  }
  response.writeHead(302, {Location: `https://login.test/?${headers['x-forwarded-method']}=${url}`}).end('log in');
}

const pem = fs.readFileSync('/run/secrets/app.test');
require('https').createServer({key: pem, cert: pem}, echo).listen(8443);
require('http2').createServer(echo).listen(8001);
require('http').createServer(authenticate).listen(9091);
require('http').createServer(echo).on('upgrade', greetOverWebSocket).listen(8000);
