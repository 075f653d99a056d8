#!/usr/bin/env python3
"""Usage: outside.py DIR ADDRESS

The webhook, the heartbeat monitor and the visitors. Each line that it writes has the time in seconds since the epoch.

- DIR/messages gets each notification as JSON, with `time` and `sender` added.
- DIR/heartbeats gets the time and the sender of each ping.
- While DIR/sites/NAME exists, a visitor requests the URL in it from ADDRESS, and appends the results to DIR/visits/NAME.
- DIR/commits gets the ID of each successful visit, which is its start in milliseconds. The app stores that in its database.
"""

import json
import os
import socket
import ssl
import sys
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DIRECTORY = Path(sys.argv[1])
VISIT_INTERVAL_S = float(os.getenv("VISIT_INTERVAL_S", "2"))
VISIT_TIMEOUT_S = 10


def append(name, line):
    with open(DIRECTORY / name, "a") as file:
        file.write(line + "\n")


class Receiver(BaseHTTPRequestHandler):
    def do_GET(self):
        append("heartbeats", f"{int(time.time())} {self.client_address[0]}")
        self.accept()

    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["content-length"])))
        append("messages", json.dumps({**message, "time": int(time.time()), "sender": self.client_address[0]}))
        self.accept()

    def accept(self):
        self.send_response_only(204)
        self.end_headers()


def visit(site):
    started_ms = time.time_ns() // 1_000_000
    try:
        request = urllib.request.Request(site.read_text().strip(), headers={"visit": str(started_ms)})
        browser.open(request, timeout=VISIT_TIMEOUT_S).read()
        append("commits", f"{int(time.time())} {started_ms}")
        result = "ok"
    except Exception as error:
        result = "failed " + " ".join(str(error).split())
    append(f"visits/{site.name}", f"{int(time.time())} {result}")


threading.Thread(target=ThreadingHTTPServer(("", 8080), Receiver).serve_forever, daemon=True).start()

resolve = socket.getaddrinfo
socket.getaddrinfo = lambda _name, *arguments: resolve(sys.argv[2], *arguments)
tls = ssl.create_default_context(cafile=DIRECTORY / "root.crt")
browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))

while True:
    for site in (DIRECTORY / "sites").iterdir():
        threading.Thread(target=visit, args=[site], daemon=True).start()
    time.sleep(VISIT_INTERVAL_S)
