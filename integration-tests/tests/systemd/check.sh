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

up() {
    cp /release/ironclad /usr/bin/ironclad
    run ironclad up --detach
}

has_services() {
    [ -e /etc/systemd/system/ironclad-store.service ]
}

# Prints the unit that runs a daemon.
unit_of() {
    if has_services; then echo "ironclad-$1"; else echo ironclad; fi
}

main_pid() {
    systemctl show -P MainPID "$(unit_of "$1")"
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

request_site() {
    curl --silent --show-error --fail --max-time 10 --header 'Host: hello.example' http://127.0.0.1/
}

# The controller's own user must be able to read the files of its ACME settings.
serve_https() {
    local backend='{service: {name: hello, port: {number: 80}}}' key=c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3JldC0h
    printf '%s\n' '127.0.0.1 localhost hello.example' >>/etc/hosts
    (umask 077 && echo $key >/etc/ironclad/eab.key)
    /openssl req -x509 -config /dev/null -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \
        -keyout pebble.key -out /etc/ironclad/pebble.crt 2>/dev/null
    echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80,
        "certificate": "/etc/ironclad/pebble.crt", "privateKey": "/pebble.key",
        "externalAccountBindingRequired": true, "externalAccountMACKeys": {"team": "'$key'"}}}' >pebble.json
    systemd-run --quiet -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 /pebble -config /pebble.json
    eventually curl --silent --fail --insecure --output root.crt https://localhost:15000/roots/0

    run ironclad restart --acme-email admin@example.org --set ingress.acme.directory=https://localhost:14000/dir \
        --set ingress.acme.ca_file=/etc/ironclad/pebble.crt \
        --set ingress.acme.eab_key_id=team --set ingress.acme.eab_key_file=/etc/ironclad/eab.key
    echo "{apiVersion: networking.k8s.io/v1, kind: Ingress,
      metadata: {name: hello, namespace: hello, annotations: {cert-manager.io/cluster-issuer: any}},
      spec: {tls: [{secretName: hello}],
        rules: [{host: hello.example, http: {paths: [{path: /, pathType: Prefix, backend: $backend}]}}]}}" | ironclad apply -f -
    eventually curl --silent --show-error --fail --max-time 10 --cacert root.crt https://hello.example/
}

# Sends one query for kubernetes.default.svc.cluster.local, and expects a response.
query_dns() {
    local name='\x0akubernetes\x07default\x03svc\x07cluster\x05local\x00'
    printf '%b' "\x00\x07\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00$name\x00\x01\x00\x01" >query
    (exec 3<>/dev/udp/10.96.0.10/53 && cat query >&3 && [ "$(timeout 5 head -c 1 <&3 | wc -c)" = 1 ])
}

# Until stop_probes, no request to an Ingress and no DNS query may fail.
start_probes() {
    local backend='{service: {name: hello, port: {number: 80}}}'
    echo "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: hello, namespace: hello},
      spec: {rules: [{host: hello.example, http: {paths: [{path: /, pathType: Prefix, backend: $backend}]}}]}}" |
        ironclad apply -f -
    eventually request_site

    rm -f probes.stop
    : >probes.failed
    for probe in request_site query_dns; do
        until [ -e probes.stop ]; do
            $probe >/dev/null 2>>probes.failed || echo "$(date +%T.%N) $probe" >>probes.failed
            sleep 0.1
        done &
    done
}

stop_probes() {
    touch probes.stop
    wait
    diff probes.failed /dev/null
    containers | diff containers.before -
}

# Every daemon restarts with the new binary, and no container does.
upgrade() {
    # An appended byte stands in for a new build.
    echo >>/release/ironclad
    run /release/ironclad upgrade
    cmp /release/ironclad /usr/bin/ironclad

    local daemon
    for daemon in store apiserver host-agent scheduler controller-manager node-agent proxy dns ingress; do
        [ "/proc/$(main_pid $daemon)/exe" -ef /usr/bin/ironclad ]
    done
    systemctl is-active ironclad.target ironclad-containerd
    fetch_page

    # Without a change, nothing restarts.
    if ironclad install | grep 'is ready$'; then return 1; fi
}

