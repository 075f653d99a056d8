#!/bin/bash
# Runs in the VM started by install.rs. Checks the services and their users, then upgrades them and rotates their keys while pods are running.
cd / || exit 1
run() { echo "# $*" && "$@"; }

check_install() (
    set -e
    until ironclad get nodes | grep -w Ready >/dev/null; do sleep 1; done
    run ironclad get nodes
    run systemctl --no-pager --plain --no-legend --full list-units 'ironclad*'
    run ironclad apply -f hello.yaml
    run timeout 300 ironclad rollout status -n hello deployment/hello
    ip=$(ironclad get -n hello service hello -o 'jsonpath={.spec.clusterIP}')
    until curl -sS --max-time 5 "$ip"; do sleep 1; done
    check_users

    # Simulate a new build by appending a byte to the binary.
    mkdir /new
    cp /usr/bin/ironclad /new/
    echo >>/new/ironclad
    before=$(containers)
    run /new/ironclad install --set apiserver.audit.enabled=true
    check_encryption_and_audit
    check_key_rotation
    check_users
    after=$(containers)
    echo "containers before: $before"
    echo "containers after:  $after"
    [ "$before" = "$after" ]
    # Retry: under emulation the API server is down long enough for nodes to be marked unreachable.
    until curl -sS --max-time 5 "$ip"; do sleep 1; done
    run ironclad get -n hello pods
    run systemd-analyze --no-pager security ironclad-store ironclad-proxy | tail -1
    run ironclad uninstall --purge

    # A purge keeps backups and audit logs.
    rm -rf /var/lib/ironclad/{backups,audit,.ironclad-data-dir}
    rmdir /var/lib/ironclad
    for path in /etc/ironclad /usr/bin/ironclad /run/ironclad-services; do
        [ ! -e $path ]
    done
)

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
check_encryption_and_audit() {
    local marker=Zq8Xw3Vn5Tb1Ry7Pm
    echo "{apiVersion: v1, kind: Secret, metadata: {name: s, annotations: {note: $marker}}}" >secret.yaml
    run ironclad apply -f secret.yaml
    run ironclad secrets-encrypt rotate
    ironclad get secret s -o json | grep $marker
    if grep -r $marker /var/lib/ironclad/store; then return 1; fi
    grep -c '"resource":"secrets"' /var/lib/ironclad/audit/audit.log
}

check_key_rotation() {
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
}

containers() {
    pgrep -x demo | sort -n | tr '\n' ' '
}

check_install
status=$?
[ $status = 0 ] || journalctl --no-pager -u 'ironclad*' | tail -150
echo "VERDICT$status"
poweroff -f
