"""Deploys a manifest over gRPC, then shows a pod's log and runs a command in it.

Usage: deploy.py MANIFEST COMMAND...

It uses the current kubeconfig. docs/grpc.md explains how to generate the package apiserver.
"""

import sys
from pathlib import Path
from urllib.parse import urlparse

import grpc
import kubernetes
from apiserver import manifests_pb2, manifests_pb2_grpc, node_pb2, node_pb2_grpc, objects_pb2, objects_pb2_grpc


def connect():
    """Opens a channel with the kubeconfig's server, CA, and client certificate or token."""
    config = kubernetes.client.Configuration()
    kubernetes.config.load_kube_config(client_configuration=config)

    files = [config.ssl_ca_cert, config.key_file, config.cert_file]
    credentials = grpc.ssl_channel_credentials(*(file and Path(file).read_bytes() for file in files))
    for header in config.api_key.values():
        token = grpc.access_token_call_credentials(header.split()[-1])
        credentials = grpc.composite_channel_credentials(credentials, token)

    return grpc.secure_channel(urlparse(config.host).netloc, credentials)


def deploy(channel, manifest):
    """Applies the manifest, waits for its Deployments, and returns the namespace of the last object."""
    manifests = manifests_pb2_grpc.ManifestsStub(channel)
    applied = manifests.Apply(manifests_pb2.ApplyRequest(manifest=manifest)).objects

    for item in applied:
        print("applied", item.kind, item.key.name)
        if item.kind == "Deployment":
            request = manifests_pb2.WaitForRolloutRequest(kind=item.kind, namespace=item.key.namespace, name=item.key.name)
            for progress in manifests.WaitForRollout(request, timeout=300):
                print(progress.message)

    return applied[-1].key.namespace


def first_pod(channel, namespace):
    pods = objects_pb2.Key(resource=objects_pb2.Resource(version="v1", resource="pods"), namespace=namespace)
    request = objects_pb2.ListRequest(key=pods, field_selector="status.phase=Running")
    return next(objects_pb2_grpc.ObjectsStub(channel).List(request)).items[0].name


def main(manifest_file, *command):
    channel = connect()
    namespace = deploy(channel, Path(manifest_file).read_text())
    pod = first_pod(channel, namespace)
    node = node_pb2_grpc.NodeStub(channel)
    sys.stdout.flush()

    for chunk in node.Logs(node_pb2.LogsRequest(namespace=namespace, pod=pod)):
        sys.stdout.buffer.write(chunk.data)

    start = node_pb2.ExecInput.Start(namespace=namespace, pod=pod, command=command, stdout=True, stderr=True)
    for output in node.Exec(iter([node_pb2.ExecInput(start=start)])):
        sys.stdout.buffer.write(output.stdout)
        sys.stderr.buffer.write(output.stderr)
        if output.HasField("exit_code"):
            return output.exit_code

    return "the command's exit code did not arrive"


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