restart() {
    local before
    before=$(main_pid ingress)
    run ironclad restart
    [ "$(main_pid ingress)" != "$before" ]
}

# A file that the API server would reject stops nothing.
reject_bad_file() {
    local before
    before=$(main_pid apiserver)
    echo '{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration, jwt: [{issuer: {url: "http://a"}}]}' \
        >/etc/ironclad/authentication.yaml
    if ironclad install --set apiserver.authentication.config_file=/etc/ironclad/authentication.yaml; then return 1; fi
    [ "$(main_pid apiserver)" = "$before" ]
}

# A setting that is valid, but with which a daemon cannot start, is taken back.
revert_failed_change() {
    printf '[health]\nlisten = "127.0.0.1:6443"\n' >/etc/ironclad/ironclad.toml
    if ironclad restart --set node-agent.pods_max=7; then return 1; fi

    [ ! -e /etc/ironclad/ironclad.toml ] && [ -e /etc/ironclad/ironclad.toml.rejected ]
    if ironclad config show --changed | grep pods_max; then return 1; fi
    eventually ironclad status
}

# A cluster-wide change removes a daemon, and brings it back.
disable_ingress() {
    run ironclad config set cluster.disable=ingress
    eventually sh -c '! pgrep -f "^[^ ]*ironclad-ingress"'
    run ironclad config unset cluster.disable
    pgrep -f '^[^ ]*ironclad-ingress'
    eventually ironclad status
}

survive_crash() {
    kill -9 "$(main_pid apiserver)"
    eventually ironclad status
}

# The watchdog of the other daemons fires no sooner than 15 seconds after they hang.
replace_frozen_dns() {
    local pid
    pid=$(main_pid dns)
    kill -STOP "$pid"
    WAIT_SECONDS=14 eventually test ! -e "/proc/$pid"
    eventually systemctl is-active ironclad-dns
}

# daemon_is DAEMON STATE: checks the Host's status.
daemon_is() {
    ironclad get host vm -o "jsonpath={.status.daemons[?(@.name==\"$1\")].state}" | grep -x "$2"
}

# A frozen daemon still accepts connections, and systemd calls it active until its watchdog fires.
notice_frozen_daemons() {
    local daemons=(scheduler controller-manager node-agent proxy dns ingress) pids=() daemon report
    for daemon in "${daemons[@]}"; do
        eventually daemon_is "$daemon" Healthy
        pids+=("$(main_pid "$daemon")")
    done

    # systemd could replace the DNS server before the host agent has reported it.
    systemctl service-watchdogs no
    kill -STOP "${pids[@]}"
    for daemon in "${daemons[@]}"; do eventually daemon_is "$daemon" Failed; done
    kill -CONT "${pids[@]}"
    eventually daemon_is ingress Healthy
    systemctl service-watchdogs yes

    # Without these, no Host can be read or written.
    pids=("$(main_pid store)" "$(main_pid apiserver)" "$(main_pid host-agent)")
    kill -STOP "${pids[@]}"
    report=$(ironclad status) || true
    kill -CONT "${pids[@]}" || true
    [ "$(grep -Ec '^(store|API server|host agent) +failed' <<<"$report")" = 3 ]
    eventually ironclad status
}

apply_edit() {
    printf '[node-agent]\npods_max = 50\n' >/etc/ironclad/ironclad.toml
    run ironclad install
    eventually node_has '{.status.capacity.pods}' 50
}

node_has() {
    ironclad get node vm -o "jsonpath=$1" | grep -w "$2"
}

follow_address() {
    ip address del 192.0.2.2/24 dev uplink
    ip address add 192.0.2.3/24 dev uplink
    ip route replace default via 192.0.2.1
    eventually node_has '{.status.addresses}' 192.0.2.3
    eventually ironclad status
    eventually ironclad logs -n hello deployment/hello
}

