"""A shop. The web server queues each order in Redis, and the worker stores it in PostgreSQL."""

import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

GREETING = "Welcome"


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def sql(statement):
    return run("psql", "--tuples-only", "--command", statement)


class Shop(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(f"{GREETING}: {sql('select count(*) from orders')} orders")

    def do_POST(self):
        self.respond(run("redis-cli", "-h", "redis", "lpush", "orders", "1"))

    def respond(self, text):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


if sys.argv[1:] == ["work"]:
    sql("create table if not exists orders (id serial)")
    while True:
        run("redis-cli", "-h", "redis", "brpop", "orders", "0")
        sql("insert into orders default values")

ThreadingHTTPServer(("", 8000), Shop).serve_forever()
