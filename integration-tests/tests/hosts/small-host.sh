#!/bin/bash
# Runs a Compose project with PostgreSQL on a host with 256 MiB, whose data is on a disk with 20 IOPS and 2 MB/s. It
# deploys, backs up, stalls the disk and fills it. The argument is a flag of `ironclad install`.
# shellcheck disable=SC2154,SC2016 # hosts.rs sets n1_init, and the host expands what is in single quotes.
source "$(dirname "$0")/storage.sh"

MEMORY_BYTES=$((256 << 20))
DISK_SIZE=1500M
DISK_DIR=$(mktemp -d)
STALL_SECONDS=30
# A store whose sync takes longer than this is about to lose its leases.
MAX_WRITE_MILLIS=8000
WAIT_SECONDS=300

compose() { on n1 env --chdir /var/lib/ironclad/shop ironclad compose "$@" </dev/null; }
query() { compose exec -T db /postgresql/bin/psql -h /tmp -U postgres -Atq -c "$1"; }
reasons() { kubectl get problems --all-namespaces -o 'jsonpath={range .items[*]}{.spec.reason}{"\n"}{end}'; }

# The daemon throttles an image, nbdfuse shows it as a file, and the kernel uses that through a loop device. The
# daemon's own FUSE export corrupts concurrent writes.
attach_slow_disk() {
    truncate --size $DISK_SIZE "$DISK_DIR/image" && mkfs.ext4 -q -m 0 -E lazy_itable_init=0,lazy_journal_init=0 "$DISK_DIR/image"
    touch "$DISK_DIR/disk"
    qemu-storage-daemon --object throttle-group,id=card --blockdev "file,node-name=image,filename=$DISK_DIR/image" \
        --blockdev throttle,node-name=disk,throttle-group=card,file=image \
        --nbd-server "addr.type=unix,addr.path=$DISK_DIR/nbd" --export nbd,id=disk,node-name=disk,name=,writable=on \
        --chardev "socket,id=monitor,path=$DISK_DIR/monitor,server=on,wait=off" --monitor monitor &
    disk_daemon=$!
    disown
    eventually nbdinfo --size "nbd+unix:///?socket=$DISK_DIR/nbd"
    nbdfuse "$DISK_DIR/disk" --unix "$DISK_DIR/nbd" &
    disown
    eventually test -s "$DISK_DIR/disk"

    device=$(losetup --find --show --direct-io=on "$DISK_DIR/disk")
    on n1 mkdir -p /var/lib/ironclad
    on n1 mount "$device" /var/lib/ironclad
}

# throttle LIMITS
throttle() {
    python3 - "$DISK_DIR/monitor" "$1" <<'PYTHON'
import json, socket, sys
monitor = socket.socket(socket.AF_UNIX)
monitor.connect(sys.argv[1])
lines = monitor.makefile("rw")
lines.readline()
limits = {"path": "/objects/card", "property": "limits", "value": json.loads(sys.argv[2])}
for command in {"execute": "qmp_capabilities"}, {"execute": "qom-set", "arguments": limits}:
    print(json.dumps(command), file=lines, flush=True)
    assert "return" in json.loads(lines.readline())
PYTHON
}

detach_slow_disk() {
    local status=$?
    set +e
    kill -CONT "$disk_daemon" && throttle '{"iops-total": 0, "bps-total": 0}'
    (exit $status)
    clean_up

    # The loop device disappears with the host's mounts, and then the daemon's file.
    losetup --detach "$device"
    kill -KILL "$n1_init"
    eventually fails losetup "$device"
    umount --lazy "$DISK_DIR/disk"
    kill "$disk_daemon"
    eventually fails kill -0 "$disk_daemon"
    rm -rf "$DISK_DIR"
}

# Makes the host read its binaries again, so that their pages count toward its limit.
limit_memory() {
    local root=/proc/$n1_init/root limit=memory.max
    [ -e "$root/sys/fs/cgroup/$limit" ] || limit=memory/memory.limit_in_bytes

    sync --file-system "$root/"
    find "$root"/{release,usr/bin,usr/lib/cni,usr/sbin} -type f -size +1M -exec dd if={} iflag=nocache count=0 status=none ';'
    echo $MEMORY_BYTES >"$root/sys/fs/cgroup/$limit"
}

