#!/usr/bin/env python3
"""Measures how long a new Ingress takes to serve, and the controller's memory, among many Ingresses.

Usage: ingress_routes.py API_URL CONTROLLER_PORT CONTROLLER_PID [COUNT]

API_URL is that of `kubectl proxy`. The cluster is a throw-away one, whose namespace `default` has a Service `web` on
port 80. The controller listens on 127.0.0.1.
"""
import json
import statistics
import sys
import time
from http.client import HTTPConnection
from pathlib import Path

SAMPLES = 21

api = HTTPConnection(sys.argv[1].removeprefix("http://"))
controller = HTTPConnection("127.0.0.1", int(sys.argv[2]))
count = int(sys.argv[4]) if len(sys.argv) > 4 else 5000


def status(connection, *request):
    connection.request(*request)
    response = connection.getresponse()
    response.read()
    return response.status


def create(name):
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    rule = {"host": f"{name}.example", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    body = json.dumps({"metadata": {"name": name}, "spec": {"rules": [rule]}})
    path = "/apis/networking.k8s.io/v1/namespaces/default/ingresses"
    assert status(api, "POST", path, body, {"Content-Type": "application/json"}) in (201, 409)


def milliseconds_to_serve(name):
    """Counts from the API server's response."""
    time.sleep(0.5)
    create(name)
    created = time.monotonic()
    while status(controller, "GET", "/", None, {"Host": f"{name}.example"}) != 200:
        time.sleep(0.001)
    return (time.monotonic() - created) * 1000


for number in range(count):
    create(f"site-{number}")
time.sleep(30)

latencies = [milliseconds_to_serve(f"new-{time.time_ns()}") for _ in range(SAMPLES)]
fields = dict(line.split(":", 1) for line in Path(f"/proc/{sys.argv[3]}/status").read_text().splitlines())
memory = int(fields["RssAnon"].split()[0]) // 1024
print(f"| {count} | {statistics.median(latencies):.0f} ms | {max(latencies):.0f} ms | {memory} MiB |")
