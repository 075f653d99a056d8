// Runs each scenario through each proxy, and compares the observations aspect by aspect.
//
// A scenario has a `name` and a function `run(probe)`, which returns an object of aspects. `required` has the values that
// Ironclad must show whatever the references do, and `likeNginx` names the aspects for which nginx alone decides.
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { Probe, startBackends } from './peers.mjs';
import { scenarios as messages } from './messages.mjs';
import { scenarios as connections } from './connections.mjs';

const PROXIES = [
  { name: 'ironclad', http: 80, https: 443 },
  { name: 'nginx', http: 8080, https: 8443 },
  { name: 'traefik', http: 9080, https: 9443 },
];
const MESSAGE_TIMEOUT_MS = 10_000;
const CONNECTION_TIMEOUT_MS = 150_000;

const acceptedLines = readFileSync('accepted.txt', 'utf8').split('\n');
const accepted = acceptedLines.filter((line) => line && !line.startsWith('#')).map((line) => new RegExp(line));
const unused = new Set(accepted);
const counts = { scenarios: 0, comparedAspects: 0, acceptedAspects: 0, failedAspects: 0 };
const failedScenarios = new Set();

async function observe(scenario, proxy, timeout) {
  const probe = new Probe(proxy);
  const aspects = await Promise.race([scenario.run(probe), sleep(timeout, { hangs: true })]);
  probe.close();
  return aspects;
}

async function judge(scenario, timeout) {
  const observed = await Promise.all(PROXIES.map((proxy) => observe(scenario, proxy, timeout)));
  const { required = {}, likeNginx = [] } = scenario;
  counts.scenarios++;

  for (const aspect of new Set([...observed, required].flatMap(Object.keys))) {
    const [ironclad, nginx, traefik] = observed.map((aspects) => JSON.stringify(aspects[aspect] ?? null));
    const label = `${scenario.name}: ${aspect}`;
    const report = `${label}: ironclad ${ironclad.slice(0, 99)}, nginx ${nginx.slice(0, 99)}, traefik ${traefik.slice(0, 99)}`;

    // A reference that has failed lacks every header, which is no agreement with the other.
    const isAgreed = nginx === traefik && observed[1].status === observed[2].status;
    const isRequired = aspect in required;
    if (!isRequired && !isAgreed && !likeNginx.includes(aspect)) {
      if (process.env.VERBOSE) console.log(`undecided ${report}`);
      continue;
    }

    counts.comparedAspects++;
    if (ironclad === (isRequired ? JSON.stringify(required[aspect]) : nginx)) continue;

    const reason = accepted.find((pattern) => pattern.test(label));
    if (reason && !isRequired) {
      unused.delete(reason);
      counts.acceptedAspects++;
    } else {
      console.log(`DIFFERENT ${report}`);
      failedScenarios.add(scenario.name);
      counts.failedAspects++;
    }
  }
}

await startBackends();
const isSelected = (scenario) => new RegExp(process.env.SCENARIOS ?? '').test(scenario.name);
for (const scenario of messages.filter(isSelected)) await judge(scenario, MESSAGE_TIMEOUT_MS);
await Promise.all(connections.filter(isSelected).map((scenario) => judge(scenario, CONNECTION_TIMEOUT_MS)));

if (!process.env.SCENARIOS) unused.forEach((pattern) => console.log(`accepted.txt does not need ${pattern.source}`));
console.log({ ...counts, failedScenarios: failedScenarios.size });
process.exit(counts.scenarios > 0 && failedScenarios.size === 0 ? 0 : 1);
