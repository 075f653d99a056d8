// The clients and the backends. They share a process, so that a scenario controls both ends. Strings are Latin-1.
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import http from 'node:http';
import http2 from 'node:http2';
import https from 'node:https';
import net from 'node:net';
import tls from 'node:tls';

export const BACKEND_STREAMS_MAX = 4;
const HEAD_BYTES_MAX = 1 << 20;
const HTTP2_OPTIONS = { maxHeaderListPairs: 4000, maxSendHeaderBlockLength: HEAD_BYTES_MAX, maxSessionMemory: 500 };

// These differ on every hop.
const IGNORED_HEADERS = /^(:.*|host|connection|keep-alive|date|server|x-probe)$/i;

const probes = [];
const ignore = () => {};

export const file = (name) => readFileSync(`${process.env.SCRATCH}/${name}`);
export const event = (emitter, name) => new Promise((resolve) => emitter.once(name, resolve));
export const chunk = (text) => `${text.length.toString(16)}\r\n${text}\r\n`;

const digest = (text) => (text.length < 99 ? text : `${text.length} bytes ${createHash('sha1').update(text).digest('hex')}`);
const pairs = (flat) => flat.flatMap((name, index) => (index % 2 ? [] : [[name, flat[index + 1]]]));

function headerAspects(side, headers) {
  const aspects = {};
  for (const [name, value] of headers.filter(([name]) => !IGNORED_HEADERS.test(name))) {
    (aspects[`${side} header ${name.toLowerCase()}`] ??= []).push(digest(value));
    aspects[`${side} spelling ${name.toLowerCase()}`] = name;
  }
  return aspects;
}

export async function startBackends() {
  // The lenient parser takes any ambiguous framing that a proxy lets through.
  const lenient = { insecureHTTPParser: true, maxHeaderSize: HEAD_BYTES_MAX, requireHostHeader: false, keepAliveTimeout: 0 };
  const limited = { ...HTTP2_OPTIONS, settings: { maxConcurrentStreams: BACKEND_STREAMS_MAX } };
  const identity = { cert: file('v1.crt'), key: file('client.key') };
  const servers = [
    http.createServer(lenient),
    https.createServer({ ...lenient, ...identity }),
    http2.createServer(limited),
    http2.createSecureServer({ ...limited, ...identity }),
  ];

  for (const [index, server] of servers.entries()) {
    const serve = (request, response) => probes[request.headers['x-probe']]?.serve(request, response.on('error', ignore));
    await event(server.on('request', serve).on('upgrade', serve).listen(7000 + index), 'listening');
  }
}

// One run of a scenario through one proxy.
export class Probe {
  // The requests that have reached the backend.
  requests = [];
  // The backend's behaviour. For an upgrade, `response` is the socket.
  backend = (request, response) => {
    response.setHeader('Content-Type', 'text/plain');
    request.on('end', () => response.end('ok'));
  };
  #sockets = [];

  constructor(proxy) {
    this.proxy = proxy;
    this.id = probes.push(this) - 1;
  }

  serve(request, response) {
    request.body = '';
    request.on('data', (data) => (request.body += data.toString('latin1'))).on('error', ignore);
    this.requests.push(request);
    this.backend(request, response);
  }

  close() {
    this.#sockets.forEach((socket) => socket.destroy());
    delete probes[this.id];
  }

  // `client` is http1.0, http1.1, https1.1 or http2.
  connect({ client = 'http1.1', site = 'http', tlsOptions } = {}) {
    const options = { servername: `${site}.edge.test`, rejectUnauthorized: false, ...tlsOptions };
    options.ALPNProtocols = [client === 'http2' ? 'h2' : 'http/1.1'];
    const socket = client.startsWith('http1')
      ? net.connect(this.proxy.http, process.env.ADDRESS)
      : tls.connect(this.proxy.https, process.env.ADDRESS, options);

    const peer = client === 'http2' ? http2.connect('https://edge.test', { ...HTTP2_OPTIONS, createConnection: () => socket }) : socket;
    this.#sockets.push(peer);
    return peer.on('error', ignore);
  }

  // Returns the request line and the headers of HTTP/1.
  head({ client, site = 'http', host = `${site}.edge.test`, method = 'GET', target = '/', headers = [] } = {}) {
    const all = [...(host === null ? [] : [['Host', host]]), ['X-Probe', this.id], ...headers];
    const lines = all.map((header) => `${header.join(': ')}\r\n`).join('');
    return `${method} ${target} HTTP/${client === 'http1.0' ? '1.0' : '1.1'}\r\n${lines}\r\n`;
  }

