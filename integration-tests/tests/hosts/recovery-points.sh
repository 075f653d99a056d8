#!/bin/bash
# Runs the Compose app in gallery/ on n1, with PostgreSQL and uploads, under load. It backs up, deploys, copies and
# restores in a random order, which $SEED repeats. Then n1 is lost two releases after its last scheduled backup, and the
# app must come back on n2 with matching code, rows and files. It follows docs/operations/back-up-and-restore.md.
source "$(dirname "$0")/storage.sh"

OPERATIONS=(deploy back_up back_up_cluster copy replace restore undelete)
NODE_SERVER_PORT=8099

# The host that runs the cluster, the last release that was built, and the one that runs.
host=n1 release=0 running=0

ic() { on "$host" ironclad "$@"; }
in_project() { cd /gallery && "$@"; }
in_web() { kubectl exec -n "$1" web-0 -- "${@:2}"; }
visit() { fetch --header 'Host: gallery.example' "http://10.83.0.${host#n}/cgi-bin/$1"; }
cluster_backups() { on "$host" /release/ironclad backup list | grep -o 's3://.*tar.gz'; }
no_volumes() { [ -z "$(kubectl get pv -o name)" ]; }

# Prints the operations in the order that $SEED stands for.
shuffle() {
    local remaining=("${OPERATIONS[@]}") index
    RANDOM=$SEED
    while ((${#remaining[@]} > 0)); do
        index=$((RANDOM % ${#remaining[@]}))
        printf '%s ' "${remaining[index]}"
        remaining=("${remaining[@]:0:index}" "${remaining[@]:index+1}")
    done
}

# Gives a host the project, with the files of its base image.
add_project() {
    tar -C "$(dirname "$0")" -c gallery | on "$1" tar -x
    on "$1" sh -c 'cat >/gallery/rootfs.tar' <"$SCRATCH/rootfs.tar"
    on "$1" systemctl start docker
}

start_uploads() {
    while true; do
        visit upload || true
        sleep 0.05
    done >"$SCRATCH/uploads" 2>/dev/null &
    load=$!
    eventually prints . sed -n 10p "$SCRATCH/uploads"
}

# Notes what a recovery point that begins now must have.
mark() {
    saved_release=$running
    saved_rows=$(grep -x '[0-9]\+' "$SCRATCH/uploads" | tail -n 1)
}

# check_app NAMESPACE: checks that code, key, schema, rows and files belong together, and are not older than the mark.
check_app() {
    local code key schema rows files intact
    eventually in_web "$1" wget -qO- 127.0.0.1:8080/cgi-bin/state
    read -r code key schema rows files intact < <(in_web "$1" wget -qO- 127.0.0.1:8080/cgi-bin/state)
    echo "code $code, key $key, schema $schema, $rows rows, $files files, $intact rows with their file"

    ((code == key && code == schema && code >= saved_release))
    ((rows >= saved_rows && intact == rows && files - rows <= 1))
    [ "$1" != gallery ] || running=$code
}

# Each release has a label of its own on objects of each kind, so the next one must be able to remove a field.
apply_labels() {
    local label="labels: {release-$release: current}" claim
    kubectl apply -f - <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: client-side, $label}}"
    {
        echo "{apiVersion: v1, kind: ConfigMap, metadata: {name: server-side, $label}}"
        printf -- '---\n%s\n' "{apiVersion: v1, kind: Namespace, metadata: {name: gallery, $label}}"
        for claim in $(kubectl get pvc -o 'jsonpath={.items[*].metadata.name}'); do
            printf -- '---\n%s\n' "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $claim, $label}}"
        done
    } | kubectl apply --server-side -f -
}

# The snapshot of a release is a recovery point of the one before.
deploy() {
    ((release == 0)) || mark
    release=$((release + 1))
    on "$host" sh -c "cd /gallery && echo $release >version && echo RELEASE=$release >.env"
    on "$host" in_project ironclad compose up --monitor 1s
    running=$release
    apply_labels

    kubectl get namespace/gallery configmap/{client,server}-side --show-labels >"$SCRATCH/fields"
    kubectl get pvc --show-labels >>"$SCRATCH/fields"
    kubectl get statefulset web -o 'jsonpath={.spec.template.spec.hostAliases}' | tee -a "$SCRATCH/fields" | grep -q release
    omits . sed -En "s/release-$release\\b//g; /release-[0-9]/p" "$SCRATCH/fields"
}

back_up() { mark && ic backup create -n gallery; }
back_up_cluster() { mark && ic backup create; }

# Prints the ways to the original and to its node on which a request from the namespace staging has got through.
probe() {
    local service pod way
    service=$(kubectl get service web -o 'jsonpath={.spec.clusterIP}')
    pod=$(kubectl get pod web-0 -o 'jsonpath={.status.podIP}')

    for way in "service $service 8080" "pod $pod 8080" "ingress 10.83.0.1 80" "node 10.83.0.1 $NODE_SERVER_PORT"; do
        # shellcheck disable=SC2086 # A way is three arguments.
        in_web staging /app/probe $way >/dev/null
    done
    { kubectl logs web-0 && cat "$SCRATCH/node-server.log"; } | sed -n 's|.*url:/probe-||p' | sort -u | xargs
}

copy() {
    # No policy of the original may be what stops the requests. The copy gets this one too.
    kubectl apply -f - <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: open},
      spec: {podSelector: {}, policyTypes: [Ingress, Egress], ingress: [{}], egress: [{}]}}'
    back_up
    ic backup restore -n gallery --to staging --host staging.example
    check_app staging
    eventually fetch --header 'Host: staging.example' 10.83.0.1/cgi-bin/state
    prints '^$' probe

    echo "# the same requests arrive once the owner has opened the copy"
    kubectl delete networkpolicy -n staging ironclad-copy
    eventually prints '^ingress node pod service$' probe
    kubectl delete namespace staging
}

# comes_back COMMAND...: checks the app after a command has brought it back, and that it can be deployed again.
comes_back() {
    run "$@"
    check_app gallery
    start_uploads
    deploy
}

replace() {
    back_up
    stop_load
    comes_back ic backup restore -n gallery --replace
}

delete_app() {
    stop_load
    kubectl delete namespace gallery
    eventually no_volumes
}

restore() {
    delete_app
    comes_back ic backup restore -n gallery --decline-newer
}

undelete() {
    mark
    delete_app
    comes_back ic undelete namespace gallery --yes
}

has_new_cluster_backup() { [ "$(cluster_backups | tail -n 1)" != "$1" ]; }

prepare_host n1
prepare_host n2
hosts=(n1)
start_s3
on n1 configure_s3
run on n1 /release/ironclad install
use_cluster n1
kubectl config set-context --current --namespace gallery
run load_postgresql n1

add_shell
add_binaries "$POSTGRESQL/bin/psql"
tar -C "$ROOTFS" -cf "$SCRATCH/rootfs.tar" .
add_project n1
# shellcheck disable=SC2154 # hosts.rs sets it.
nsenter --net --target "$n1_init" busybox httpd -f -vv -p $NODE_SERVER_PORT -h "$ROOTFS" 2>"$SCRATCH/node-server.log" &

run deploy
kubectl create ingress gallery --rule 'gallery.example/*=web:8080'
start_uploads
run back_up_cluster

sequence=$(SEED=${SEED:=$RANDOM} && echo "# SEED=$SEED" >&2 && shuffle)
for operation in $sequence; do run "$operation"; done

echo "# the host is lost two releases after its last scheduled backup"
previous=$(cluster_backups | tail -n 1)
ic config set backup.interval_s=10
eventually has_new_cluster_backup "$previous"
ic config unset backup.interval_s
eventually on n1 ironclad status
scheduled=$(cluster_backups | tail -n 1)
run deploy
run deploy
fails has_new_cluster_backup "$scheduled"
power_off n1
stop_load

host=n2 hosts=(n2)
on n2 configure_s3
add_project n2
run on n2 /release/ironclad backup restore --take-over "$scheduled"
run on n2 /release/ironclad install
use_cluster n2
kubectl config set-context --current --namespace gallery
run load_postgresql n2
eventually prints '^10.83.0.2$' kubectl get pod web-0 -o 'jsonpath={.status.hostIP}'
comes_back eventually visit state
run on n2 check_no_problem_is_open
