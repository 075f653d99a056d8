#!/bin/bash
# Usage: compose.sh [--one-process]
#
# Takes the project in shop/ to an HTTPS site on the host n1 with the README's commands, and updates it under load. Then
# n2 joins in the other layout. This script is the internet: the registry, the CA and the visitors.
source "$(dirname "$0")/storage.sh"
layout=${1:-} other_layout=--one-process
[ -z "$layout" ] || other_layout=
REGISTRY=10.83.0.254:5000

# publish NAME:TAG SCRIPT: pushes what was added, as an image that runs a shell script.
publish() {
    add_shell
    printf '#!/bin/sh -e\n%s\n' "$2" | install /dev/stdin "$ROOTFS/bin/start"
    write_image "${1%:*}" start >"$SCRATCH/image.tar"
    skopeo copy --quiet --dest-tls-verify=false "docker-archive:$SCRATCH/image.tar" "docker://$REGISTRY/library/$1"
}

# Serves stand-ins for Docker Hub's images, with Debian's PostgreSQL, Redis and Python.
start_registry() {
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}, http: {addr: '$REGISTRY'}}" >"$SCRATCH/registry.yaml"
    docker-registry serve "$SCRATCH/registry.yaml" >"$SCRATCH/access.log" 2>/dev/null &
    registry=$!
    eventually fetch $REGISTRY/v2/
    mkdir "$ROOTFS"

    add_directories "$POSTGRESQL" /usr/share/{postgresql,zoneinfo}
    install -d -o 1000 -g 1000 "$ROOTFS/var/lib/postgresql/data"
    publish postgres:17 "export PGDATA=/var/lib/postgresql/data/pg PATH=$POSTGRESQL/bin:\$PATH
        echo \$POSTGRES_PASSWORD >/tmp/password
        [ -e \$PGDATA ] || initdb --username postgres --pwfile /tmp/password --no-sync
        echo 'host all all all scram-sha-256' >\$PGDATA/pg_hba.conf
        exec postgres -h '*' -k /tmp"

    add_binaries /usr/bin/redis-server
    publish redis:7 'exec redis-server --protected-mode no --save ""'

    add_binaries /usr/bin/{python3,redis-cli} "$POSTGRESQL/bin/psql"
    add_directories "$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
    publish python:3 'exec "$@"'
}

# Points a host at this script instead of Docker Hub and Let's Encrypt. Standard input is the CA's TLS certificate.
use_test_internet() {
    cat >/pebble.crt
    echo '10.83.0.1 shop.example' >>/etc/hosts
    printf '%s\n' '[node-agent.registries]' "'docker.io'.mirrors = ['http://10.83.0.254:5000']" "$@" >/etc/ironclad/ironclad.toml

    mkdir -p /etc/docker
    echo '{"registry-mirrors": ["http://10.83.0.254:5000"], "insecure-registries": ["10.83.0.254:5000"]}' >/etc/docker/daemon.json
}

