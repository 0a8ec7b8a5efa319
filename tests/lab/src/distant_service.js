// See distant_service.rs.
const fs = require('fs');
const http = require('http');

const [port, refusalPeriod] = process.argv.slice(1, 3).map(Number);
const log = process.argv[3];
const agent = new http.Agent({keepAlive: true});
let count = 0;

http.createServer((request, response) => {
  const {method, url: path, headers} = request;
  fs.appendFileSync(log, `${method} ${path}\n`);
  // The tests' own requests are not retried.
  if (!/^curl/.test(headers['user-agent']) && ++count % refusalPeriod === 0) {
    return request.resume().on('end', () => response.writeHead(503).end('<Error><Code>SlowDown</Code></Error>'));
  }
  setTimeout(() => {
    const forwarded = http.request({host: '127.0.0.1', port: port + 1, method, path, headers, agent}, answer =>
      answer.pipe(response.writeHead(answer.statusCode, answer.headers)));
    request.pipe(forwarded.on('error', () => response.destroy()));
  }, 30);
}).listen(port);
