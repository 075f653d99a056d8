"""Sends valid and invalid field values to kube-apiserver and ironclad-apiserver, and reports differing responses.

usage: fields.py KUBERNETES OURS TOKEN [KIND...]

KUBERNETES and OURS are HOST:PORT. TOKEN must be an admin token on both. All test requests are dry runs. For each field in
the schema, each object in objects.jsonl is sent without the field and with each test value for its type. Similar
differences are printed once, with a count. Some differences are due to version skew and are not bugs.
"""

import collections
import copy
import http.client
import json
import pathlib
import re
import ssl
import sys

NAMESPACE = "compared"
MAX_OUTPUT_CHARS = 240
ABSENT = object()
GENERATED_VALUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|20\d\d-\d\d-\d\dT[0-9:.]+Z|kube-api-access-\w{5}")
SERVER_FIELDS = ("uid", "creationTimestamp", "resourceVersion", "managedFields", "generation")


class Server:
    """An API server client that reconnects when the connection is closed."""

    def __init__(self, address, token):
        self.address, self.token, self.connection = address, token, None

    def request(self, method, path, body=None):
        """Sends a request and returns the status code, body and warnings."""
        headers = {"Authorization": f"Bearer {self.token}", "Accept": "application/json", "Content-Type": "application/json"}
        for last in (False, True):
            if self.connection is None:
                context = ssl._create_unverified_context()
                self.connection = http.client.HTTPSConnection(self.address, context=context, timeout=30)
            try:
                self.connection.request(method, path, body and json.dumps(body), headers)
                reply = self.connection.getresponse()
                text = reply.read()
                return reply.status, json.loads(text), reply.headers.get_all("Warning") or []
            except (OSError, ValueError, http.client.HTTPException) as error:
                self.connection = None
                if last:
                    return 0, {"message": repr(error)}, []


