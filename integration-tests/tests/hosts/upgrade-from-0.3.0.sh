#!/bin/bash
# Three control-plane hosts and a worker of release 0.3.0, whose binary is $IRONCLAD_OLD_BINARY, upgrade to this build with
# their own command, while a site gets requests.
source "$(dirname "$0")/releases.sh"

prepare_releases
strip -o "$SCRATCH/old" "$IRONCLAD_OLD_BINARY"
create_release 0.3.0 tarball <"$SCRATCH/old"
create_release 0.4.0 tarball <"$SCRATCH/binary"

for host in n1 n2 n3 n4; do install_release $host 0.3.0 tarball; done
run on n1 ironclad up --detach
# shellcheck disable=SC2046
for host in n2 n3; do run on $host ironclad join --detach $(join_flags --control-plane); done
# shellcheck disable=SC2046
run on n4 ironclad join --detach $(join_flags)
on n1 ironclad apply -f - <<<'{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}'
on n1 create_pod web 'volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]' \
    'securityContext: {runAsUser: 0}, volumeMounts: [{name: v, mountPath: /data}]'
on n1 wait_until_ready pod/web
on n1 ironclad exec web -- /demo write /data/row kept
on n1 ironclad apply -f - <<<'{apiVersion: v1, kind: Node, metadata: {name: gone}}'
on n1 ironclad node delete gone --force
run on n1 create_site
for address in "${CONTROL_PLANE[@]}"; do run eventually fetch --output /dev/null "http://$address/"; done
before=$(containers)

eventually on n2 ironclad cluster upgrade $RELEASES/0.4.0 --dry-run
"$CLIENTS" visit / "${CONTROL_PLANE[@]}" >"$SCRATCH/visits" &
visitor=$!
run on n2 ironclad cluster upgrade $RELEASES/0.4.0
all_run 0.4.0

kill $visitor
echo "# $(wc -l <"$SCRATCH/visits") requests, of which the slowest took $(cut -d' ' -f2 "$SCRATCH/visits" | sort -n | tail -n 1) s"
fails grep -v ' ok 200 ' "$SCRATCH/visits"
test "$(wc -l <"$SCRATCH/visits")" -gt 100
test "$(containers)" = "$before"

echo "# the volume is intact"
eventually prints 'default +data .* ok$' on n1 ironclad volume list
prints '^kept$' on n1 ironclad exec web -- /demo cat /data/row

echo "# the Hosts are intact"
for host in n1 n2 n3; do eventually prints "^$host +ControlPlane +True +9/9 +0.4.0 +(Leader|Follower)" on n1 ironclad get hosts; done
eventually prints '^n4 +Worker +True' on n1 ironclad get hosts
prints true on n1 field host/gone .spec.removed
run on n1 check_no_problem_is_open

echo "# the cluster can go back"
run on n1 ironclad cluster upgrade --rollback
all_run 0.3.0
test "$(containers)" = "$before"
