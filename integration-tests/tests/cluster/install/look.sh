#!/bin/bash
# Runs in the VM started by install.rs. Checks the services, then upgrades them while pods are running.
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

    # Simulate a new build by appending a byte to the binary.
    mkdir /new
    cp /usr/bin/ironclad /new/
    echo >>/new/ironclad
    before=$(containers)
    run /new/ironclad install
    after=$(containers)
    echo "containers before: $before"
    echo "containers after:  $after"
    [ "$before" = "$after" ]
    # Retry: under emulation the API server is down long enough for nodes to be marked unreachable.
    until curl -sS --max-time 5 "$ip"; do sleep 1; done
    run ironclad get -n hello pods
    run systemd-analyze --no-pager security ironclad-store ironclad-proxy | tail -1
    run ironclad uninstall --purge
    [ ! -e /var/lib/ironclad ] && [ ! -e /usr/bin/ironclad ]
)

containers() {
    pgrep -x demo | sort -n | tr '\n' ' '
}

check_install
status=$?
[ $status = 0 ] || journalctl --no-pager -u 'ironclad*' | tail -150
echo "VERDICT$status"
poweroff -f