class Schemas:
    """The published schema of one group and version."""

    def __init__(self, server, version):
        path = "/openapi/v3/" + ("api/v1" if version == "v1" else "apis/" + version)
        self.all = server.request("GET", path)[1]["components"]["schemas"]

    def of_kind(self, version, kind):
        group, _, version = version.rpartition("/")
        wanted = {"group": group, "version": version, "kind": kind}
        return next((s for s in self.all.values() if wanted in s.get("x-kubernetes-group-version-kind", [])), None)

    def resolve(self, schema):
        schema = schema or {}
        if len(schema.get("allOf", [])) == 1:
            schema = schema["allOf"][0]
        return self.all[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema

    def minimal(self, schema):
        """Returns the smallest value that has all required fields."""
        schema = self.resolve(schema)
        if "properties" in schema:
            return {name: self.minimal(schema["properties"][name]) for name in schema.get("required", [])}
        kind = schema.get("type")
        if kind == "array":
            return [self.minimal(schema["items"])]
        if kind == "object":
            return {"a": self.minimal(schema["additionalProperties"])} if schema.get("additionalProperties") else {}
        if schema.get("format") == "date-time":
            return "2020-01-01T00:00:00Z"
        return {"integer": 1, "number": 1, "boolean": True}.get(kind, schema.get("enum", ["x"])[0])

    def values(self, schema, current):
        """Returns the test values for a field."""
        schema = self.resolve(schema)
        kind, minimal = schema.get("type"), self.minimal(schema)
        if "properties" in schema:
            return [{}, minimal]
        if kind == "object":
            item = next(iter(minimal.values()), "x") if minimal else "x"
            return [{}, {"a": item}, {"Bad key!": item}, {"a/b/c": item}, {"example.com/x": item}]
        if kind == "array":
            return [[], minimal, minimal * 2] + ([current + current[:1]] if current else [])
        if kind in ("integer", "number"):
            return [0, -1, 1, 65536]
        if kind == "boolean":
            return [True, False]
        texts = ["", "x", "Bad value!", "a" * 300, "a/b", "/a/../b", "1.2.3.4", "UPPER", "fd00::1", "10%"]
        return [0, -1] + texts if "oneOf" in schema or schema.get("format") == "int-or-string" else texts + schema.get("enum", [])


def mutations(schemas, schema, current, path=()):
    """Yields every mutation of an object as (path, new value)."""
    schema = schemas.resolve(schema)
    if isinstance(current, list):
        for position, item in enumerate(current[:2]):
            yield from mutations(schemas, schema.get("items"), item, (*path, position))
    elif isinstance(current, dict):
        for name, field in schema.get("properties", {}).items():
            if not path and name in ("apiVersion", "kind", "metadata"):
                continue
            here = (*path, name)
            if name in current:
                yield here, ABSENT
                yield from mutations(schemas, field, current[name], here)
            for value in schemas.values(field, current.get(name)):
                yield here, value


def mutate(obj, path, value):
    """Returns a copy of the object with one mutation applied."""
    obj = copy.deepcopy(obj)
    at = obj
    for part in path[:-1]:
        at = at[part]
    if value is ABSENT:
        del at[path[-1]]
    else:
        at[path[-1]] = value
    return obj


def normalize(response):
    """Removes server-generated values from a response."""
    code, body, warnings = response
    body = json.loads(GENERATED_VALUE.sub("<chosen>", json.dumps(body)))
    if code >= 300:
        # Ignore how each server formats structs. Older versions report lengths in characters, newer ones in
        # bytes.
        message = re.sub(r"Invalid value: [\[{].*?[\]}]: ", "Invalid value: ", body.get("message", ""))
        return code, re.sub(r"no more than (\d+) characters", r"no more than \1 bytes", message), warnings
    for field in SERVER_FIELDS:
        body.get("metadata", {}).pop(field, None)
    for field in ("clusterIP", "clusterIPs", "healthCheckNodePort"):
        if body["kind"] == "Service":
            body["spec"].pop(field, None)
    for port in body["spec"].get("ports", []) if body["kind"] == "Service" else []:
        port.pop("nodePort", None)
    return code, body, warnings


def difference(theirs, ours, path=""):
    """Returns the path and values of the first difference."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        name = next(name for name in sorted({*theirs, *ours}) if theirs.get(name) != ours.get(name) or (name in theirs) != (name in ours))
        return difference(theirs.get(name), ours.get(name), f"{path}.{name}")
    if isinstance(theirs, (list, tuple)) and isinstance(ours, (list, tuple)) and len(theirs) == len(ours):
        position = next(position for position, pair in enumerate(zip(theirs, ours)) if pair[0] != pair[1])
        return difference(theirs[position], ours[position], f"{path}[]")
    return path, theirs, ours


def format_value(value, other):
    """Formats a value for output. Strings start shortly before the first difference."""
    if not (isinstance(value, str) and isinstance(other, str)):
        return json.dumps(value)[:MAX_OUTPUT_CHARS]
    same = next((position for position, pair in enumerate(zip(value, other)) if pair[0] != pair[1]), 0)
    begin = max(0, same - MAX_OUTPUT_CHARS // 4)
    return ("…" if begin else "") + value[begin : begin + MAX_OUTPUT_CHARS]


def paths(server):
    """Yields the create URL of each kind."""
    versions = ["v1"] + [v["groupVersion"] for g in server.request("GET", "/apis")[1]["groups"] for v in g["versions"]]
    for version in versions:
        root = "/api/v1" if version == "v1" else "/apis/" + version
        for resource in server.request("GET", root)[1].get("resources", []):
            if "/" not in resource["name"] and "create" in resource["verbs"]:
                scope = f"/namespaces/{NAMESPACE}" if resource["namespaced"] else ""
                yield (version, resource["kind"]), f"{root}{scope}/{resource['name']}"


def main(theirs, ours, token, *kinds):
    servers = Server(theirs, token), Server(ours, token)
    for server in servers:
        server.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        server.request("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
    create_paths, known = dict(paths(servers[0])), {}
    found, total = collections.defaultdict(list), 0
    for line in pathlib.Path(__file__).with_name("objects.jsonl").read_text().splitlines():
        obj = json.loads(line)
        version, kind = obj["apiVersion"], obj["kind"]
        if kinds and kind not in kinds or (version, kind) not in create_paths:
            continue
        schemas = known.setdefault(version, None) or Schemas(servers[0], version)
        known[version] = schemas
        for path, value in mutations(schemas, schemas.of_kind(version, kind), obj):
            sent = mutate(obj, path, value)
            responses = [normalize(server.request("POST", create_paths[version, kind] + "?dryRun=All", sent)) for server in servers]
            total += 1
            if responses[0] != responses[1]:
                where, *both = difference(*responses)
                field = ".".join("[]" if isinstance(part, int) else part for part in path)
                sent = "nothing" if value is ABSENT else json.dumps(value)
                found[kind, field, responses[0][0], responses[1][0], where].append((sent, both))
    for (kind, field, *_), examples in found.items():
        sent, (theirs, ours) = examples[0]
        print(f"{kind} {field} = {sent[:100]} ({len(examples)} similar)")
        print(f"  Kubernetes: {format_value(theirs, ours)}\n  ours:       {format_value(ours, theirs)}")
    print(f"{total} requests, {sum(map(len, found.values()))} responses differ")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 3 else sys.exit(__doc__)
