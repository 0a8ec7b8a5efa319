// Stands on port 5000 before a registry on 5001. It logs each request, and refuses as the file `mode` says.
const fs = require('fs');
const http = require('http');

function serve(request, response) {
  const {method, url: path, headers} = request;
  const mode = fs.readFileSync('mode', 'utf8');
  if (mode === 'stalled' && path.includes('/blobs/')) return setTimeout(serve, 100, request, response);
  fs.appendFileSync('requests', `${method} ${path}\n`);
  const refuse = (status, code, message, more) =>
    response.writeHead(status, more).end(JSON.stringify({errors: [{code, message}]}));
  if (mode === 'expired') return refuse(403, 'DENIED', 'the token has expired');
  if (mode === 'blocked' && path.includes('/blobs/')) return refuse(403, 'DENIED', 'layers are blocked');
  // Docker Hub limits only these requests.
  if (mode === 'limited' && method === 'GET' && path.includes('/manifests/')) {
    return refuse(429, 'TOOMANYREQUESTS', 'the limit of pulls is reached', {'retry-after': 21600});
  }
  const forwarded = http.request({host: '127.0.0.1', port: 5001, method, path, headers, agent: false}, answer =>
    answer.pipe(response.writeHead(answer.statusCode, answer.headers)));
  request.pipe(forwarded.on('error', () => response.destroy()));
}

http.createServer(serve).listen(5000);
