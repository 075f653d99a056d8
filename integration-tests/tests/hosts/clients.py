#!/usr/bin/env python3
"""The clients of the upgrade and system drills. Each runs until it is killed, and prints one line per outcome.

    clients.py visit PATH ADDRESS...     requests a page from each Ingress in turn, and never retries
    clients.py write PKI ADDRESS...      creates ConfigMaps, and prints the name of each acknowledged one

$WRITE_RESOURCE selects another resource, and $WRITE_INTERVAL_S another rate.
"""

import http.client
import itertools
import json
import os
import ssl
import sys
import time

ERRORS = (OSError, http.client.HTTPException)
WRITE_RESOURCE = os.getenv("WRITE_RESOURCE", "configmaps")
WRITE_INTERVAL_S = float(os.getenv("WRITE_INTERVAL_S", "0.1"))


def visit(path, addresses):
    for address in itertools.cycle(addresses):
        connection = http.client.HTTPConnection(address, 80, timeout=10)
        started = time.time()
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            body = " ".join(response.read().decode().split())
            outcome = f"{'ok' if response.status == 200 else 'failed'} {response.status} {body}"
        except ERRORS as error:
            outcome = f"failed {error!r}"
        connection.close()
        print(f"{started:.2f} {time.time() - started:.2f} {address} {outcome}", flush=True)
        time.sleep(0.05)


def admin_context(pki):
    """`pki` may be a link, which changes when the CA is rotated."""
    # realpath() would also resolve /proc/PID/root, and so leave that host's file system.
    if os.path.islink(pki):
        pki = os.readlink(pki)

    context = ssl.create_default_context(cafile=f"{pki}/ca.crt")
    context.load_cert_chain(f"{pki}/admin.crt", f"{pki}/admin.key")
    return context


def write(pki, addresses):
    numbers = itertools.count()

    # Like any client of several API servers, this moves on to the next after an error.
    for address in itertools.cycle(addresses):
        connection = http.client.HTTPSConnection(address, 6443, timeout=5, context=admin_context(pki))
        try:
            for number in itertools.islice(numbers, 20):
                time.sleep(WRITE_INTERVAL_S)
                name = f"write-{number}"
                body = json.dumps({"metadata": {"name": name}})
                headers = {"Content-Type": "application/json"}
                connection.request("POST", f"/api/v1/namespaces/default/{WRITE_RESOURCE}", body, headers)
                response = connection.getresponse()
                response.read()
                if response.status != 201:
                    break
                print(f"{time.time():.2f} {name}", flush=True)
        except ERRORS:
            pass
        connection.close()


{"visit": visit, "write": write}[sys.argv[1]](sys.argv[2], sys.argv[3:])
