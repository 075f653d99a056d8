#!/bin/bash
# Runs in the virtual machine of install.rs: looks at the services, and upgrades each while pods run.
cd / || exit 1
run() { echo "# $*" && "$@"; }

look() (
    set -e
    until ironclad get nodes | grep -w Ready >/dev/null; do sleep 1; done
    run ironclad get nodes
    run systemctl --no-pager --plain --no-legend --full list-units 'ironclad*'
    run ironclad apply -f hello.yaml
    run timeout 300 ironclad rollout status -n hello deployment/hello
    ip=$(ironclad get -n hello service hello -o 'jsonpath={.spec.clusterIP}')
    until curl -sS --max-time 5 "$ip"; do sleep 1; done

    # Another build: the same programs, and a byte more.
    mkdir /new
    for program in /usr/bin/ironclad*; do
        cp "$program" /new/
        echo >>"/new/${program##*/}"
    done
    before=$(containers)
    run /new/ironclad install
    after=$(containers)
    echo "containers before: $before"
    echo "containers after:  $after"
    [ "$before" = "$after" ]
    # An emulated API server is away for so long that its nodes count as lost: requests are counted in apart.rs.
    until curl -sS --max-time 5 "$ip"; do sleep 1; done
    run ironclad get -n hello pods
    run systemd-analyze --no-pager security ironclad-store ironclad-proxy | tail -1
    run ironclad uninstall --purge
    [ ! -e /var/lib/ironclad ] && [ ! -e /usr/bin/ironclad ]
)

containers() {
    pgrep -x demo | sort -n | tr '\n' ' '
}

look
ended=$?
[ $ended = 0 ] || journalctl --no-pager -u 'ironclad*' | tail -150
echo "VERDICT$ended"
poweroff -f