in_project() { cd /shop && "$@"; }
visit() { fetch --cacert "$SCRATCH/root.crt" --resolve shop.example:443:10.83.0.1 https://shop.example "$@"; }
layer_downloads() { grep -c '"GET /v2/library/redis/blobs/' "$SCRATCH/access.log"; }

# Changes one line while visitors read and order, and checks that none of them sees an error.
update_under_load() {
    while [ ! -e "$SCRATCH/stop" ]; do
        FETCH_SECONDS=10 visit || echo FAILED
        sleep 0.05
    done >"$SCRATCH/responses" 2>&1 &
    local visitors=$! started=$SECONDS

    on n1 sed -i s/Welcome/Hello/ /shop/app.py
    on n1 in_project ironclad compose up | tee "$SCRATCH/output"
    echo "# the update took $((SECONDS - started))s"
    prints 'Pushed web: sent [0-9.]+k?B ' cat "$SCRATCH/output"
    fails grep -E '(db|redis) configured' "$SCRATCH/output"

    eventually prints '^1$' sh -c 'kubectl get pods -n shop -l app.kubernetes.io/name=web -o name | wc --lines'
    touch "$SCRATCH/stop" && wait $visitors
    uniq --count "$SCRATCH/responses"
    # The old and the new pod overlap, so their responses can alternate.
    prints '^Hello: 1 orders Welcome: 1 orders$' xargs < <(sort --unique "$SCRATCH/responses")
    prints '^Hello: 1 orders$' tail --lines 1 "$SCRATCH/responses"
}

# run_on_n2 NAME IMAGE POLICY
run_on_n2() {
    kubectl run -n shop "$1" --image "$2" --image-pull-policy "$3" --overrides '{"spec": {"nodeName": "n2"}}' --command -- sleep 999
    kubectl wait -n shop --for condition=Ready --timeout 120s "pod/$1"
}

truncate_idle_images() { truncate --no-create --size 0 /var/lib/ironclad/node/registry/idle_*/sha256:*; }

idle_images_are_whole() {
    omits . on n1 sh -c 'find /var/lib/ironclad/node/registry/idle_* -name "sha256:*" -empty' &&
        omits . on n2 sh -c 'find /var/lib/ironclad/node/registry/idle_* -name "sha256:*" -empty' &&
        prints '^images +ok .* on 2 nodes, backed up' on n1 ironclad status
}

push_with_docker() {
    mkdir -p /etc/docker/certs.d/10.83.0.1:6443
    field configmap/kube-root-ca.crt '.data.ca\.crt' >/etc/docker/certs.d/10.83.0.1:6443/ca.crt
    docker login --username any --password-stdin 10.83.0.1:6443
    docker tag ironclad.internal/shop/web 10.83.0.1:6443/shop/docker:1
    docker push --quiet 10.83.0.1:6443/shop/docker:1
}

run start_registry
start_pebble 10.83.0.1 shop.example
prepare_host n1
prepare_host n2
on n1 use_test_internet '[ingress.acme]' 'directory = "https://10.83.0.254:14000/dir"' 'ca_file = "/pebble.crt"' <"$SCRATCH/pebble.crt"
on n2 use_test_internet </dev/null
on n1 systemctl start docker
tar -C "$(dirname "$0")" -c shop | on n1 tar -x

run on n1 /release/ironclad install --acme-email me@example.com ${layout:+"$layout"}
use_cluster n1
run on n1 in_project ironclad compose up --host web=shop.example
visit --request POST
eventually prints '^Welcome: 1 orders$' visit
run update_under_load

kubectl create serviceaccount -n shop ci
kubectl create rolebinding -n shop ci --clusterrole ironclad:image-pusher --serviceaccount shop:ci
fails kubectl auth can-i -n shop delete images.ironclad.io --as system:serviceaccount:shop:ci
kubectl create token -n shop ci | run on n1 push_with_docker

echo "# a second node gets a copy of the pushed images, and public images from its peer"
read -ra join_flags <<<"$(on n1 ironclad token create | sed -n 's/.*join //p')"
run on n2 /release/ironclad install $other_layout "${join_flags[@]}"
eventually prints '^images .* on 2 nodes, backed up' on n1 ironclad status
downloads=$(layer_downloads)
run_on_n2 redis redis:7 Always
prints "^$downloads$" layer_downloads

kill "$registry"
run run_on_n2 postgres "$(kubectl get pod -n shop db-0 -o 'jsonpath={.spec.containers[0].image}')" IfNotPresent

echo "# pushed images survive the loss of the first node's copy"
on n1 sh -c 'rm -r /var/lib/ironclad/node/registry/shop_*'
run run_on_n2 docker ironclad.internal/shop/docker:1 Always
eventually prints '^images .* on 2 nodes' on n1 ironclad status
prints '^Hello: 1 orders$' visit

echo "# a restore takes a layer from the backup if the last copy on a node is damaged"
kubectl create namespace idle
on n1 docker tag ironclad.internal/shop/web web:1
run on n1 ironclad image push -n idle web:1
eventually idle_images_are_whole
on n1 ironclad backup create -n idle
on n1 truncate_idle_images
on n2 sh -c 'rm -r /var/lib/ironclad/node/registry/idle_*'
run on n1 ironclad backup restore -n idle
eventually idle_images_are_whole

echo "# damaged layers are replaced although nothing pulls them"
for host in n1 n2; do on $host truncate_idle_images; done
# The scrubber and the image controller each look once a minute, before the layers are copied.
WAIT_SECONDS=240 POLL_SECONDS=2 run eventually idle_images_are_whole
run on n1 check_no_problem_is_open
