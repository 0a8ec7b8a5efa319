// Stands on port 5000 before a registry on 5001. It logs each request, and refuses as the file `mode` says.
const fs = require('fs');
const http = require('http');

const GZIP_MAGIC = 0x1f;

function serve(request, response) {
  const {method, url: path, headers} = request;
  const mode = fs.readFileSync('mode', 'utf8');
  fs.appendFileSync('requests', `${method} ${path}\n`);
  const refuse = (status, code, message, more) =>
    response.writeHead(status, more).end(JSON.stringify({errors: [{code, message}]}));
  if (mode === 'expired') return refuse(403, 'DENIED', 'the token has expired');
  if (mode === 'blocked' && path.includes('/blobs/')) return refuse(403, 'DENIED', 'layers are blocked');
  // Docker Hub limits only these requests.
  if (mode === 'limited' && method === 'GET' && path.includes('/manifests/')) {
    return refuse(429, 'TOOMANYREQUESTS', 'the limit of pulls is reached', {'retry-after': 21600});
  }
  const forwarded = http.request({host: '127.0.0.1', port: 5001, method, path, headers, agent: false}, async answer => {
    const body = Buffer.concat(await answer.toArray());
    // Only layers stall, so that a client still gets an image's digest and platform.
    if (mode === 'stalled' && body[0] === GZIP_MAGIC) return setTimeout(serve, 100, request, response);
    response.writeHead(answer.statusCode, answer.headers).end(body);
  });
  request.pipe(forwarded.on('error', () => response.destroy()));
}

http.createServer(serve).listen(5000);
