"""Runs cases.yaml against the built-in Ingress controller and against Traefik's ingress-nginx provider.

Usage: compare.py NODE_ADDRESS CERTIFICATE TRAEFIK

The built-in controller must pass every check. Traefik must fail exactly the cases in traefik-differences.yaml.
"""

import http.client
import http.server
import json
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import yaml

ADDRESS, CERTIFICATE, TRAEFIK = sys.argv[1:]
BUILT_IN_PORTS = {"http": 80, "https": 443}
TRAEFIK_PORTS = {"http": 8080, "https": 8443}
TIMEOUT_SECONDS = 120


class Backend(http.server.BaseHTTPRequestHandler):
    """Responds with the lines that describe a request."""

    def do_GET(self):
        service = self.server.service
        lines = [f"service {service}", f"target {self.path}"]
        self.send_response_only(int(self.headers.get(f"{service}-status", 200)))
        for name, value in self.headers.items():
            name = name.lower()
            lines.append(f"> {name}: {value}")
            if name.startswith(f"{service}-reply-"):
                self.send_header(name.removeprefix(f"{service}-reply-"), value)

        self.end_headers()
        self.wfile.write("\n".join(lines).encode())

    do_OPTIONS = do_GET


def start_backend(service):
    """Returns the backend's port."""
    server = http.server.ThreadingHTTPServer((ADDRESS, 0), Backend)
    server.service = service
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def service_objects(name, port):
    """Yields a Service, and its EndpointSlice if there is a port."""
    yield {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"name": "http", "port": 80}]}}
    if port:
        yield {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": port}],
            "endpoints": [{"addresses": [ADDRESS], "conditions": {"ready": True, "serving": True}}],
        }


def ingress(name, shape, service_prefix):
    annotations = {
        key if "/" in key else f"nginx.ingress.kubernetes.io/{key}": value for key, value in shape.get("set", {}).items()
    }
    paths = [
        {"pathType": kind, "path": path, "backend": {"service": {"name": service_prefix + service, "port": {"number": 80}}}}
        for kind, path, service in map(str.split, shape.get("paths", ["Prefix / main"]))
    ]
    rules = [{"host": host, "http": {"paths": paths} if paths else None} for host in shape.get("hosts", ["HOST"])]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"ingressClassName": shape.get("class", "nginx") or None, "tls": shape.get("tls"), "rules": rules},
    }


def with_host(text, case):
    return text.replace("HOST", f"{case}.site.test")


def create_objects(cases):
    ports = {service: start_backend(service) for service in ["main", "other", "auth"]} | {"idle": None}
    spec = {"controller": "k8s.io/ingress-nginx"}
    objects = [{"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "nginx"}, "spec": spec}]
    prefixes = set()

    for name, case in [*cases.items(), ("last", {"ingresses": [{}]})]:
        # Traefik ties a canary to the main Service, so such a case needs Services of its own.
        has_canary = any("canary" in shape.get("set", {}) for shape in case["ingresses"])
        prefix = f"{name}-" if has_canary else ""
        if prefix not in prefixes:
            prefixes.add(prefix)
            for service, port in ports.items():
                objects += service_objects(prefix + service, port)

        for index, shape in enumerate(case["ingresses"]):
            objects.append(json.loads(with_host(json.dumps(ingress(f"{name}-{index}", shape, prefix)), name)))

    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    subprocess.run(["kubectl", "apply", "-f", "-"], input=manifest, text=True, stdout=subprocess.DEVNULL, check=True)


def start_traefik(hosts_file):
    """Traefik runs on the host, so it gets a hosts file of its own for the auth-url."""
    cluster_ip = subprocess.check_output(["kubectl", "get", "service/auth", "-o", "jsonpath={.spec.clusterIP}"], text=True)
    Path(hosts_file).write_text(f"{cluster_ip} auth.default.svc.cluster.local\n{ADDRESS} oauth2-proxy.site.test\n")
    return subprocess.Popen([
        "unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts_file, TRAEFIK,
        f"--entrypoints.web.address=:{TRAEFIK_PORTS['http']}",
        f"--entrypoints.websecure.address=:{TRAEFIK_PORTS['https']}",
        "--entrypoints.websecure.http.tls=true",
        "--global.checknewversion=false",
        "--providers.kubernetesingressnginx.allowsnippetannotations=true",
    ])


def observe(ports, check):
    """Sends the request of a check, and returns the lines that its patterns are for."""
    request, *headers = check.split(" | ")
    method, scheme, host, target = re.fullmatch(r"(\w+) (\w+)://([^/]+)(.*)", request).groups()
    lines = []

    connection = http.client.HTTPConnection(host)
    connection.sock = socket.create_connection((ADDRESS, ports[scheme]), TIMEOUT_SECONDS)
    if scheme == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        if connection.sock.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(Path(CERTIFICATE).read_text()):
            lines.append("certificate site")

    connection.request(method, target, headers=dict(header.split(": ", 1) for header in headers))
    response = connection.getresponse()
    lines.append(f"status {response.status}")
    lines += [f"< {name.lower()}: {value}" for name, value in response.getheaders()]
    lines += response.read().decode().splitlines()
    connection.close()
    return lines


def holds(pattern, lines):
    expression = re.escape(pattern.lstrip("!")).replace(r"\*", ".*")
    return any(re.fullmatch(expression, line) for line in lines) != pattern.startswith("!")


def wait_until_served(ports):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            if "service main" in observe(ports, "GET http://last.site.test/"):
                return
        except OSError:
            pass
        time.sleep(1)
    sys.exit(f"error: port {ports['http']} does not serve the last Ingress")


def failed_cases(proxy, ports, cases):
    wait_until_served(ports)
    failed = []
    for name, case in cases.items():
        for check, patterns in case["checks"].items():
            lines = observe(ports, with_host(check, name))
            unmet = [pattern for pattern in patterns if not holds(with_host(pattern, name), lines)]
            if unmet:
                print(f"{proxy}: {name}: {check}: expected {unmet} in {lines}")
                failed.append(name)

    total = sum(len(case["checks"]) for case in cases.values())
    print(f"{proxy} passes {total - len(failed)} of {total} checks", flush=True)
    return set(failed)


def main():
    cases = yaml.safe_load(Path("cases.yaml").read_text())
    known = set(yaml.safe_load(Path("traefik-differences.yaml").read_text()))
    create_objects(cases)
    ours = failed_cases("Ironclad", BUILT_IN_PORTS, cases)

    # An Ingress without a class gets the built-in one.
    shared = {name: case for name, case in cases.items() if "class" not in case["ingresses"][0]}
    # Traefik ranks rules only by their length, so its result for this case differs from run to run.
    del shared["regex-same-length"]
    with tempfile.NamedTemporaryFile() as hosts, start_traefik(hosts.name) as traefik:
        try:
            theirs = failed_cases("Traefik", TRAEFIK_PORTS, shared)
        finally:
            traefik.kill()

    if ours or theirs != known:
        sys.exit(f"error: Ironclad fails {sorted(ours)}. traefik-differences.yaml is wrong about {sorted(theirs ^ known)}.")


main()
