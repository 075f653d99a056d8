// Scenarios about the life of connections. Most take time, so all run concurrently.
import { execFileSync, spawn } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { BACKEND_STREAMS_MAX, chunk, event, readHttp1 } from './peers.mjs';

export const scenarios = [];

// Exceeds the buffers of all sockets on the way.
const LARGE = Buffer.alloc(20 << 20, 'abcdefg');
const UPGRADE = [['Connection', 'keep-alive, Upgrade'], ['Upgrade', 'websocket'], ['Sec-WebSocket-Key', 'a2V5']];
const SWITCHING = 'HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: b2s=\r\n\r\n';
const REMOTE = ['--net', '--target', process.env.REMOTE_PID];

const add = (name, run, required) => scenarios.push({ name, run, required });
const within = (seconds, promise) => Promise.race([promise.then(() => true), sleep(seconds * 1000, false)]);
const upload = (length, ...headers) => ({ method: 'POST', headers: [['Content-Length', length], ...headers], body: '' });

// Returns the backend's side of the next request.
const arrival = (probe) => new Promise((resolve) => (probe.backend = (request, response) => resolve({ request, response })));

// Starts curl behind the slow link, or on this host if `namespace` is empty.
function curl(probe, namespace, ...options) {
  const route = ['--noproxy', '*', '--connect-to', `::${process.env.ADDRESS}:${probe.proxy.https}`];
  const request = ['-H', `X-Probe: ${probe.id}`, 'https://http.edge.test/'];
  return spawn('nsenter', [...namespace, 'curl', '-sk', '--max-time', '150', ...route, ...options, ...request]);
}

async function countBytes(stream) {
  let bytes = 0;
  for await (const data of stream) bytes += data.length;
  return { bytes };
}

// In one reading of each, the body holds a second request. LENGTH is that of the whole body.
const AMBIGUOUS = {
  'length-then-chunked': ['Content-Length: LENGTH\r\nTransfer-Encoding: chunked'],
  'chunked-then-length': ['Transfer-Encoding: chunked\r\nContent-Length: LENGTH'],
  'two-lengths': ['Content-Length: 5\r\nContent-Length: LENGTH'],
  'list-of-lengths': ['Content-Length: 5, LENGTH'],
  'signed-length': ['Content-Length: +5'],
  'space-before-colon': ['Transfer-Encoding : chunked\r\nContent-Length: LENGTH'],
  folded: ['Transfer-Encoding:\r\n chunked\r\nContent-Length: LENGTH'],
  'unknown-coding': ['Transfer-Encoding: xchunked\r\nContent-Length: LENGTH'],
  'two-codings': ['Transfer-Encoding: identity\r\nTransfer-Encoding: chunked'],
  'bare-cr': ['X-Odd: 1\rTransfer-Encoding: chunked\r\nContent-Length: LENGTH'],
  'length-as-hop-by-hop': ['Connection: Content-Length\r\nContent-Length: LENGTH', ''],
  'bare-lf-in-chunk': ['Transfer-Encoding: chunked', '1;\na\r\n0\r\n\r\n'],
  'overflowing-chunk': ['Transfer-Encoding: chunked', '10000000000000000\r\n\r\n'],
  'overlong-chunk': ['Transfer-Encoding: chunked', '1\r\nabc0\r\n\r\n'],
};

for (const site of ['http', 'unbuffered']) {
  const smuggle = (name, client, frame) => {
    const run = async (probe) => {
      probe.exchange({ client, site, ...frame(probe.head({ target: '/smuggled' })) });
      await sleep(10_000);
      return { smuggled: probe.requests.some((request) => request.url === '/smuggled') };
    };
    add(`smuggling/${name}/${site}`, run, { smuggled: false });
  };
  for (const [name, [lines, start = chunk('')]] of Object.entries(AMBIGUOUS)) {
    smuggle(name, 'http1.1', (inner) => {
      const body = start + inner;
      return { method: 'POST', headers: [[lines.replace('LENGTH', body.length)]], body };
    });
  }
  smuggle('http2-short-length', 'http2', (body) => ({ ...upload(0), body }));
  smuggle('http2-get-without-length', 'http2', (body) => ({ body }));

  add(`upload/expect/${site}`, async (probe) => {
    const { body, response } = probe.open({ site, ...upload(2, ['Expect', '100-continue']) });
    const invited = await within(20, event(body, 'data'));
    body.write('ok');
    return { invited, ...(await response), ...probe.backendAspects() };
  });

  for (const client of ['http1.1', 'http2']) {
    add(`upload/abandoned/${client}/${site}`, async (probe) => {
      const headers = client === 'http2' ? [] : [['Transfer-Encoding', 'chunked']];
      const { body } = probe.open({ client, site, method: 'POST', headers, body: '' });
      body.write(chunk('start'));
      await sleep(10_000);
      body.destroy(new Error('abandoned'));
      await sleep(5000);
      return { looksComplete: probe.requests.some((request) => request.complete) };
    });
  }
}

// Like Python's, this client reads only after it has sent everything.
for (const site of ['http', 'unbuffered', 'unknown']) {
  add(`upload/early-response/${site}`, async (probe) => {
    probe.backend = (_request, response) => response.writeHead(413, { 'Content-Length': 0 }).end();
    const socket = probe.connect().pause();
    socket.write(probe.head({ site, ...upload(LARGE.length) }));
    await new Promise((resolve) => socket.write(LARGE, resolve));
    return readHttp1(socket.resume());
  }, { status: site === 'unknown' ? 404 : 413 });
}

