#!/bin/bash
# Usage: bootstrap.sh ansible|cloud-init
#
# Builds a cluster of the control-plane hosts n1 to n3 and the worker n4 from the files in deploy/. This script serves
# the release. It follows docs/operations/ansible-and-cloud-init.md.
source "$(dirname "$0")/steps.sh"

DEPLOY=$(realpath "$(dirname "$0")/../../../deploy")
SCRATCH=$(mktemp -d)
URL=http://10.83.0.254:8000
WAIT_SECONDS=120

clean_up() {
    local status=$? host
    trap - ERR
    set +e
    for host in n1 n2 n3 n4; do
        [ $status = 0 ] || { on $host print_journal; on $host tail -n 30 /var/log/cloud-init-output.log; }
    done
    jobs -p | xargs --no-run-if-empty kill
    rm -rf "$SCRATCH"
}
trap clean_up EXIT

# Serves install.sh and a signed package that has only the binary. deploy/release.sh would take many minutes.
serve_release() {
    local package=$SCRATCH/package site=$SCRATCH/site version arch key
    version=$(on n1 /release/ironclad --version | grep -Eo '[0-9]+\.[0-9]+\.[0-9]+' | head -n 1)
    arch=$(dpkg --print-architecture)
    mkdir -p "$package"/{DEBIAN,usr/bin} "$site/$version"

    on n1 cat /release/ironclad | install /dev/stdin "$package/usr/bin/ironclad"
    sed "s/@VERSION@/$version/; s/@ARCH@/$arch/; s/@GLIBC@/2/; /@SIZE@/d; 1a Maintainer: Test <test@example.org>" \
        "$DEPLOY/debian/control" >"$package/DEBIAN/control"
    dpkg-deb -Znone --build "$package" "$site/$version/ironclad_${version}_$arch.deb" >/dev/null

    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$SCRATCH/release.key"
    (cd "$site/$version" && sha256sum -- *.deb >SHA256SUMS && openssl dgst -sha256 -sign "$SCRATCH/release.key" -out SHA256SUMS.sig SHA256SUMS)
    key=$(openssl pkey -in "$SCRATCH/release.key" -pubout | sed '/^-----/d' | tr -d '\n')
    sed "s|^release_url=.*|release_url=$URL|; s|^release_version=.*|release_version=$version|; s|^release_key=.*|release_key=$key|" \
        "$DEPLOY/install.sh" >"$site/install.sh"

    busybox httpd -f -p 8000 -h "$site" &
    eventually fetch $URL/install.sh
}

