"""Example gRPC client for the API server. Usage: objects.py SERVER CA CERT KEY

    python3 objects.py 127.0.0.1:6443 ca.crt client.crt client.key

docs/grpc.md explains how to get those files and to generate the package apiserver.
crates/lib/client/examples/objects.rs does the same in Rust.
"""

import json
import sys

import grpc
from apiserver import objects_pb2 as pb
from apiserver import objects_pb2_grpc as rpc


def read(path):
    with open(path, "rb") as file:
        return file.read()


def key(resource, namespace="", name=""):
    """Returns the key of an object or collection in the core API group."""
    kind = pb.Resource(version="v1", resource=resource)
    return pb.Key(resource=kind, namespace=namespace, name=name)


def text(obj):
    return json.loads(obj.json)["data"]["text"]


def main(server, ca, cert, private):
    credentials = grpc.ssl_channel_credentials(read(ca), read(private), read(cert))
    objects = rpc.ObjectsStub(grpc.secure_channel(server, credentials))

    # List streams chunks from a single revision.
    for chunk in objects.List(pb.ListRequest(key=key("namespaces"))):
        for item in chunk.items:
            print("namespace", item.name)

    # Server-side apply takes ownership of the given fields and creates the object if needed.
    greeting = key("configmaps", "default", "greeting")

    def apply(words):
        body = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": words}}
        return objects.Patch(
            pb.PatchRequest(
                key=greeting,
                type=pb.PatchRequest.APPLY,
                body=json.dumps(body).encode(),
                options=pb.Options(field_manager="example"),
            )
        )

    first = apply("hello")
    print("applied", text(first))

    # Watch for changes after that revision.
    events = objects.Watch(
        pb.WatchRequest(
            key=key("configmaps", "default"),
            field_selector="metadata.name=greeting",
            revision=first.revision,
        )
    )
    apply("good evening")
    objects.Delete(pb.DeleteRequest(key=greeting))
    for event in events:
        if event.type == pb.WatchEvent.DELETED:
            print("deleted", event.object.name)
            break
        if event.type != pb.WatchEvent.BOOKMARK:
            print("changed to", text(event.object))
    events.cancel()

    # Errors carry a JSON-encoded Kubernetes Status in the trailing metadata.
    try:
        objects.Get(pb.GetRequest(key=greeting))
    except grpc.RpcError as error:
        status = json.loads(dict(error.trailing_metadata())["ironclad-status-bin"])
        print(error.code().name, status["reason"])


if __name__ == "__main__":
    main(*sys.argv[1:])