userspace_proxy() {
    run ironclad install --proxy-mode userspace
    fetch_page
    run ironclad install --unset proxy.mode
    fetch_page
}

stop_and_start() {
    run ironclad down
    if pgrep -a ironclad || request_site; then return 1; fi
    run systemctl start ironclad.target
    eventually ironclad status
    containers | diff containers.before -
}

# Changes to the other layout.
convert() {
    if has_services; then run ironclad install --layout one-process; else run ironclad install --layout services; fi
    eventually ironclad status
    fetch_page
    containers | diff containers.before -
}

# A backup brings the cluster back on a host that has lost everything, with one service per daemon.
restore() {
    run ironclad backup create --output /backup.tar.gz
    run ironclad uninstall --purge
    run /release/ironclad backup restore /backup.tar.gz
    run /release/ironclad install
    has_services
    fetch_page
}

# Each line has the journal's priority and only its timestamp, and the first names the release.
check_journal() {
    journalctl --output=cat --priority=info..info _SYSTEMD_UNIT=ironclad-scheduler.service >scheduler.log
    head -n 1 scheduler.log | grep 'release='
    if grep -E '^[0-9]{4}-' scheduler.log; then return 1; fi
}

uninstall() {
    run ironclad uninstall --purge
    if containers; then return 1; fi

    # A purge keeps backups and audit logs.
    rm -rf /var/lib/ironclad/{backups,audit,.ironclad-data-dir}
    [ ! -e /var/lib/ironclad ] || rmdir /var/lib/ironclad
    for path in /etc/ironclad /usr/bin/ironclad* /usr/lib/ironclad /etc/systemd/system/{,*/}ironclad*; do
        [ ! -e "$path" ]
    done
}

# Each daemon runs as its own user, and can read exactly these private keys.
check_users() {
    expect_keys store store/member.key
    expect_keys apiserver apiserver.key encryption/keys.yaml sa.key store/member.key
    expect_keys controller-manager ca.key controller-manager.key
    expect_keys ingress ingress.key proxy.key
    for daemon in scheduler proxy dns; do
        expect_keys $daemon $daemon.key
    done
}

expect_keys() {
    local user=ironclad-$1 readable
    shift
    [ "$(stat -c %U "/proc/$(systemctl show -P MainPID "$user")")" = "$user" ]

    readable=$(
        cd /etc/ironclad/pki 2>/dev/null || cd /var/lib/ironclad/pki
        for file in $(find -- * /var/lib/ironclad/*.kubeconfig -name '*.key' -o -name keys.yaml -o -name '*.kubeconfig' | LC_ALL=C sort); do
            if runuser -u "$user" -- test -r "$(realpath "$file")"; then echo "$file"; fi
        done | xargs
    )
    echo "$user reads: $readable"
    [ "$readable" = "$*" ]
}

# The API server can write its encryption keys, its history and its audit log.
encrypt_and_audit() {
    run ironclad install --set apiserver.audit.enabled=true

    local marker=Zq8Xw3Vn5Tb1Ry7Pm
    echo "{apiVersion: v1, kind: Secret, metadata: {name: s, annotations: {note: $marker}}}" >secret.yaml
    run ironclad apply -f secret.yaml
    run ironclad delete secret s
    run ironclad secrets-encrypt rotate
    run ironclad undelete secret/s --yes
    ironclad get secret s -o json | grep $marker
    test -s /var/lib/ironclad/history/journal
    if grep -r $marker /var/lib/ironclad/{store,history}; then return 1; fi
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
    touch probes.stop
    ironclad why || true
    journalctl --no-pager --output=short-precise --lines=150 --unit='ironclad*'
}

trap '[ $? = 0 ] || report_failure' EXIT
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
for step in "$@"; do run "$step"; done
