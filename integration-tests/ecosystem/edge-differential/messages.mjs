// Generated scenarios of one request and one response.
import { chunk, file } from './peers.mjs';

export const scenarios = [];

const CLIENTS = ['http1.0', 'http1.1', 'https1.1', 'http2'];
const SITES = ['http', 'unbuffered', 'https', 'grpc', 'grpcs'];
const METHODS = ['GET', 'HEAD', 'POST', 'PUT', 'DELETE', 'OPTIONS', 'PROPFIND'];
const CHUNKED = ['Transfer-Encoding', 'chunked'];

const text = (length) => ''.padEnd(length, 'abcdefghijklmnopqrstuvw');
const sized = (body) => ({ headers: [['Content-Length', body.length]], body });
const unsized = (client, body) => (client === 'http2' ? { body } : { headers: [CHUNKED], body: (body && chunk(body)) + chunk('') });

function add(name, request, backend) {
  const run = (probe) => {
    probe.backend = backend ?? probe.backend;
    return probe.exchange(request);
  };
  const likeNginx = name.startsWith('response/no-content') ? ['status'] : [];
  scenarios.push({ name: `${name}/${request.client ?? 'http1.1'}/${request.site ?? 'http'}`, run, likeNginx });
}

for (const client of CLIENTS) {
  for (const site of SITES) {
    for (const method of METHODS) {
      add(`framing/${method}/none`, { client, site, method });
      for (const length of method === 'POST' ? [0, 5, 300_000] : [5]) {
        add(`framing/${method}/sized-${length}`, { client, site, method, ...sized(text(length)) });
        if (client === 'http1.0') continue;
        add(`framing/${method}/unsized-${length}`, { client, site, method, ...unsized(client, text(length)) });
      }
    }
  }

  for (const site of ['down', 'unknown']) {
    add('error/GET', { client, site });
    add('error/HEAD', { client, site, method: 'HEAD' });
    add('error/POST', { client, site, method: 'POST', ...sized('hello') });
    add('error/grpc', { client, site, method: 'POST', headers: [['Content-Type', 'application/grpc']] });
  }
}

const REQUEST_HEADERS = {
  long: [['Authorization', text(7000)]],
  large: Array(4).fill(['X-Large', text(6000)]),
  many: Array(300).fill(['X-Many', '1']),
  case: [['Request-Id', '1'], ['SOAPAction', '2'], ['lower', '3'], ['Under_Score', '4']],
  values: [['X-Empty', ''], ['X-Latin', 'caf\xe9'], ['X-Tab', 'a\tb']],
  cookies: [['Cookie', 'a=1'], ['Cookie', 'b=2']],
  spoofed: [['X-Forwarded-For', '10.0.0.1'], ['X-Forwarded-Proto', 'ftp'], ['X-Forwarded-Port', '1'], ['X-Real-IP', '10.0.0.1']],
  forwarded: [['Forwarded', 'for=10.0.0.1']],
  conditional: [['Range', 'bytes=0-1'], ['If-None-Match', '"1"'], ['Accept-Encoding', 'br']],
};
const TARGETS = ['/?', '/a?b?c', '/a%2Fb', '/a%20b', '/%7Ea', '/a//b', '/a/../b', '/%zz', '/?%zz', '/%00', '/a;b=c'];

for (const client of ['http1.1', 'http2']) {
  for (const site of ['http', 'grpc']) {
    Object.entries(REQUEST_HEADERS).forEach(([name, headers]) => add(`headers/${name}`, { client, site, headers }));
  }
  for (const host of ['HTTP.Edge.test', 'http.edge.test.', 'http.edge.test:81']) add(`host/${host}`, { client, host });

  TARGETS.forEach((target) => add(`target/${target}`, { client, target }));
  add('target/utf-8', { client, site: 'grpc', target: '/\xc3\xa9?\xc3\xa9' });
  add('target/long', { client, target: `/?${text(7000)}` });
  for (const character of '!"#$&\'()*+,:;<=>@[\\]^`{|}~\xe9' + (client === 'http2' ? '' : '\x01\t \x7f')) {
    const code = character.charCodeAt().toString(16);

    // Node's parser for HTTP/1 accepts only ASCII.
    const site = character > '\x7f' ? 'grpc' : 'http';
    add(`byte/path-${code}`, { client, site, target: `/a${character}b` });
    add(`byte/query-${code}`, { client, site, target: `/?a${character}b` });
  }
}

add('target/absolute', { target: 'http://http.edge.test/a?b' });
add('target/absolute-without-path', { target: 'http://http.edge.test?b' });
add('target/absolute-for-other-host', { target: 'http://http.edge.test/', host: 'down.edge.test' });
add('target/relative', { target: 'a' });
add('host/missing', { host: null });
add('host/missing', { client: 'http1.0', host: null });
add('host/invalid', { host: 'a b' });
add('host/duplicate', { headers: [['Host', 'down.edge.test']] });
add('headers/hop-by-hop', { headers: [['Keep-Alive', '5'], ['TE', 'gzip'], ['Proxy-Connection', 'close']] });
add('headers/nul', { headers: [['X-Nul', 'a\0b']] });
for (const site of ['http', 'unbuffered']) {
  const post = { site, method: 'POST', headers: [CHUNKED] };
  add('framing/trailers', { ...post, body: `${chunk('a')}0\r\nX-Sum: 1\r\n\r\n` });
  add('framing/extensions', { ...post, body: `1;a=b\r\na\r\n${chunk('')}` });
  add('framing/gzip', { ...post, headers: [['Transfer-Encoding', 'gzip, chunked']], body: chunk('') });
}