  // Sends a request's headers, and returns a stream for its `body` and a promise of the `response`.
  open(request, connection = this.connect(request)) {
    const { client, site = 'http', host = `${site}.edge.test`, method = 'GET', target = '/', headers = [] } = request;
    if (client !== 'http2') {
      connection.write(this.head(request), 'latin1');
      return { body: connection, response: readHttp1(connection, method) };
    }

    const fields = { ':method': method, ':path': target, ':authority': host, 'x-probe': this.id };
    headers.forEach(([name, value]) => (fields[name] ??= []).push(value));
    const stream = connection.request(fields, { endStream: request.body === undefined }).on('error', ignore);
    return { body: stream, response: readHttp2(stream) };
  }

  // Sends a request whose body is already framed, and returns what both ends have seen.
  async exchange(request, connection) {
    const { body, response } = this.open(request, connection);
    if (request.body !== undefined) body[request.client === 'http2' ? 'end' : 'write'](request.body, 'latin1');
    return { ...(await response), ...this.backendAspects() };
  }

  backendAspects() {
    const request = this.requests.at(-1);
    if (!request) return {};
    return {
      'backend method': request.method,
      'backend host': request.headers.host ?? request.headers[':authority'],
      'backend target': digest(request.url),
      'backend decoded target': digest(unescape(request.url)),
      'backend body': digest(request.body),
      ...headerAspects('backend', pairs(request.rawHeaders)),
    };
  }
}

function responseAspects({ status, headers, body, isComplete, ...rest }) {
  // How much of a broken response arrives is a matter of timing.
  if (!isComplete) return { status: 'broken' };

  // Each proxy has its own error pages.
  const content = status >= 400 ? {} : { body: digest(body), ...headerAspects('client', headers) };
  return { status, ...content, ...rest };
}

async function readHttp2(stream) {
  const response = { headers: [], body: '' };
  stream.on('response', (fields, _flags, raw) => Object.assign(response, { status: fields[':status'], headers: pairs(raw) }));
  stream.on('trailers', (fields) => (response.trailers = Object.entries(fields).sort()));
  stream.on('data', (data) => (response.body += data.toString('latin1')));
  await event(stream, 'close');
  return responseAspects({ ...response, isComplete: response.status && !stream.rstCode });
}

export function readHttp1(socket, method) {
  let received = '';
  let needed = 0;

  return new Promise((resolve) => {
    const check = (isClosed) => {
      const response = parseHttp1(received, method, isClosed);
      needed = response.needed ?? 0;
      if (!response.isComplete && !isClosed) return;
      socket.off('data', onData).off('close', onClose);
      resolve(responseAspects(response));
    };
    const onClose = () => check(true);
    const onData = (data) => {
      received += data.toString('latin1');
      if (received.length >= needed) check(false);
    };
    socket.on('data', onData).on('close', onClose);
    if (socket.closed) onClose();
  });
}

function parseHttp1(text, method, isClosed) {
  const end = text.indexOf('\r\n\r\n');
  if (end < 0) return {};

  const [statusLine, ...lines] = text.slice(0, end).split('\r\n');
  const status = Number(statusLine.split(' ')[1]);
  const rest = text.slice(end + 4);
  if (status < 200 && status !== 101) return parseHttp1(rest, method, isClosed);

  const headers = lines.map((line) => line.match(/^([^:]*):? *(.*)/s).slice(1));
  const header = (wanted) => headers.find(([name]) => name.toLowerCase() === wanted)?.[1];
  const response = { status, headers, version: statusLine.split(' ')[0], body: rest, isComplete: true };

  if (method === 'HEAD' || [101, 204, 304].includes(status)) return response;
  if (header('transfer-encoding')) return { ...response, ...parseChunks(rest) };
  if (!header('content-length')) return { ...response, isComplete: isClosed };
  const length = Number(header('content-length'));
  return rest.length >= length ? response : { needed: length };
}

function parseChunks(text) {
  let body = '';
  for (let rest = text; rest.includes('\r\n'); ) {
    const size = parseInt(rest, 16);
    if (!size) return { body, isComplete: size === 0 && rest.includes('\r\n\r\n') };

    const start = rest.indexOf('\r\n') + 2;
    body += rest.slice(start, start + size);
    rest = rest.slice(start + size + 2);
  }
  return { isComplete: false };
}
