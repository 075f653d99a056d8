"""Checks that the built-in Ingress controller applies access control to every request that nginx denies.

Usage: compare.py NODE_ADDRESS NGINX SCRATCH_DIRECTORY SEED

On a host whose paths are neither exact nor have an escape, the same path must also get each request that nginx allows.
docs/operations/ingress-nginx.md gives the reasons for the exceptions.
"""

import collections
import dataclasses
import http.client
import http.server
import json
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

ADDRESS, NGINX, SCRATCH, SEED = sys.argv[1:]
NGINX_PORT = 8080
HOSTS = 150
PATHS_PER_HOST = 4
TIMEOUT_SECONDS = 120

PLAIN_PATHS = "/ /api /api/ /API /apiv2 /api/v1 /api/v1/ /api/keys /admin /admin/ /logs /db/ /a%20b/c".split()
PATTERNS = r"""/(.*) /.* /.+ /[a-z]+/ /.*\.css /api/? /api/(.*) /api/[^/]+/ /api/v[0-9]+ /api(/|$)(.*) /admin/(.*)
               /(api|db)/ /logs$ /logs$\s""".split()
REQUESTS = [
    start + end
    for start in "/api /API /apiv2 /api/v1 /api/keys /admin /Admin /logs /db /a%2520b/c /x".split()
    for end in ["", "/", "s", "/x.css", "%0A", "%2Fx"]
]


@dataclasses.dataclass
class Rule:
    """The only path of an Ingress."""

    path: str
    path_type: str
    uses_regex: bool
    is_protected: bool
    # Whether it has access control that admits the client.
    admits: bool
    # The number of its Service.
    backend: int


def random_rules(generator):
    """Returns the rules of one host, oldest first."""
    rules = []
    while len(rules) < PATHS_PER_HOST:
        is_pattern = not rules or generator.random() < 0.3
        rule = Rule(
            path=generator.choice(PATTERNS if is_pattern else PLAIN_PATHS),
            path_type="ImplementationSpecific" if is_pattern else generator.choice(["Prefix", "Prefix", "Exact"]),
            uses_regex=is_pattern or generator.random() < 0.2,
            is_protected=generator.random() < 0.4,
            admits=generator.random() < 0.2,
            backend=len(rules),
        )
        if all((other.path, other.path_type) != (rule.path, rule.path_type) for other in rules):
            rules.append(rule)

    generator.shuffle(rules)
    return rules


def nginx_server(host, rules):
    """Follows `getBackendServers`, `updateServerLocations` and `buildLocation` of ingress-nginx."""
    exact_paths = {rule.path for rule in rules if rule.path_type == "Exact"}
    locations = []

    for rule in sorted(rules, key=lambda rule: (len(rule.path), rule.path), reverse=True):
        pattern = rule.path
        if rule.path_type == "Prefix" and not rule.uses_regex and rule.path in exact_paths:
            pattern = pattern.removesuffix("/") + "/"
        response = "403" if rule.is_protected else f'200 "{rule.backend}"'
        locations.append(f'location ~* "^{pattern}" {{ return {response}; }}')

    return f"server {{ listen {NGINX_PORT}; server_name {host}; {' '.join(locations)} location / {{ return 404; }} }}"


def start_nginx(hosts):
    servers = "\n".join(nginx_server(host, rules) for host, rules in hosts.items())
    temporary = " ".join(f"{kind}_temp_path .;" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    settings = "daemon off; master_process off; pid nginx.pid; events {}"

    Path(SCRATCH, "nginx.conf").write_text(f"{settings} http {{ access_log off; {temporary}\n{servers} }}")
    return subprocess.Popen([NGINX, "-p", SCRATCH, "-c", "nginx.conf", "-e", "stderr"])


class Backend(http.server.BaseHTTPRequestHandler):
    """Responds with its number."""

    def do_GET(self):
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(str(self.server.number).encode())


def start_backend(number):
    """Yields the Service and the EndpointSlice of a new backend."""
    server = http.server.ThreadingHTTPServer((ADDRESS, 0), Backend)
    server.number = number
    threading.Thread(target=server.serve_forever, daemon=True).start()

    name = f"backend-{number}"
    yield {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}
    yield {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"port": server.server_port}],
        "endpoints": [{"addresses": [ADDRESS]}],
    }


