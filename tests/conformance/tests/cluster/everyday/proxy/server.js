// The app behind the proxy: HTTP/1.1 on 80, gRPC's HTTP/2 on 81, and hand-written responses on 82.
const streams = new Set();
process.on('SIGTERM', () => {
  streams.forEach(stream => stream.end('goodbye\n'));
  setTimeout(() => process.exit(0), 100);
});

const pages = {
  '/': (_, response) => response.end(require('os').hostname()),
  '/health': (request, response) => request.resume().on('end', () => response.end()),
  '/headers': (request, response) => response.end(JSON.stringify(request.rawHeaders)),
  '/crash': () => process.exit(1),
  '/hang': request => request.resume(),
  '/slow': (_, response) => {
    response.write('begun ');
    setTimeout(() => response.end('finished'), 2000);
  },
  '/events': (_, response) => {
    streams.add(response);
    response.writeHead(200, {'Content-Type': 'text/event-stream'}).write('hello\n');
  },
  '/trailer': (_, response) => {
    response.writeHead(200, {Trailer: 'Checksum'}).addTrailers({Checksum: '7'});
    response.end('body');
  },
  '/late-reader': (request, response) => setTimeout(() => {
    let bytes = 0;
    request.on('data', data => bytes += data.length).on('end', () => response.end(`${bytes}`));
  }, 25000),
};
const http = require('http').createServer({maxHeaderSize: 1 << 17}, (request, response) => {
  pages[request.url.split('?')[0]](request, response);
});
http.on('upgrade', (request, socket) => {
  const head = `Upgrade: ${request.headers.upgrade}\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: x`;
  socket.write(`HTTP/1.1 101 Switching Protocols\r\n${head}\r\n\r\n`);
  streams.add(socket);
  socket.on('error', () => {}).on('close', () => streams.delete(socket)).pipe(socket);
});

const grpc = require('http2').createServer({maxSessionMemory: 1000}).on('stream', (stream, headers) => {
  stream.on('error', () => {}).respond({':status': 200, 'content-type': 'application/grpc'});
  if (headers[':path'] === '/grpc/Unary') stream.end('reply');
  if (headers[':path'] === '/grpc/Flood') stream.write(Buffer.alloc(8 << 20));
});

const raw = {
  many: 'X: 1\r\n'.repeat(300),
  folded: 'X: one\r\n two\r\n',
  space: 'X : one\r\n',
};
const handWritten = require('net').createServer(socket => socket.on('error', () => {}).once('data', data => {
  const name = `${data}`.split(' ')[1].split('/')[2];
  const rest = name === 'gzip'
    ? 'Transfer-Encoding: gzip, chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n'
    : `${raw[name]}Content-Length: 2\r\n\r\nok`;
  socket.end(`HTTP/1.1 200 OK\r\nConnection: close\r\n${rest}`);
}));

handWritten.listen(82, () => grpc.listen(81, () => http.listen(80)));
