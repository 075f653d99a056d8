#!/bin/bash
# Usage: check.sh STEP...
#
# Runs on a host that systemd.rs has booted. Each step is a function of this file.
set -Eeuo pipefail
cd /
WAIT_SECONDS=${WAIT_SECONDS:-60}

run() {
    echo "# [${SECONDS}s] $*"
    "$@"
}

# Repeats a command until it succeeds. On timeout, prints its last output.
eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || { echo "timed out waiting for: $*; last saw: $output" && return 1; }
        sleep 0.2
    done
}

install() {
    run /release/ironclad install
}

install_one_process() {
    run /release/ironclad install --one-process
}

serve_page() {
    eventually ironclad wait --for=condition=Ready node/vm
    run systemctl --no-pager --plain --no-legend --full list-units 'ironclad*'
    run ironclad apply -f hello.yaml
    run timeout "$WAIT_SECONDS" ironclad rollout status -n hello deployment/hello
    fetch_page

    # The name is resolved by the cluster's DNS server.
    eventually ironclad exec -n hello deployment/hello -- /demo get hello.hello.svc.cluster.local:80 /
    containers >containers.before
}

fetch_page() {
    local ip
    ip=$(ironclad get -n hello service hello -o 'jsonpath={.spec.clusterIP}')
    eventually curl --silent --show-error --fail --max-time 5 "$ip"
}

containers() {
    pgrep -x demo | sort -n
}

# Every service restarts with the new binary, and no container does.
upgrade() {
    # An appended byte stands in for a new build.
    echo >>/release/ironclad
    run /release/ironclad install
    cmp /release/ironclad /usr/bin/ironclad

    local unit
    for unit in $(systemctl --plain --no-legend --type=service list-units 'ironclad*' | cut -d ' ' -f 1); do
        [ "/proc/$(systemctl show -P MainPID "$unit")/exe" -ef /usr/bin/ironclad ]
    done

    fetch_page
    containers | diff containers.before -
}

uninstall() {
    run ironclad uninstall --purge
    if containers; then return 1; fi

    # A purge keeps backups and audit logs.
    rm -rf /var/lib/ironclad/{backups,audit,.ironclad-data-dir}
    [ ! -e /var/lib/ironclad ] || rmdir /var/lib/ironclad
    for path in /etc/ironclad /usr/bin/ironclad /run/ironclad-services; do
        [ ! -e $path ]
    done
}

# Each daemon runs as its own user, and can read exactly these private keys.
check_users() {
    expect_keys store store/member.key
    expect_keys apiserver apiserver.key encryption/keys.yaml sa.key store/member.key
    expect_keys controller-manager ca.key controller-manager.key
    for daemon in scheduler proxy dns ingress; do
        expect_keys $daemon $daemon.key
    done
}

expect_keys() {
    local user=ironclad-$1 readable
    shift
    [ "$(stat -c %U "/proc/$(systemctl show -P MainPID "$user")")" = "$user" ]

    readable=$(
        cd /etc/ironclad/pki
        for file in $(find -- * /var/lib/ironclad/*.kubeconfig -name '*.key' -o -name keys.yaml -o -name '*.kubeconfig' | LC_ALL=C sort); do
            if runuser -u "$user" -- test -r "$(realpath "$file")"; then echo "$file"; fi
        done | xargs
    )
    echo "$user reads: $readable"
    [ "$readable" = "$*" ]
}

# The API server can write its encryption keys and its audit log.
encrypt_and_audit() {
    run ironclad install --set apiserver.audit.enabled=true

    local marker=Zq8Xw3Vn5Tb1Ry7Pm
    echo "{apiVersion: v1, kind: Secret, metadata: {name: s, annotations: {note: $marker}}}" >secret.yaml
    run ironclad apply -f secret.yaml
    run ironclad secrets-encrypt rotate
    ironclad get secret s -o json | grep $marker
    if grep -r $marker /var/lib/ironclad/store; then return 1; fi
    grep -c '"resource":"secrets"' /var/lib/ironclad/audit/audit.log
}

rotate_keys() {
    run ironclad certificate rotate
    cp /var/lib/ironclad/admin.kubeconfig old.kubeconfig
    for command in rotate-ca rotate-service-account-key; do
        run ironclad certificate $command
        run ironclad certificate $command --finish --force
    done
    if ironclad get nodes --kubeconfig old.kubeconfig; then return 1; fi

    run ironclad certificate revoke-admin
    run ironclad certificate list
    run ironclad logs -n hello deployment/hello
    containers | diff containers.before -
}

report_failure() {
    ironclad why || true
    journalctl --no-pager --lines=150 --unit='ironclad*'
}

trap '[ $? = 0 ] || report_failure' EXIT
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
for step in "$@"; do run "$step"; done
