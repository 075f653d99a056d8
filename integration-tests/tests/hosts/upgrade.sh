#!/bin/bash
# `ironclad cluster upgrade` with all daemons in one process: a control-plane host without a node, and a worker.
#
#   upgrade.sh detached    tarballs, without systemd
#   upgrade.sh one-unit    Debian packages, as the service `ironclad`
source "$(dirname "$0")/releases.sh"

if [ "$1" = detached ]; then
    format=tarball start=(up --detach) join=(join --detach)
else
    format=deb start=(install --one-process) join=(install --one-process)
fi

# The command runs outside the hosts, with only a kubeconfig.
client() { env -i KUBECONFIG="$SCRATCH/kubeconfig" "$SCRATCH/binary" "$@"; }
upgrade() { client cluster upgrade "$@"; }

# send_as CERTIFICATE PATH CURL_FLAG...: prints the headers of a response to one of a host's credentials.
send_as() {
    local pki=/var/lib/ironclad/pki
    curl --silent --dump-header - --output /dev/null --cacert $pki/ca.crt --cert "$pki/$1.crt" --key "$pki/$1.key" \
        "${@:3}" "https://10.83.0.1:6443$2"
}

prepare_releases
create_release 0.1.9 $format <"$SCRATCH/binary"
create_release 0.2.0 $format <"$SCRATCH/binary"
create_release 0.2.1 $format <<<'not a program'
# This one stops the daemons, and then hangs.
create_release 0.2.2 $format <<'SCRIPT'
#!/bin/sh
[ ! -e /usr/bin/ironclad-host ] || ln -f /usr/bin/ironclad /usr/bin/ironclad-host
pkill -KILL -f '^[^ ]*ironclad(-host)? up'
touch /hangs
exec sleep 1000
SCRIPT

for host in n1 n2; do install_release $host 0.1.9 $format; done
[ $format != deb ] || on n2 apt-mark hold ironclad
run on n1 ironclad "${start[@]}" --no-node
# shellcheck disable=SC2046
run on n2 ironclad "${join[@]}" $(join_flags)
on n1 create_pod web '' ''
on n1 wait_until_ready pod/web
before=$(containers)
on n1 ironclad kubeconfig --server 10.83.0.1 >"$SCRATCH/kubeconfig"

echo "# a dry run changes nothing"
eventually prints 'step 2: n2 \(worker\), 0.1.9 to 0.2.0' upgrade $RELEASES/0.2.0 --dry-run
fails client get clusterupgrade cluster

echo "# releases that are not what the key has signed"
sign 0.2.1 foreign
rejects 'n2: the release is not signed with a key that it trusts' upgrade $RELEASES/0.2.1
sign 0.2.1 trusted
cp -r "$SCRATCH"/releases/{0.2.1,changed}
echo >>"$(echo "$SCRATCH"/releases/changed/ironclad*)"
rejects 'does not have the signed checksum' upgrade $RELEASES/changed

echo "# a mistake in a host's settings"
on n2 mkdir -p /etc/ironclad
on n2 tee /etc/ironclad/ironclad.toml <<<$'[cluster]\nrecovery = "fsat"'
eventually rejects 'n2: its settings are invalid' upgrade $RELEASES/0.2.0 --dry-run
on n2 rm /etc/ironclad/ironclad.toml
eventually upgrade $RELEASES/0.2.0 --dry-run

on n1 mkdir -p /etc/ironclad
on n1 tee /etc/ironclad/ironclad.toml <<<$'[proxy]\nwireguard_port = 8472'
rejects 'has failed: n1: its settings are invalid' upgrade $RELEASES/0.2.0
on n1 rm /etc/ironclad/ironclad.toml
all_run 0.1.9

echo "# a binary that cannot start"
rejects 'has failed: n1: rolled back to 0.1.9' upgrade $RELEASES/0.2.1
all_run 0.1.9
rejects 'upgrade .*the upgrade to 0.2.1 has failed: n1' on n2 ironclad status
prints 'upgrade has failed: n1' cat < <(on n1 ironclad why node/n2 2>&1 || true)
prints '-upgrade.tar.gz' on n1 ironclad backup list

echo "# a host checks the signature itself, whatever the plan says"
sign 0.2.1 foreign
client delete clusterupgrade cluster
python3 -c '
import base64, json, sys
release = {"checksums": open(sys.argv[1]).read(), "signature": base64.b64encode(open(sys.argv[1] + ".sig", "rb").read()).decode()}
json.dump({"apiVersion": "ironclad.io/v1", "kind": "ClusterUpgrade", "metadata": {"name": "cluster"}, "spec": {"release": release}}, sys.stdout)
' "$SCRATCH/releases/0.2.1/SHA256SUMS" | client apply -f -
eventually prints Failed client get clusterupgrade cluster
cluster=/apis/ironclad.io/v1/clusterupgrades/cluster
forged='{"status": {"phase": "Installing", "step": 1, "hosts": [{"name": "n2", "role": "Worker", "step": 1, "from": "a", "to": "b"}]}}'
patch=(--request PATCH --header 'Content-Type: application/merge-patch+json' --data "$forged")
prints ' 200' on n1 send_as admin $cluster/status "${patch[@]}"
rejects 'has failed: n2: the release is not signed with a key that it trusts' upgrade

echo "# a worker can only read"
prints ' 200' on n2 send_as node $cluster
prints ' 403' on n2 send_as node $cluster/status "${patch[@]}"
head -c 5 /dev/zero | prints 'grpc-status: 7' on n2 send_as node /ironclad.api.v1.Blobs/Delete \
    --header 'Content-Type: application/grpc' --data-binary @-

echo "# a release that hangs with the daemons stopped"
rejects 'n1: rolled back to 0.1.9: ironclad did not finish within 5s' upgrade $RELEASES/0.2.2 --host-timeout 5s
all_run 0.1.9

if [ "$1" = one-unit ]; then
    echo "# and an installer that is killed meanwhile"
    on n1 rm /hangs
    rejects 'n1: rolled back to 0.1.9: the installation was interrupted' upgrade $RELEASES/0.2.2 &
    command=$!
    eventually on n1 test -e /hangs
    prints enabled on n1 systemctl is-enabled upgrade-ironclad
    old_binary=/var/lib/ironclad/upgrade/installer
    rejects 'upgrade .*this host: restarting with 0.2.2' on n1 $old_binary status
    rejects 'this host is being upgraded' on n1 $old_binary down
    on n1 systemctl kill --signal KILL upgrade-ironclad
    wait $command
    all_run 0.1.9
fi
run upgrade --abort
eventually on n2 ironclad status

echo "# the upgrade"
run on n1 ironclad config set backup.keep=1
run upgrade $RELEASES/0.2.0
all_run 0.2.0
eventually prints '^n2 +ok +[0-9/]+ +0.2.0' client status
prints '^2$' grep -c -- -upgrade.tar.gz < <(on n1 ironclad backup list)
prints 'No host needs the upgrade' upgrade $RELEASES/0.2.0
rejects 'n1: it runs 0.2.0, which is newer than 0.1.9' upgrade $RELEASES/0.1.9
prints 'step 1: n2 \(worker\), 0.2.0 to 0.1.9' upgrade $RELEASES/0.1.9 --allow-downgrade --dry-run

echo "# and back"
run upgrade --rollback
all_run 0.1.9
[ $format != deb ] || prints ironclad on n2 apt-mark showhold

test "$(containers)" = "$before"
for host in n1 n2; do eventually on $host ironclad status; done
run on n1 check_no_problem_is_open
