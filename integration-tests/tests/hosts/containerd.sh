#!/bin/bash
# Usage: containerd.sh VERSION
#
# Pulls images from Debian's registry server through each kind of registry setting, on the host n1.
source "$(dirname "$0")/steps.sh"

install() {
    [ "$1" != 2 ] || ln -s /opt/containerd2/usr/bin/* /usr/local/bin/
    /release/ironclad install
    prints "^containerd://$1\." field node/n1 .status.nodeInfo.containerRuntimeVersion
}

# Serves the demo image as web:1, from open.example over HTTP, and from private.example with TLS and a password.
start_registries() {
    echo '10.83.0.1 open.example private.example' >>/etc/hosts
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=private.example \
        -addext subjectAltName=DNS:private.example -keyout /registry.key -out /registry.crt 2>/dev/null
    perl -e 'print "ann:", crypt("secret", q($2b$04$) . "." x 22), "\n"' >/htpasswd

    local storage='version: 0.1, storage: {filesystem: {rootdirectory: /registry}}'
    echo "{$storage, http: {addr: ':5000'}}" >/open.yaml
    echo "{$storage, http: {addr: ':5001', tls: {certificate: /registry.crt, key: /registry.key}},
      auth: {htpasswd: {realm: test, path: /htpasswd}}}" >/private.yaml
    systemd-run --quiet docker-registry serve /open.yaml
    systemd-run --quiet docker-registry serve /private.yaml

    eventually ctr --address /var/lib/ironclad/node/containerd/containerd.sock --namespace k8s.io \
        images push --plain-http open.example:5000/library/web:1 docker.io/ironclad/demo:0.1.0
}

# configure LINE...: replaces the settings.
configure() {
    printf '%s\n' "$@" >/etc/ironclad/ironclad.toml
    ironclad install

    # All images here have the same layer, which each pull must download and unpack.
    ironclad image delete docker.io/ironclad/demo:0.1.0
}

# runs_image IMAGE [POD_FIELDS]
runs_image() {
    IMAGE=$1 create_pod web "restartPolicy: Never, ${2:-}" 'command: [/demo, echo, hello]'
    eventually prints '"phase": *"Succeeded"' ironclad get pod/web -o json
    ironclad delete pod/web
    eventually ironclad image delete "$1"
}

# containerd 2 pulls through its transfer service, unless the node has credentials.
pull_without_node_credentials() {
    configure '[node-agent.registries]' \
        "'docker.io'.mirrors = ['http://open.example:5000']" \
        "'open.example:5000'.plain_http = true" \
        "'private.example:5001'.ca_file = '/registry.crt'"
    run runs_image docker.io/library/web:1
    run runs_image open.example:5000/library/web:1

    fails ironclad image pull private.example:5001/library/web:1
    local auths='{"auths": {"private.example:5001": {"username": "ann", "password": "secret"}}}'
    ironclad apply -f - <<<"{apiVersion: v1, kind: Secret, metadata: {name: login},
      type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: '$auths'}}"
    run runs_image private.example:5001/library/web:1 'imagePullSecrets: [{name: login}]'
}

pull_with_node_credentials() {
    configure '[node-agent.registries]' \
        "'docker.io'.mirrors = ['https://private.example:5001']" \
        "'private.example:5001' = {ca_file = '/registry.crt', username = 'ann', password = 'secret'}"
    run runs_image docker.io/library/web:1
    run runs_image private.example:5001/library/web:1
}

# The registry's settings are a file in containerd's own format.
pull_with_native_snapshotter() {
    mkdir -p /etc/containerd/certs.d/docker.io
    echo '[host."http://open.example:5000"]' >/etc/containerd/certs.d/docker.io/hosts.toml
    configure 'node-agent.snapshotter = "native"'
    run runs_image docker.io/library/web:1
}

trap '[ $? = 0 ] || on n1 print_journal' EXIT
run on n1 install "$1"
for step in start_registries pull_without_node_credentials pull_with_node_credentials pull_with_native_snapshotter; do
    run on n1 $step
done
run on n1 check_no_problem_is_open