def ingress(name, host, rule):
    annotations = {"nginx.ingress.kubernetes.io/use-regex": json.dumps(rule.uses_regex)}
    if rule.is_protected:
        annotations["nginx.ingress.kubernetes.io/allowlist-source-range"] = "198.51.100.0/24"
    if rule.admits:
        annotations["nginx.ingress.kubernetes.io/denylist-source-range"] = "203.0.113.0/24"

    backend = {"service": {"name": f"backend-{rule.backend}", "port": {"number": 80}}}
    paths = [{"path": rule.path, "pathType": rule.path_type, "backend": backend}]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"rules": [{"host": host, "http": {"paths": paths}}]},
    }


def create_objects(hosts):
    objects = [item for number in range(PATHS_PER_HOST) for item in start_backend(number)]

    # Of two Ingresses that are created in the same second, the first in the alphabet counts as older.
    for host, rules in hosts.items():
        objects += [ingress(f"{host}-{index}", host, rule) for index, rule in enumerate(rules)]

    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    subprocess.run(["kubectl", "create", "-f", "-"], input=manifest, text=True, stdout=subprocess.DEVNULL, check=True)


def get(port, host, path):
    """Returns the status, and the number of the backend that has responded."""
    connection = http.client.HTTPConnection(ADDRESS, port, timeout=TIMEOUT_SECONDS)
    connection.request("GET", path, headers={"Host": host})
    response = connection.getresponse()
    backend = int(response.read()) if response.status == 200 else None

    connection.close()
    return response.status, backend


def wait_until_served(port, host):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            if get(port, host, "/")[0] == 200:
                return
        except ConnectionError:
            pass
        time.sleep(0.2)
    sys.exit(f"port {port} does not serve {host}")


def verdict(rules, path, expected, actual):
    """Returns `same`, `accepted`, `open` or `different`."""
    if expected == actual:
        return "same"

    has_special_path = any(rule.path_type == "Exact" or "%" in rule.path for rule in rules)
    status, backend = actual
    if status == 400 and "%" in path:
        return "accepted"

    if expected[0] == 403 and backend is not None:
        rule = next(rule for rule in rules if rule.backend == backend)
        is_named = (rule.path_type, rule.path) == ("Exact", path)
        return "accepted" if is_named or (rule.admits and has_special_path) else "open"

    return "accepted" if has_special_path or "%2F" in path else "different"


def compare(hosts):
    counts = collections.Counter()
    for host, rules in hosts.items():
        for path in REQUESTS:
            expected, actual = get(NGINX_PORT, host, path), get(80, host, path)
            result = verdict(rules, path, expected, actual)

            counts[result] += 1
            counts["denied by nginx"] += expected[0] == 403
            if result in ("open", "different"):
                print(f"{result}: {host}{path} gets {actual}, but {expected} from nginx. The rules are {rules}")
    return counts


def main():
    print(f"SEED={SEED}", flush=True)
    generator = random.Random(SEED)
    hosts = {f"h{number}.test": random_rules(generator) for number in range(HOSTS)}
    last = {"last.test": [Rule("/", "Prefix", uses_regex=True, is_protected=False, admits=False, backend=0)]}

    nginx = start_nginx(hosts | last)
    try:
        create_objects(hosts | last)
        for port in [NGINX_PORT, 80]:
            wait_until_served(port, "last.test")
        counts = compare(hosts)
    finally:
        nginx.terminate()
        nginx.wait()

    print(dict(counts))
    if counts["open"] or counts["different"] or not counts["denied by nginx"]:
        sys.exit(1)


main()
