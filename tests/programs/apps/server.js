process.on('SIGTERM', () => process.exit(0));
require('http').createServer((_, response) => response.end('ok')).listen(process.env.PORT, process.env.HOST);
