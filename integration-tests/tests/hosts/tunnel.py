"""The servers of tunnel.sh.

  tunnel.py extension      Admission and conversion webhooks, and an aggregated API, with TLS on port 8443
  tunnel.py registry DIR   A read-only registry on port 5000, with the files in DIR. It logs each request.
"""

import functools
import http.server
import json
import os
import ssl
import sys


class Extension(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def reply(self, document):
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        self.reply({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "tunnel.example/v1",
                    "resources": [], "servedBy": os.environ["HOSTNAME"]})

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        if review["kind"] == "AdmissionReview":
            response = {"allowed": False, "status": {"message": "denied by " + os.environ["HOSTNAME"]}}
        else:
            change = {"apiVersion": request["desiredAPIVersion"], "convertedBy": os.environ["HOSTNAME"]}
            response = {"result": {"status": "Success"}, "convertedObjects": [it | change for it in request["objects"]]}
        self.reply(review | {"response": response | {"uid": request["uid"]}})


class Registry(http.server.SimpleHTTPRequestHandler):
    def guess_type(self, path):
        return "application/vnd.oci.image.manifest.v1+json" if "/manifests/" in path else "application/octet-stream"


if sys.argv[1] == "extension":
    server = http.server.ThreadingHTTPServer(("", 8443), Extension)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("/tls/tls.crt", "/tls/tls.key")
    server.socket = context.wrap_socket(server.socket, server_side=True)
else:
    server = http.server.ThreadingHTTPServer(("", 5000), functools.partial(Registry, directory=sys.argv[2]))
server.serve_forever()