for (const client of ['http1.1', 'http2']) {
  add(`upload/slow/${client}`, async (probe) => {
    const { body, response } = probe.open({ client, ...upload(2) });
    body.write('o');
    await sleep(10_000);
    const occupiesBackend = probe.requests.length > 0;
    body[client === 'http2' ? 'end' : 'write']('k');
    return { occupiesBackend, ...(await response), ...probe.backendAspects() };
  }, { occupiesBackend: false });

  for (const site of ['http', 'grpc']) {
    add(`stream/events/${client}/${site}`, async (probe) => {
      const { body } = probe.open({ client, site });
      const { response } = await arrival(probe);
      response.writeHead(200, { 'Content-Type': 'text/event-stream' }).write('data: 1\n\n');
      const arrives = await within(20, event(body, 'data'));
      body.destroy();
      return { arrives, isCancelled: await within(20, event(response, 'close')) };
    });
  }

  add(`slow/pausing-download/${client}`, async (probe) => {
    probe.backend = (_request, response) => response.end(LARGE);
    const { stdout } = curl(probe, [], `--${client}`);
    await sleep(56_000);
    return countBytes(stdout);
  });

  add(`slow/silent-backend/${client}`, (probe) => {
    probe.backend = (_request, response) => setTimeout(() => response.end(), 55_000);
    return probe.exchange({ client });
  });
}

add('stream/more-than-the-backend-allows', async (probe) => {
  probe.backend = (_request, response) => response.write('open');
  for (let open = 0; open < 10 * BACKEND_STREAMS_MAX; open++) {
    const { body } = probe.open({ client: 'http2', site: 'grpcs' });
    if (!(await within(20, event(body, 'data')))) return { blocks: true };
  }
  return { blocks: false };
});

add('stream/bidirectional', async (probe) => {
  probe.backend = (request, response) => request.pipe(response);
  const { body } = probe.open({ client: 'http2', site: 'grpc', method: 'POST', body: '' });
  body.write('ping');
  return { echoes: await within(20, event(body, 'data')) };
});

for (const client of ['http1.1', 'https1.1']) {
  for (const site of ['http', 'https']) {
    add(`websocket/${client}/${site}`, async (probe) => {
      const { body, response } = probe.open({ client, site, headers: UPGRADE });
      const { response: socket } = await arrival(probe);
      socket.pipe(socket).write(SWITCHING);
      const handshake = { ...(await response), ...probe.backendAspects() };

      body.write('GET /?"< ');
      const echo = String(await event(body, 'data'));
      socket.end();
      return { ...handshake, echo, closes: await within(20, event(body, 'close')) };
    });
  }
}

const FIRST_REQUESTS = {
  'http1.0': { client: 'http1.0', headers: [['Connection', 'keep-alive']] },
  'rejected-upload': { site: 'unknown', ...upload(100_000), body: 'a'.repeat(100_000) },
  'own-error': { site: 'down' },
};
for (const [name, first] of Object.entries(FIRST_REQUESTS)) {
  add(`keep-alive/after-${name}`, async (probe) => {
    const connection = probe.connect();
    await probe.exchange(first, connection);
    return probe.exchange({ target: '/second' }, connection);
  });
}

add('keep-alive/backend-closes-idle-connection', async (probe) => {
  const connection = probe.connect();
  await probe.exchange({ site: 'https' }, connection);
  probe.requests[0].socket.end();
  await sleep(5000);
  return probe.exchange({ site: 'https', ...upload(0) }, connection);
});

add('keep-alive/pipelining', async (probe) => {
  const socket = probe.connect().resume();
  socket.write(probe.head({ target: '/1' }) + probe.head({ target: '/2', headers: [['Connection', 'close']] }));
  await event(socket, 'close');
  return { targets: probe.requests.map((request) => request.url) };
});

add('keep-alive/half-close', async (probe) => {
  const { body } = probe.open({});
  const { response } = await arrival(probe);
  body.end();
  return { isCancelled: await within(20, event(response, 'close')) };
});

add('slow/shaped-download', (probe) => {
  probe.backend = (_request, response) => response.end(LARGE.subarray(0, 2 << 20));
  return countBytes(curl(probe, REMOTE, '--http2').stdout);
}, { bytes: 2 << 20 });

let nextRemoteHost = 10;
add('slow/vanished-websocket', async (probe) => {
  const address = `198.51.100.${nextRemoteHost++}`;
  const changeAddress = (verb) => execFileSync('nsenter', [...REMOTE, 'ip', 'address', verb, `${address}/32`, 'dev', 'eth0']);
  changeAddress('add');

  const headers = UPGRADE.flatMap((header) => ['-H', header.join(': ')]);
  const client = curl(probe, REMOTE, '--http1.1', '--no-buffer', '--interface', address, ...headers);
  const { response: socket } = await arrival(probe);
  socket.resume().write(`${SWITCHING}hello`);
  await event(client.stdout, 'data');
  await sleep(1000);

  changeAddress('delete');
  const closes = await within(75, event(socket, 'end'));
  client.kill();
  return { closes };
}, { closes: true });