create_project() {
    on n1 mkdir /var/lib/ironclad/shop
    on n1 tee /var/lib/ironclad/shop/compose.yaml >/dev/null <<'YAML'
services:
  db:
    image: ecosystem/postgresql:1
    pull_policy: never
    environment: {PGDATA: /data/pg}
    command:
      - -ec
      - |
        [ -e /data/pg ] || /postgresql/bin/initdb --username postgres --data-checksums --no-sync >/dev/null
        exec /postgresql/bin/postgres -k /tmp -c shared_buffers=16MB -c max_connections=20
    volumes: ["data:/data"]
volumes: {data: }
YAML
}

# Creates ConfigMaps until the file `stop` exists. It notes each that was acknowledged, with its latency.
write_objects() {
    local number started
    for ((number = 1; ; number++)); do
        [ ! -e "$SCRATCH/stop" ] || return 0
        started=$(date +%s%3N)
        if kubectl create configmap "write-$number" &>/dev/null; then
            echo "write-$number $(($(date +%s%3N) - started))"
        else
            echo "failed $(($(date +%s%3N) - started))"
        fi
        sleep 2
    done >>"$SCRATCH/writes"
}

check_no_write_is_lost() {
    kubectl get configmaps -o name | cut -d/ -f2 | sort >"$SCRATCH/stored"
    grep -o '^write-\w*' "$SCRATCH/writes" | sort >"$SCRATCH/acknowledged"
    omits . comm -23 "$SCRATCH/acknowledged" "$SCRATCH/stored"
    echo "# all $(wc --lines <"$SCRATCH/acknowledged") acknowledged writes are stored"
    eventually prints "^$rows$" query 'select count(*) from orders'
}

check_undisturbed() {
    omits 'Evicted|OOMKill|NodeNotReady|NodeHasInsufficientMemory' kubectl get events --all-namespaces
    prints '^0$' kubectl get pod -n shop db-0 -o 'jsonpath={.status.containerStatuses[0].restartCount}'
    prints '^0$' on n1 sh -c "systemctl show --property NRestarts --value 'ironclad*.service' | grep . | sort -u | xargs"
}

prepare_host n1
attach_slow_disk
trap detach_slow_disk EXIT
limit_memory

# Unpacking images at 2 MB/s would only make the drill longer.
run on n1 /release/ironclad install ${1:+"$1"}
use_cluster n1
prints '^256Mi$' kubectl get node n1 -o 'jsonpath={.status.capacity.memory}'
run load_postgresql n1
create_project
on n1 sync --file-system /var/lib/ironclad
throttle '{"iops-total": 20, "bps-total": 2000000}'

run compose up
eventually query 'create table orders (id int)'
query 'insert into orders select generate_series(1, 1000)'
rows=1000
on n1 sync --file-system /var/lib/ironclad

echo "# a backup does not hold up other writes"
write_objects &
writer=$!
run on n1 ironclad backup create
slowest=$(cut -d' ' -f2 "$SCRATCH/writes" | sort -n | tail -n 1)
echo "# the slowest of $(wc --lines <"$SCRATCH/writes") writes took $slowest ms"
((slowest < MAX_WRITE_MILLIS))
fails grep failed "$SCRATCH/writes"
omits . reasons
check_undisturbed

echo "# a stalled disk is named, and nothing else is blamed"
kill -STOP "$disk_daemon"
sleep $STALL_SECONDS
on n1 timeout 20 ironclad why --all-namespaces >"$SCRATCH/why" 2>&1 &
why=$!
sleep 3
kill -CONT "$disk_daemon"
wait $why || true
cat "$SCRATCH/why"
fails grep -i network "$SCRATCH/why"
eventually prints 'slow disk' on n1 ironclad why --all-namespaces
omits '^(D[^i]|[^D])' reasons
check_undisturbed

echo "# a full disk loses nothing"
query 'insert into orders values (0)'
rows=1001
touch "$SCRATCH/stop" && wait $writer
on n1 sh -c 'cd /var/lib/ironclad && fallocate --length $(df --output=avail -B1 . | tail -n 1) filler || true'
eventually prints 'disk space' on n1 ironclad why --all-namespaces
kubectl delete configmap write-1
sed -i '/^write-1 /d' "$SCRATCH/writes"
on n1 rm /var/lib/ironclad/filler

WAIT_SECONDS=600 run check_no_write_is_lost
run on n1 check_no_problem_is_open