# The hosts have no network, for which apt would wait.
remove_apt_sources() { rm -rf /etc/apt/sources.list /etc/apt/apt.conf.d/*proxy*; }

count() { "${@:2}" | grep -Ec -- "$1"; }

check_cluster() {
    eventually prints '^3$' count '(leader|follower).* ok$' on n2 ironclad cluster status
    eventually prints '^4$' count ' Ready ' on n3 ironclad get nodes
    on n1 create_pod web 'nodeName: n4' ''
    on n1 wait_until_ready pod/web
    eventually on n2 ironclad exec web -- /demo echo
}

# Matches the secret part of a join token.
TOKEN_PATTERN='\b[a-z2-7]{6}\.[a-z2-7]{16}\b'
host_logs() { journalctl --no-pager --all && cat /var/log/cloud-init*.log 2>/dev/null; }

check_that_logs_have_no_secret() {
    for host in n1 n2 n3 n4; do
        on $host host_logs >"$SCRATCH/$host.log" || true
        grep -q ironclad-node-agent "$SCRATCH/$host.log"
    done
    fails grep -E "$TOKEN_PATTERN|precious" "$SCRATCH"/*.log
}

# Runs cloud-init's services as a first boot does, with the user data on standard input.
boot_with_user_data() {
    local seed=/var/lib/cloud/seed/nocloud
    mkdir -p $seed
    cat >$seed/user-data
    echo "{instance-id: $HOSTNAME, local-hostname: $HOSTNAME}" >$seed/meta-data
    echo '{network: {config: disabled}, growpart: {mode: "off"}, resize_rootfs: false, locale: false}' >/etc/cloud/cloud.cfg.d/99-test.cfg

    rm -rf /run/cloud-init
    systemctl daemon-reload
    cloud-init schema --config-file $seed/user-data
    systemctl start cloud-init-local cloud-init cloud-config cloud-final
    prints 'status: done' cloud-init status
}

# user_data FILE [JOIN_COMMAND]
user_data() {
    sed "s|https://ironclad.example|$URL|; s|^\( *\)JOIN_COMMAND$|\1${2:-JOIN_COMMAND}|" "$DEPLOY/cloud-init/$1"
}

test_cloud_init() {
    local control_plane worker pids=() pid
    user_data first-host.yaml | run on n1 boot_with_user_data

    echo "# a host whose join command was forgotten creates no cluster"
    user_data joining-host.yaml | fails on n4 boot_with_user_data
    on n4 grep 'has no join command' /var/log/cloud-init-output.log
    on n4 test ! -e /var/lib/ironclad
    on n4 cloud-init clean
    on n4 systemctl stop cloud-init-local cloud-init cloud-config cloud-final cloud-config.target

    echo "# the other hosts boot at the same time"
    control_plane=$(on n1 ironclad token create --control-plane --ttl 30m)
    worker=$(on n1 ironclad token create --ttl 30m)
    grep -Eq "$TOKEN_PATTERN" <<<"$worker"
    for host in n2 n3; do
        user_data joining-host.yaml "$control_plane" | on $host boot_with_user_data &
        pids+=($!)
    done
    user_data joining-host.yaml "$worker" | on n4 boot_with_user_data
    for pid in "${pids[@]}"; do wait "$pid"; done

    run check_cluster
    on n3 curl -fsS --cacert /etc/ironclad/pki/ca.crt --connect-to ::127.0.0.1: https://k8s.example.com:6443/readyz
    run check_that_logs_have_no_secret
}

add_user() {
    # sudo looks up the hostname, and would wait for the DNS server each time.
    echo "127.0.1.1 $HOSTNAME" >>/etc/hosts
    useradd --create-home admin
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
    install -D /dev/stdin ~admin/.ssh/authorized_keys
}

# playbook OPTION...: prints the recap, and keeps the most verbose output.
playbook() {
    local status=0
    /usr/bin/ansible-playbook -vvvv --diff -i "$SCRATCH/inventory.yaml" "$DEPLOY/ansible/cluster.yaml" "$@" \
        </dev/null >"$SCRATCH/output" 2>&1 || status=$?
    cat "$SCRATCH/output" >>"$SCRATCH/ansible.log"
    grep -E -A 60 '^(fatal|failed|ERROR)' "$SCRATCH/output" | cut -c1-400 || true
    grep -E '^n[0-9] +: ok=' "$SCRATCH/output"
    return $status
}

cluster_uid() { on "$1" field namespace/kube-system .metadata.uid; }
service_pids() { for host in n1 n2 n3 n4; do on $host systemctl show --value --property MainPID 'ironclad-*' | sort; done; }

test_ansible() {
    local before
    ssh-keygen -q -t ed25519 -N '' -f "$SCRATCH/id"
    for host in n1 n2 n3 n4; do on $host add_user <"$SCRATCH/id.pub"; done
    export LC_ALL=C.UTF-8 ANSIBLE_HOME=$SCRATCH/ansible ANSIBLE_REMOTE_USER=admin ANSIBLE_PRIVATE_KEY_FILE=$SCRATCH/id \
        ANSIBLE_SSH_ARGS="-F /dev/null -o ControlMaster=auto -o ControlPersist=20s -o UserKnownHostsFile=$SCRATCH/known_hosts" \
        ANSIBLE_PIPELINING=true ANSIBLE_SSH_CONTROL_PATH_DIR=$SCRATCH ANSIBLE_HOST_KEY_CHECKING=false ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3
    sed "s/192\.0\.2\./10.83.0./; s|https://ironclad.example|$URL|; /api_vip/a\      # precious" \
        "$DEPLOY/ansible/inventory.example.yaml" >"$SCRATCH/inventory.yaml"

    echo "# hosts cannot be added to a cluster that does not exist"
    fails playbook --limit n2
    grep -q 'No control-plane host has a cluster' "$SCRATCH/output"

    run playbook
    run check_cluster
    fetch --insecure https://10.83.0.100:6443/readyz
    prints '^1$' count . on n1 ironclad token list

    echo "# a second run changes nothing"
    before=$(service_pids)
    run playbook
    prints '^4$' grep -Ec '^n[0-9] +: .* changed=0 ' "$SCRATCH/output"
    [ "$(service_pids)" = "$before" ]

    echo "# a changed setting is applied"
    run playbook --limit workers --extra-vars '{"ironclad_config": "[node-agent]\npods_max = 50\n"}'
    prints '^n4 +: .* changed=2 ' cat "$SCRATCH/output"
    eventually prints '^50$' on n1 field node/n4 .status.capacity.pods

    echo "# a first host that was reinstalled joins, and creates no second cluster"
    on n2 ironclad node delete n1 --force
    on n1 ironclad uninstall --purge --force
    run playbook --limit n1
    [ "$(cluster_uid n1)" = "$(cluster_uid n2)" ]
    run check_cluster
    run check_that_logs_have_no_secret
}

run serve_release
for host in n1 n2 n3 n4; do on $host remove_apt_sources; done
"test_${1/-/_}"
run on n1 check_no_problem_is_open