// Columns: status, and what follows the common headers. Each \n is sent as CRLF, and the backend then closes.
const RESPONSES = {
  sized: ['1.1 200 OK', 'Content-Length: 2\n\nok'],
  chunked: ['1.1 200 OK', 'Transfer-Encoding: chunked\n\n2\nok\n0\n\n'],
  trailers: ['1.1 200 OK', 'Transfer-Encoding: chunked\nTrailer: X-Sum\n\n2\nok\n0\nX-Sum: 1\n\n'],
  'until-close': ['1.1 200 OK', '\nok'],
  'http1.0': ['1.0 200 OK', '\nok'],
  'no-reason': ['1.1 200', 'Content-Length: 2\n\nok'],
  'no-content': ['1.1 204 No Content', '\n'],
  'no-content-with-length': ['1.1 204 No Content', 'Content-Length: 2\n\n'],
  'not-modified': ['1.1 304 Not Modified', 'ETag: "1"\nContent-Length: 2\n\n'],
  partial: ['1.1 206 Partial Content', 'Content-Range: bytes 0-1/9\nContent-Length: 2\n\nok'],
  redirect: ['1.1 302 Found', 'Location: /caf\xe9 b\nContent-Length: 0\n\n'],
  continue: ['1.1 100 Continue\n\nHTTP/1.1 200 OK', 'Content-Length: 2\n\nok'],
  'unknown-status': ['1.1 799 Odd', 'Content-Length: 0\n\n'],
  'many-headers': ['1.1 200 OK', `${'Set-Cookie: a=1\n'.repeat(200)}Content-Length: 0\n\n`],
  'large-header': ['1.1 200 OK', `X-Large: ${text(3000)}\nContent-Length: 0\n\n`],
  'space-in-name': ['1.1 200 OK', 'X-Odd : 1\nContent-Length: 0\n\n'],
  folded: ['1.1 200 OK', 'X-Odd: 1\n 2\nContent-Length: 0\n\n'],
  'two-lengths': ['1.1 200 OK', 'Content-Length: 1\nContent-Length: 2\n\nok'],
  'length-and-chunks': ['1.1 200 OK', 'Content-Length: 1\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n'],
  'too-long': ['1.1 200 OK', 'Content-Length: 1\n\nok'],
  'truncated-head': ['1.1 200 OK', 'X-'],
  'truncated-body': ['1.1 200 OK', 'Content-Length: 9\n\nok'],
  'truncated-chunks': ['1.1 200 OK', 'Transfer-Encoding: chunked\n\n2\nok\n'],
};
for (const [name, [status, rest]] of Object.entries(RESPONSES)) {
  const raw = `HTTP/${status}\nConnection: close\nContent-Type: text/plain\n${rest}`.replaceAll('\n', '\r\n');
  const backend = (request) => request.socket.end(raw, 'latin1');
  for (const client of ['http1.1', 'http2']) {
    add(`response/${name}/GET`, { client }, backend);
    if (['sized', 'chunked', 'until-close'].includes(name)) add(`response/${name}/HEAD`, { client, method: 'HEAD' }, backend);
  }
}

// Python's TLS servers close without a close_notify.
add('response/until-tcp-close', { site: 'https' }, ({ socket }) => {
  socket.write('HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nok', () => socket.destroy());
});

const GRPC_HEADERS = { 'content-type': 'application/grpc' };
const GRPC_RESPONSES = {
  trailers: (response) => {
    response.addTrailers({ 'grpc-status': 0, 'grpc-message': text(2000) });
    response.writeHead(200, GRPC_HEADERS).end('ok');
  },
  'trailers-only': ({ stream }) => stream.respond({ ...GRPC_HEADERS, 'grpc-status': 5 }, { endStream: true }),
  reset: ({ stream }) => stream.destroy(new Error('reset')),
};
for (const [name, respond] of Object.entries(GRPC_RESPONSES)) {
  const call = { client: 'http2', method: 'POST', headers: [...Object.entries(GRPC_HEADERS), ['te', 'trailers']], body: 'hi' };
  for (const site of ['grpc', 'grpcs']) {
    add(`grpc/${name}`, { ...call, site }, (request, response) => request.on('end', () => respond(response)));
  }
}

for (const name of ['none', 'v1', 'v3', 'pinned', 'expired', 'server-only', 'foreign', 'forged']) {
  for (const maxVersion of ['TLSv1.2', 'TLSv1.3']) {
    const identity = name === 'none' ? {} : { cert: file(`${name}.crt`), key: file('client.key') };
    const run = async (probe) => {
      await probe.exchange({ client: 'https1.1', site: 'mtls', tlsOptions: { maxVersion, ...identity } });
      const headers = probe.requests[0]?.headers;
      return { admitted: Boolean(headers), subject: headers?.['ssl-client-subject-dn'], pem: headers?.['ssl-client-cert'] };
    };
    scenarios.push({ name: `certificate/${name}/${maxVersion}`, run, likeNginx: ['subject', 'pem'] });
  }
}
