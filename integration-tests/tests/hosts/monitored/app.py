"""A web app with the usual ways to fail. Its environment says what it depends on, and files in /tmp trigger its bugs."""

import ctypes
import os
import signal
import sys
import time
import traceback
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SECRET_KEY = os.environ["SECRET_KEY"]
leaked = []


class DatabaseError(Exception):
    pass


def execute(statement):
    libpq = ctypes.CDLL("libpq.so.5")
    libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p
    libpq.PQerrorMessage.restype = ctypes.c_char_p

    connection = ctypes.c_void_p(libpq.PQconnectdb(b"connect_timeout=3"))
    if libpq.PQstatus(connection) == 0:
        libpq.PQclear(ctypes.c_void_p(libpq.PQexec(connection, statement.encode())))
    error = libpq.PQerrorMessage(connection).decode().strip()
    libpq.PQfinish(connection)

    if error:
        raise DatabaseError(error)


def render(visit):
    while os.path.exists("/tmp/deadlock"):
        time.sleep(1)

    leaked.append(b"x" * (int(os.getenv("CACHE_MIB", "0")) << 20))
    if "PGHOST" in os.environ:
        execute(f"insert into visits values ({visit})")
    if "API_URL" in os.environ:
        urllib.request.urlopen(os.environ["API_URL"], timeout=3).close()
    if "SESSION_DIR" in os.environ:
        with open(os.environ["SESSION_DIR"] + "/session", "a") as session:
            session.write("x" * 4096)

    return f"{100 // int(os.getenv('PAGE_SIZE', '10'))} pages"


class App(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/healthz":
            self.respond(200, "ok")
        elif "FORCE_SSL" in os.environ:
            self.respond(301, "moved", location=f"https://{self.headers['Host']}{self.path}")
        elif self.path != os.getenv("BASE_PATH", "/"):
            self.respond(404, "not found")
        else:
            try:
                self.respond(200, render(int(self.headers.get("visit", 0))))
            except Exception:
                sys.stderr.write(traceback.format_exc())
                self.respond(500, "internal server error")

    def respond(self, status, text, **headers):
        self.send_response(status)
        for name, value in {"content-length": len(text), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
if sys.argv[1:] == ["work"]:
    signal.pause()

time.sleep(int(os.getenv("STARTUP_SECONDS", "0")))
ThreadingHTTPServer((os.getenv("BIND", ""), 8000), App).serve_forever()
